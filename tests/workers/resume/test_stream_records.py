"""What a stream records, when it reports hidden output, and how it ends after a failure."""

import msgspec
import pytest

from kvferry.common.protocol.trails import RECORD_KEY, Action, Computation, Output, Record, Withheld
from kvferry.router.backends.proxy.resume.trail import split_withheld
from kvferry.workers.resume.stream import Stream

EVENT = b'data: {"choices":[]}\n\n'
DONE = b"data: [DONE]\n\n"


def read_record(event):
    return msgspec.json.decode(event.partition(RECORD_KEY)[2].removesuffix(b"}\n\n"), type=Record)


def list_reported(stream, num_tokens):
    """Generate hidden tokens, and return the output lengths at which the router learns of them."""
    lengths = []
    for token in range(num_tokens):
        stream.add_output(Output([token]))
        if event := stream.take_silent_event():
            lengths.append(read_record(event).num_output_tokens)
    return lengths


def test_output_recorded_for_failover_names_the_model_weights_only_when_they_change():
    old = Computation(weights="old")
    new = Computation(weights="new")
    stream = Stream(Action.RESUME, [Record(outputs=(Output([1], computation=old),))])
    stream.rewrite(EVENT)
    for prompt, computation in [(0, old), (0, new), (0, None), (0, new), (1, new), (0, old)]:
        stream.add_output(Output([1], prompt=prompt, computation=computation))
        assert stream.get_earlier_computation(0) == old
    outputs = read_record(stream.rewrite(EVENT)).outputs
    assert [each.computation for each in outputs] == [None, new, None, None, new, old]


def test_resumed_stream_continues_the_token_counts_of_the_original_stream():
    stream = Stream(Action.RESUME, [Record(0, 20, 1), Record(0, 20, 2), Record(0, 20, 3)])
    stream.rewrite(EVENT * 3)
    records = []
    for output in (Output([1, 2]), Output([3], finish_reason="stop"), Output([4], sample=1)):
        stream.add_output(output)
        record = read_record(stream.rewrite(EVENT))
        records.append((record.num_prompt_tokens, record.num_output_tokens, record.has_finished))
    assert records == [(20, 5, False), (20, 6, True), (20, 7, True)]


@pytest.mark.parametrize(("num_prompt_tokens", "lengths"), [(5, [12, 28]), (15, [2, 18]), (16, [17])])
def test_tokens_that_stream_no_text_are_reported_to_the_router_whenever_they_fill_a_kv_block(num_prompt_tokens, lengths):
    stream = Stream(Action.RECORD)
    stream.add_output(Output([1]), num_prompt_tokens)
    assert not stream.take_silent_event(), "a trail starts with a visible event"
    stream.rewrite(EVENT)
    assert list_reported(stream, 30) == lengths


def test_resumed_stream_reports_its_first_new_token_at_once():
    stream = Stream(Action.RESUME, [Record(0, 20, 16)])
    stream.rewrite(EVENT)
    assert not stream.take_silent_event()
    assert list_reported(stream, 14) == [17, 29]


def test_resumed_stream_counts_as_a_failover_and_not_a_migration_by_default():
    assert not Stream(Action.RESUME, [Record()]).is_move


def test_router_gets_no_reports_of_textless_tokens_while_a_stream_is_resuming_or_after_it_fails():
    stream = Stream(Action.RESUME, [Record()])
    assert not list_reported(stream, 20)
    stream.rewrite(EVENT)
    stream.fail(500, "failed")
    assert not list_reported(stream, 20)


def test_failed_response_stream_stops_forwarding_sse_events_and_reports_only_its_first_error():
    stream = Stream(Action.RECORD)
    stream.fail(503, "first")
    stream.fail(500, "second")
    stream.refuse("weights")
    assert stream.rewrite(EVENT + DONE) == b""
    assert split_withheld(stream.close()) == (b"", Withheld(503, "first", (EVENT + DONE).decode()))
    assert stream.close() == b""
    assert stream.rewrite(b": ping\n\n") == b""


@pytest.mark.parametrize("keepalive", [b": ping\n\n", b"event: ping\ndata: {}\n\n"])
def test_keepalive_is_forwarded_during_a_resume_and_does_not_count_as_a_replayed_event(keepalive):
    stream = Stream(Action.RESUME, [Record()])
    assert stream.rewrite(keepalive + EVENT + DONE) == keepalive + DONE


@pytest.mark.parametrize(("has_failed", "event", "status"), [(True, EVENT, 503), (False, DONE, 409)], ids=["fails", "ends"])
def test_resumed_stream_that_ends_before_catching_up_reports_its_http_status_at_once(has_failed, event, status):
    stream = Stream(Action.RESUME, [Record(), Record()])
    if has_failed:
        stream.fail(503, "failed")
    events, withheld = split_withheld(stream.rewrite(event))
    assert (events, withheld.status) == (b"", status)
