"""The router's event reader against an independent parser of the standard."""

from random import Random

import pytest

from kvferry.router.backends.proxy.endings import has_last_event
from kvferry.router.payloads.sse import Batch, BlockReader, is_normal, normalize
from tests.fakes import sse

FRAGMENTS = [
    *(b"data", b"data:", b"data: ", b"data: {", b"data: [DONE]", b"event: ", b"event: a", b"event", b"id: 1", b"id: \0", b"id"),
    *(b"retry: 5", b"retry: x", b":", b" ", b'"a":1', b"{", b"}", b"\xef\xbb\xbf", b"\xef", b"\xc2\x85", b"\x0b", b"x"),
    *[b"\n", b"\r", b"\r\n", b"\n\n"] * 4,
]


def read(parts):
    reader = BlockReader()
    return [batch for part in parts if (pieces := reader.feed(part)) for batch in normalize(pieces)]


def test_events_are_parsed_per_the_sse_standard_however_the_bytes_are_split(run_seed):
    num_events = 0
    for seed in range(run_seed, run_seed + 3000):
        rng = Random(seed)
        fragments = [b"\xef\xbb\xbf"] * (rng.random() < 0.2) + rng.choices(FRAGMENTS, k=rng.randint(1, 30))
        stream = b"".join(fragments)
        parts = rng.choice([[stream], [bytes([each]) for each in stream], sse.split_randomly(rng, fragments)])
        output = b"".join(batch.text for batch in read(parts))
        expected = [event[:2] for event in sse.parse(stream)]
        assert [event[:2] for event in sse.parse(output)] == expected, (seed, parts)
        assert b"".join(batch.text for batch in read([output])) == output, "the normal form is stable"
        assert not output or (output.endswith(b"\n\n") and b"\r" not in output)
        num_events += len(expected)
    assert num_events > 1000


def test_an_event_that_ends_in_a_cr_does_not_wait_for_an_lf():
    assert read([b"data: a\r\n\r"]) == read([b"data: a\r", b"\n\r", b"\n"]) == [Batch(b"data: a\n\n")]


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        (b": keep-alive\n\n", b": keep-alive\n\n"),
        (b":\r", b":\n\n"),
        (b"data:\n\n", b"data: \n\n"),
        (b'event: ping\ndata: {"type":"ping"}\n\n', b'event: ping\ndata: {"type":"ping"}\n\n'),
    ],
)
def test_parser_returns_keep_alives_separately_from_data_events(stream, expected):
    event = Batch(b"data: {}\n\n")
    assert read([event.text + stream]) == [event, Batch(expected, is_keep_alive=True)]
    assert not is_normal(stream, 0, len(stream))


def test_events_are_normalized_to_put_data_last_with_its_json_on_one_line():
    stream = b'data:{\ndata: "a": 1 }\nretry:5\nid:7\nother: 1\n: note\nevent:x\nevent:y\n\n'
    assert read([stream]) == [Batch(b'event: y\nid: 7\nretry: 5\ndata: {"a":1}\n\n')]


def test_end_of_stream_marker_inside_generated_text_is_not_taken_for_the_last_event():
    event = rb'data: {"type":"text","text":"\nevent: message_stop\ndata: [DONE]\n\n"}' + b"\n\n"
    assert not has_last_event("/v1/messages", event)
    assert not has_last_event("/v1/completions", b"event: message_stop\ndata: {}\n\n")
    assert has_last_event("/v1/messages", event + b"event: message_stop\ndata: {}\n\n")
