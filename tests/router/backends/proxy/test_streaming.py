"""Paced vLLM streams, whose tokens take the router's fast path."""

import asyncio
import json

import aiohttp
import pytest
from aiohttp import web

from tests.fakes.vllm import REQUEST, FakeVllm, vllm_cluster


@pytest.mark.parametrize("version", [aiohttp.HttpVersion10, aiohttp.HttpVersion11])
async def test_tokens_stream_in_order_and_the_finish_and_usage_events_report_the_attempt_count(version):
    body = REQUEST | {"prompt": "a b c d e f", "stream": True, "stream_options": {"include_usage": True}}
    async with vllm_cluster(decode=[{"token_seconds": 0.01}]) as router, aiohttp.ClientSession(version=version) as session:
        for _ in range(2):  # The second request reuses the connection to the engine.
            async with session.post(str(router.http.base_url.join("/v1/completions")), json=body) as response:
                text = (await response.text()).removesuffix("\n\ndata: [DONE]\n\n")
            *tokens, finish, usage = (json.loads(event.removeprefix("data: ")) for event in text.split("\n\n"))
            assert " ".join(token["text"] for token in tokens) == 'answer to "a b c d e f"'
            assert finish["kvferry"]["attempts"] == usage["kvferry"]["attempts"] == 1


async def test_a_client_that_stops_reading_blocks_the_engine_and_loses_nothing(monkeypatch):
    sent = []
    stopped = asyncio.Event()
    max_events = 8000

    async def stream_until_blocked(_, request):
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        while len(sent) < max_events and not request.transport.get_write_buffer_size():
            sent.append(b"data: %16000d\n\n" % len(sent))
            await response.write(sent[-1])
            await asyncio.sleep(0.001)
        stopped.set()
        sent.append(b"data: [DONE]\n\n")
        await response.write(sent[-1])
        return response

    monkeypatch.setattr(FakeVllm, "_generate", stream_until_blocked)
    body = REQUEST | {"stream": True, "n": 2}  # Several sequences need no prefill request.
    async with vllm_cluster() as router, router.http.stream("POST", "/v1/completions", json=body) as response:
        await stopped.wait()
        assert len(sent) < max_events
        assert await response.aread() == b"".join(sent)
