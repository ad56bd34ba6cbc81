"""Ordinary tokens of each engine stay on the socket fast path while their IDs are recorded."""

import pytest
from pydantic import TypeAdapter

from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.backends.sglang.bodies import DIALECT as SGLANG
from kvferry.router.backends.vllm.bodies import DIALECT as VLLM

IDS = b',"token_ids":[7,8]'
NULL = b',"token_ids":null'
OPEN = b'"logprobs":null,"finish_reason":null'


def frame(payload):
    return b"%x\r\n%b\r\n" % (len(payload), payload)


@pytest.mark.parametrize(
    ("dialect", "choice", "hidden"),
    [
        (VLLM, rb'"delta":{"content":",\"token_ids\":[1]\n\n"},' + OPEN, NULL),
        (VLLM, b'"text":"a",%b,"stop_reason":null,"prompt_token_ids":null' % OPEN, NULL),
        (SGLANG, b'"text":"a",%b,"matched_stop":null' % OPEN, b""),
    ],
)
def test_stream_fast_path_accepts_only_chunks_with_one_sse_event_and_no_finish_reason(dialect, choice, hidden):
    def send(chunk):
        sent.append(chunk)
        return True

    journal = Journal({}, dialect)
    sent = []
    event = b'data: {"choices":[{%b%b}]}\n\n' % (choice, IDS)
    assert journal.record(event) == event.replace(IDS, hidden)
    assert all(journal.forward(send, frame(event)) for _ in range(99))
    assert not journal.forward(lambda _: False, frame(event))
    assert not journal.forward(send, frame(event * 2))
    assert not journal.forward(send, frame(event.replace(b'finish_reason":null', b'finish_reason":"stop"')))
    assert sent == [frame(event.replace(IDS, hidden))] * 99
    assert journal.output_ids == b"7,8," * 100
    assert (len(journal.first), len(journal.recent)) == (4, 32)


@pytest.mark.parametrize("body", [{}, {"return_token_ids": True}])
def test_extracting_prompt_token_ids_early_changes_neither_the_stream_nor_the_tokens_saved_for_failover(body):
    event = b'data: {"choices":[{"text":"a",%b,"prompt_token_ids":[1,2,3]%b}]}\n\n' % (OPEN, IDS)
    journal = Journal(body, VLLM)
    taken = journal.take_prompt(event)
    assert (b"1,2,3" in taken) is bool(body)
    assert journal.record(taken) == Journal(body, VLLM).record(event)
    assert (journal.prompt_ids, journal.output_ids) == (b"1,2,3,", b"7,8,")


def test_sse_event_with_only_token_ids_is_dropped_unless_the_client_requested_them():
    journal = Journal({}, VLLM)
    event = b'data: {"choices":[{"delta":{},%b%b}]}\n\n' % (OPEN, IDS)
    assert journal.record(event) == b""
    assert not journal.forward(lambda _: True, frame(event))
    assert Journal({"return_token_ids": True}, VLLM).record(event) == event


@pytest.mark.parametrize("value", ["false", "No", "0", "OFF", "f", "n", 0, False, "true", "yes", "1", 1, True])
def test_boolean_request_fields_are_coerced_as_pydantic_does_in_the_engines(value):
    expected = TypeAdapter(bool).validate_python(value)
    event = b'data: {"choices":[{"text":"a",%b%b}]}\n\n' % (OPEN, IDS)
    assert (Journal({"return_token_ids": value}, VLLM).record(event) == event) is expected
    assert (VLLM.find_obstacle("/v1/completions", {"prompt": "a", "stream": value}) is None) is expected
