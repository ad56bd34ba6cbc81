"""A router times the first real token of a stream on every API, and reports stages that add up to that time."""

import asyncio
import re

import pytest

from tests.fakes.sse import Event
from tests.fakes.streams import CHAT, TOOLS, encode, frame, serve_streams

PAUSE_SECONDS = 0.05
ROLE = {"choices": [{"index": 0, "delta": {"role": "assistant", "content": ""}, "finish_reason": None}]}
RESPONSE_OPENING = ("response.created", "response.in_progress", "response.output_item.added", "response.content_part.added")
OPENINGS = {
    "/v1/chat/completions": [Event("message", ROLE)],
    "/v1/messages": [Event(name, {"type": name}) for name in ("message_start", "ping", "content_block_start")],
    "/v1/responses": [Event(name, {"type": name}) for name in RESPONSE_OPENING],
}


def pause_around_first_token(opening):
    async def script(events):
        first, *rest = [each for each in events if not each.name.endswith("_start")]
        for part in (opening, [first], rest):
            for event in part:
                yield frame(encode(event))
            await asyncio.sleep(PAUSE_SECONDS)

    return script


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_ttft_ends_at_the_first_token(kind):
    async with serve_streams(kind) as (cluster, engine):
        clock = asyncio.get_running_loop().time
        for path, opening in OPENINGS.items():
            engine.scripts = [pause_around_first_token(opening)]
            started = clock()
            async with cluster.http.stream("POST", path, json=CHAT | {"stream": True, "tools": TOOLS}) as response:
                [client_ttft] = [clock() - started async for line in response.aiter_lines() if '"w0 "' in line]
            record = (await cluster.http.post("/admin/api/ListRequests", json={})).json()["requests"][0]
            assert PAUSE_SECONDS - 0.002 < record["ttftSeconds"] < client_ttft + 0.002, path  # Timers count milliseconds.
            assert sum(record["ttftStageSeconds"].values()) == pytest.approx(record["ttftSeconds"])

        latency = (await cluster.http.post("/admin/api/GetTimeSeries", json={})).json()["latency"]
        metrics = (await cluster.http.get("/metrics")).text
        exported = re.findall(r'^kvferry_ttft_stage_seconds_total\{stage="(\w+)"\} (.*)$', metrics, re.MULTILINE)
        assert latency["ttft"]["count"] == len(OPENINGS)
        assert {stage: float(seconds) for stage, seconds in exported} == pytest.approx(latency["ttftStageSeconds"])
