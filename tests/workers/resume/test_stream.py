"""The engines' half of resuming: what a stream repeats, renames and withholds, and what its middleware accepts."""

import json

import httpx
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, SILENT_HEAD, Action, Output, Record
from kvferry.router.backends.proxy.endings import EndDetector
from kvferry.router.backends.proxy.resume.trail import Trail, split_withheld
from kvferry.router.payloads.sse import DONE, split_events
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.stream import Stream
from tests.workers.resume.fake_adapter import Adapter


def build_events(instance, texts):
    """Return events whose IDs and time differ between instances. A new item starts with every third."""
    events = [
        {"id": f"resp-{instance}", "created": instance, "item_id": f"item-{instance}-{number // 3}", "delta": text}
        for number, text in enumerate(texts)
    ]
    return [b"data: %b\n\n" % json.dumps(event, separators=(",", ":")).encode() for event in events]


def serve(trail, events, num_passed):
    """Run an attempt that is cut after ``num_passed`` new events, and return what the client gets and what is withheld."""
    stream = Stream(Action.RESUME, msgspec.json.Decoder(Record).decode_lines(trail.get_fields().get(FIELD, "")))
    earlier = stream.list_tokens(0, 0)
    output = b""
    assert earlier == [*range(len(earlier))]
    for number, event in enumerate(events[: len(earlier) + num_passed]):
        if number >= len(earlier):
            stream.add_output(Output([number]))
        output += stream.rewrite(event[:9]) + stream.rewrite(event[9:])
    output, withheld = split_withheld(output + stream.close())
    trail.is_resumed = True
    return [trail.record(event) for event in split_events(output)], withheld


@given(st.lists(st.text() | st.just('","id":"resp-1'), min_size=1, max_size=12), st.lists(st.integers(0, 4), max_size=4))
def test_client_gets_each_event_once_with_the_ids_of_the_first_instance(texts, cuts):
    trail = Trail("a")
    received = []
    for instance, cut in enumerate([*cuts, len(texts)]):
        events, withheld = serve(trail, build_events(instance, texts), cut)
        received += [json.loads(event.removeprefix(b"data: ")) for event in events]
        assert withheld is None
    assert [event["delta"] for event in received] == texts
    assert len({(event["id"], event["created"]) for event in received}) == 1
    assert [event["item_id"] for event in received] == [received[number // 3 * 3]["item_id"] for number in range(len(texts))]
    assert len({event["item_id"] for event in received}) == (len(texts) + 2) // 3


@pytest.mark.parametrize("texts", ["aXcd", "a"], ids=["other text", "fewer events"])
def test_instance_refuses_to_resume_a_stream_if_it_cannot_reproduce_the_events_already_sent(texts):
    serve(trail := Trail("a"), build_events(0, "abcd"), 2)
    events, withheld = serve(trail, build_events(1, texts), 4)
    assert (events, withheld.status, withheld.difference) == ([], 409, "events")


async def report_earlier_output(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send(
        {"type": "http.response.body", "body": json.dumps((stream := CURRENT.get()) and stream.list_tokens(0, 0)).encode()}
    )


async def reason_in_secret(scope, receive, send):
    """Stream 100 tokens, of which only the first and the last have events."""
    stream = CURRENT.get()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
    for token in range(100):
        stream.add_output(Output([token]), 0 if token else 5)
        if token in (0, 99):
            await send({"type": "http.response.body", "body": build_events(0, "a")[0], "more_body": True})
        await stream.flush()
    await send({"type": "http.response.body"})


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_tokens_without_visible_output_are_sent_only_to_a_router_that_opts_in_and_never_to_the_client(is_accepted):
    trail = Trail("a")
    transport = httpx.ASGITransport(ResumeMiddleware(reason_in_secret, Adapter()))
    headers = {name: value for name, value in trail.get_headers().items() if is_accepted or name == ACTION_HEADER}
    async with httpx.AsyncClient(transport=transport, base_url="http://engine") as http:
        *events, _ = split_events((await http.post("/v1/completions", headers=headers)).content)
    assert [trail.record(event) for event in events] == [*build_events(0, "a"), *[b""] * 6 * is_accepted]
    trail.is_resumed = True
    [record] = msgspec.json.Decoder(Record).decode_lines(trail.get_fields()[FIELD])
    assert Stream(Action.RESUME, [record]).list_tokens(0, 0) == [*range(6 * 16 + 1 - 5 if is_accepted else 1)]
    assert (record.ids, record.is_visible) == (('"resp-0"', "0", '"item-0-0"'), True)


@pytest.mark.parametrize("num_before_offer", [2, 4])
async def test_router_learns_of_tokens_without_visible_output_when_a_request_is_suspended(num_before_offer):
    trail = Trail("a")
    stream = Stream(Action.RECORD)

    async def send_silent():
        assert trail.record(stream.take_silent_event()) == b""

    stream.send_silent = send_silent
    trail.record(stream.rewrite(*build_events(0, "a")))
    for token in range(1, 5):
        stream.add_output(Output([token]))
        await stream.flush()
        if token == num_before_offer:
            assert trail.read_last().num_output_tokens == 0
            await stream.flush_at(4)
    assert trail.read_last().num_output_tokens == 4


def test_stream_that_ends_before_any_client_visible_output_is_detected_as_truncated():
    detector = EndDetector("/v1/chat/completions")
    detector.check(SILENT_HEAD + b"}\n\n" + DONE)
    assert not detector.is_whole


@pytest.mark.parametrize(
    ("action", "trail", "status", "tokens"),
    [
        ("resume a", "[0,1,1,[[[7]]]]\n", 200, [7]),
        ("record a", "[0,1,1,[[[7]]]]\n", 200, []),
        ("", "[0,1,1,[[[7]]]]\n", 200, None),
        ("snapshot a", "", 404, None),
        *(("resume a", trail, 400, None) for trail in (None, 3, "[", '[0,1,1,[[["7"]]]]')),
    ],
)
async def test_middleware_accepts_earlier_output_only_with_the_routers_resume_header(action, trail, status, tokens):
    transport = httpx.ASGITransport(ResumeMiddleware(report_earlier_output, Adapter()))
    async with httpx.AsyncClient(transport=transport, base_url="http://engine") as http:
        assert (await http.get("/health")).headers[FEATURES_HEADER] == "resume"
        response = await http.post("/v1/completions", json={FIELD: trail}, headers={ACTION_HEADER: action})
    assert (response.status_code, response.json() if status == 200 else None) == (status, tokens)
