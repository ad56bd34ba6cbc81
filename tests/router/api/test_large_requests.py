"""Large requests through a live router."""

import asyncio
import contextlib

from kvferry.config import Placement
from tests.fakes.cluster import eventually, serving
from tests.fakes.discovery import Fleet
from tests.fakes.sglang import serve_pair

LONG = "x" * 300_000


async def test_bytes_in_flight_are_bounded_and_released():
    async with serve_pair(max_inflight_bytes=200_000) as (cluster, prefill, decode):
        decode.seconds = 600
        decode.result = {"text": LONG, "output_ids": list(range(50_000))}
        running = asyncio.create_task(cluster.http.post("/generate", json={"text": LONG}))  # Alone, it may exceed the bound.
        await eventually(lambda: decode.bodies, "the request is decoding")
        decode.seconds = 0
        refused = await cluster.http.post("/generate", json={"text": LONG})
        assert (refused.status_code, "retry-after" in refused.headers, "--max-inflight-bytes" in refused.text) == (
            429,
            True,
            True,
        )
        assert (await cluster.http.post("/generate", json={"text": "short"})).status_code == 200
        running.cancel()

        async def is_released():
            return "inflight_bytes 0.0" in await cluster.metrics()

        await eventually(is_released, "the bytes are released")
        assert (await cluster.http.post("/generate", json={"text": LONG})).json() == decode.result
        assert prefill.bodies[-1]["text"] == decode.bodies[-1]["text"] == LONG


async def test_routing_without_exact_prompt_tokens_is_counted_by_cause():
    async with contextlib.AsyncExitStack() as stack, serving([], wait_ready=False, placement=Placement.JOINT) as cluster:
        fleet = Fleet(cluster, stack)
        await fleet.start_node("sp")
        await fleet.announce("sp", sidecar="p")
        await fleet.add("p", "d")
        await fleet.ask(truncate_prompt_tokens=5)
        await fleet.ask("chat/completions", messages=[{"role": "user", "content": [{"type": "image_url", "image_url": LONG}]}])
        assert [await fleet.counted(f'exact_routing_fallbacks_total{{why="{why}"}}') for why in ("unsupported", "media")] == [
            1,
            1,
        ]
