"""The native relay sends and records exactly what the Python relay would, and returns every byte that it does not handle."""

import contextlib
import select
import socket
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.trails import RECORD_KEY, SILENT_HEAD
from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.backends.sglang.bodies import DIALECT as SGLANG
from kvferry.router.backends.vllm.bodies import DIALECT as VLLM
from kvferry.router.native import Relay
from kvferry.router.payloads.bodies import has_final_event
from kvferry.router.payloads.sse import BlockReader, normalize, split_events
from tests.fakes import sse

OPEN = b'"logprobs":null,"finish_reason":null'
TOKENS = [
    b'data: {"choices":[{%b}]%b}\n\n' % each
    for each in (
        (rb'"delta":{"content":",\"token_ids\":[1]\n\n\"finish_reason\":\"a\""},%b,"token_ids":[7,8]' % OPEN, b""),
        (b'"delta":{},%b,"token_ids":[9]' % OPEN, b""),
        (b'"delta":{"content":"a"},%b,"token_ids":[]' % OPEN, b',"usage":{"completion_tokens":3}'),
        (b'"text":"a",%b,"stop_reason":null,"prompt_token_ids":null,"token_ids":[10]' % OPEN, b',"usage":null'),
        (b'"text":"a",%b,"matched_stop":null,"token_ids":[11]' % OPEN, b',"usage":null'),
        (b'"delta":{"reasoning_content":null,"content":"a"},%b,"matched_stop":null' % OPEN, b""),
    )
]
FRAGMENTS = [
    *(b"data: {", b'"error"', b"data: [DONE]", b"}\n\n", b"\n", b"\r\n", b"]", b"1,2", b" ", b"null", b'"stop"', b"{"),
    *(b',"token_ids":[', b',"prompt_token_ids":[', b'"finish_reason":', b'"usage":', b'"prompt_tokens_details":'),
    b'"delta":{},' + OPEN,
]
MUTANTS = st.lists(st.sampled_from(FRAGMENTS), max_size=6).map(lambda parts: b"data: {%b}\n\n" % b"".join(parts))
RECORDS = [b"", RECORD_KEY + b"[1,2,3,[[[4]]]]", RECORD_KEY + rb'[1,2,3,[],["\"id\",\"kvferry_trail\":"]]']
SILENT = st.just((SILENT_HEAD + b"}\n\n", RECORD_KEY + b"[1,2,3,[[[4]]],[],false,false]"))
JOURNALS = st.none() | st.tuples(st.sampled_from([{}, {"return_token_ids": True}]), st.sampled_from([VLLM, SGLANG]))


def frame(payload):
    return b"%x\r\n%b\r\n" % (len(payload), payload)


def read_in_python(payload):
    """Return each event and comment in normal form."""
    return [block for batch in normalize(BlockReader().feed(payload)) for block in split_events(batch.text)]


def relay(data, journal=None, read_size=1 << 15):
    """Return what the client receives and what is left of ``data``."""
    with contextlib.ExitStack() as stack:
        engine, source = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))  # One read per write.
        sink, client = map(stack.enter_context, socket.socketpair())
        thread = stack.enter_context(contextlib.closing(Relay()))
        for start in range(0, len(data), read_size):
            engine.send(data[start : start + read_size], socket.MSG_DONTWAIT)
        engine.close()
        rules = (None, RECORD_KEY) if isinstance(journal, Trail) else (journal and journal.describe(),)
        thread.add(source.fileno(), sink.fileno(), *rules)
        assert select.select([thread], [], [], 30)[0]
        assert thread.take_halted() == [source.fileno()]
        unread, unsent, _, _, recorded, _ = thread.remove(source.fileno())
        if journal:
            journal.extend(*recorded)
        sink.close()
        received, rest = (b"".join(iter(lambda each=each: each.recv(1 << 16), b"")) for each in (client, source))
        return received + unsent, unread + rest


@given(
    st.lists(st.lists(st.sampled_from(TOKENS), min_size=1, max_size=3).map(b"".join), max_size=30),
    st.lists(MUTANTS, max_size=4),
    JOURNALS,
    st.integers(200, 2000),
)
def test_native_relay_gives_the_same_output_and_failover_journal_as_the_python_relay(tokens, mutants, settings, read_size):
    payloads = tokens + mutants
    (journal, expected) = (settings and Journal(*settings) for _ in range(2))
    output, left = relay(b"".join(map(frame, payloads)), journal, read_size)
    [count] = [count for count in range(len(payloads) + 1) if b"".join(map(frame, payloads[count:])) == left]
    assert count >= len(tokens)
    events = [event for payload in payloads[:count] for event in read_in_python(payload)]
    assert sse.parse(b"".join(events)) == sse.parse(b"".join(payloads[:count]))
    assert not any(has_final_event(event) or event.startswith((b'data: {"error"', b"data: [")) for event in events)
    assert output == b"".join(map(frame, filter(None, map(expected.record, events) if expected else events)))
    assert not journal or vars(journal) == vars(expected)


@given(
    st.lists(st.tuples(st.sampled_from(TOKENS) | MUTANTS, st.sampled_from(RECORDS)) | SILENT, max_size=20), st.integers(200, 2000)
)
def test_native_relay_records_the_same_resume_state_as_the_python_relay(parts, read_size):
    payloads = [event[:-3] + record + event[-3:] for event, record in parts]
    trail = Trail("a")
    expected = Trail("a")
    forwarded = Trail("a")
    sent = []
    output, left = relay(b"".join(map(frame, payloads)), trail, read_size)
    [count] = [count for count in range(len(payloads) + 1) if b"".join(map(frame, payloads[count:])) == left]
    events = [event for payload in payloads[:count] for event in read_in_python(payload)]
    assert (output, vars(trail)) == (b"".join(map(frame, filter(None, map(expected.record, events)))), vars(expected))
    assert SILENT_HEAD not in output
    for event in events:
        if not forwarded.forward(lambda chunk: not sent.append(chunk), frame(event)):
            sent.append(frame(forwarded.record(event)))
    assert (b"".join(sent), vars(forwarded)) == (output, vars(expected))


def test_native_and_python_relays_agree_for_any_line_endings_and_sse_comments(run_seed):
    num_relayed = 0
    for seed in range(run_seed, run_seed + 200):
        rng = Random(seed)
        journal = Journal({}, VLLM)
        expected = Journal({}, VLLM)
        payloads = sse.Writer(rng).write(sse.parse(b"".join(rng.choices(TOKENS, k=6))))
        output, left = relay(b"".join(map(frame, payloads)), journal, rng.randint(200, 2000))
        [count] = [count for count in range(len(payloads) + 1) if b"".join(map(frame, payloads[count:])) == left]
        blocks = [each if each.startswith(b":") else expected.record(each) for each in read_in_python(b"".join(payloads[:count]))]
        assert (output, vars(journal)) == (b"".join(map(frame, filter(None, blocks))), vars(expected)), seed
        num_relayed += count
    assert num_relayed > 300


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r"])
def test_native_relay_handles_standard_line_ends_and_comments_itself(line_end):
    payloads = [each.replace(b"\n", line_end) for each in (b"data:{}\n\n", b": ping\n\n", b"\n:\ndata: {}\n\n")]
    assert relay(b"".join(map(frame, payloads))) == (b"".join(map(frame, (b"data: {}\n\n", b": ping\n\n", b"data: {}\n\n"))), b"")


@pytest.mark.parametrize(
    "rest",
    [
        b"0\r\n\r\n",
        b"not a size\r\n",
        b"ffffffffffffffffff\r\n",
        b"%x;extension\r\n%b\r\n" % (len(TOKENS[0]), TOKENS[0]),
        frame(TOKENS[0])[:-2] + b"xx",
        frame(TOKENS[0][:-1]),
        frame(TOKENS[0] + b"data: [DONE]\n\n"),
        frame(b"id: 1\n" + TOKENS[0]),
        frame(TOKENS[0][:-1] + b"data: \n\n"),
        frame(b'data: {"choices":[{"finish_reason":"abort"}]}\n\n'),
        frame(b'data: {"choices":[],"usage":{"prompt_tokens":1}}\n\n'),
        frame(b'data: {%b,"usage":{"prompt_tokens_details":{"cached_tokens":1}}}\n\n' % OPEN),
        frame(b"data: {%b}\n\n" % (b" " * 70_000)),
    ],
    ids=range(13),
)
def test_native_relay_hands_an_unusual_event_and_all_later_ones_back_to_python(rest):
    token = frame(TOKENS[0])
    assert relay(token + rest + token) == (token, rest + token)


def test_native_relay_stops_when_its_buffer_of_recorded_token_ids_is_full():
    chunk = frame(b'data: {%b,"token_ids":[%b1]}\n\n' % (OPEN, b"1," * 20_000))
    journal = Journal({}, VLLM)
    assert relay(chunk * 3, journal)[1] == chunk
    assert journal.output_ids == b"1," * 40_002
