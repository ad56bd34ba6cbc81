"""The engine's and the router's halves of a stream with a trail. They use only what every release with trails has.

``record`` saves the latest release's streams; see snapshots.py. ``resume`` continues the cut streams on standard input.
"""

import json
import sys

import msgspec

from kvferry.common.protocol import trails as protocol
from kvferry.common.protocol.trails import FIELD, Action, Output, Record
from kvferry.router.backends.proxy.resume.trail import Trail, split_withheld
from kvferry.router.payloads.sse import split_events
from kvferry.workers.resume.stream import Stream

# An event of each API. The instance's number replaces each #, and a token's text replaces $.
EVENTS = {
    "completions": 'data: {"id":"cmpl-#","created":#,"choices":[{"text":$}]}',
    "chat": 'data: {"id":"chat-#","created":#,"choices":[{"delta":{"reasoning":$,"reasoning_content":$,"content":$}}]}',
    "tool calls": 'data: {"id":"chat-#","choices":[{"delta":{"tool_calls":[{"id":"call-#","function":{"arguments":$}}]}}]}',
    "messages": 'event: content_block_delta\ndata: {"delta":{"thinking":$,"partial_json":$,"signature":"s-#"}}',
    "responses": 'event: response.output_text.delta\ndata: {"item_id": "i-#", "call_id": "c-#", "created_at": #, "delta": $}',
}
# The tokens without text produce no event. They fill a block, so there is a silent one.
TEXTS = ["Grüße", ' "a"\n', None, None, None, "\\", " and", " end"]
NUM_PROMPT_TOKENS = 13
NUM_BEFORE_CUT = 6
COMPUTATION = None
if hasattr(protocol, "Computation"):  # Release 0.4 has none.
    COMPUTATION = protocol.Computation("step-7", "adapter", "prompt", 8, {"temperature": 0.5}, {"tool parser": "hermes"})


def build_event(api, instance, text):
    return EVENTS[api].replace("#", str(instance)).replace("$", json.dumps(text, ensure_ascii=False)) + "\n\n"


def build_output(position, **fields):
    logprobs = [[(100 + position, -0.5, 1, TEXTS[position])]]
    if position == 0:
        fields |= {"cached": (8, None), "prompt_logprobs": [None, [(7, -1.5, None, None)]]}
    if position == len(TEXTS) - 1:
        fields |= {"finish_reason": "stop", "stop_reason": 2}
    return Output([100 + position], TEXTS[position] or "", logprobs=logprobs, **fields)


def serve(api, trail="", **fields):
    """Return an engine's response. Without a trail, it is that of instance 1, which fails. Each output gets ``fields``."""
    stream = Stream(Action.RESUME if trail else Action.RECORD, msgspec.json.Decoder(Record).decode_lines(trail))
    num_earlier = NUM_BEFORE_CUT if trail else 0
    expected = [build_output(position) for position in range(num_earlier)]
    if COMPUTATION and COMPUTATION.weights in trail:
        expected[0].computation = COMPUTATION
    assert stream.earlier_outputs == expected
    response = b""
    for position, text in enumerate(TEXTS if trail else TEXTS[:NUM_BEFORE_CUT]):
        if position >= num_earlier:
            stream.add_output(build_output(position, **fields), 0 if position else NUM_PROMPT_TOKENS)
        if text is None:
            response += stream.take_silent_event()
        else:
            response += stream.rewrite(build_event(api, 2 if trail else 1, text).encode())
    if not trail:
        stream.fail(500, "the engine died")
    return (response + stream.close()).decode()


def relay(response):
    """Return what a router makes of an engine's response."""
    trail = Trail("id")
    events, withheld = split_withheld(response.encode())
    passed = b"".join(trail.record(event) for event in split_events(events))
    trail.is_resumed = True
    return {"events": passed.decode(), "trail": trail.get_fields()[FIELD], "status": withheld and withheld.status}


def resume(api, cut_response, **fields):
    """Return all that the client receives if another instance continues a response."""
    first = relay(cut_response)
    second = relay(serve(api, first["trail"], **fields))
    assert (first["status"], second["status"]) == (500, None)
    return first["events"] + second["events"]


if __name__ == "__main__":
    if sys.argv[1] == "record":
        from tests.compat import snapshots

        responses = {api: serve(api, computation=COMPUTATION) for api in EVENTS}
        snapshots.save("trails", {api: {"response": response, **relay(response)} for api, response in responses.items()})
    else:
        print(json.dumps({api: resume(api, response) for api, response in json.load(sys.stdin).items()}))
