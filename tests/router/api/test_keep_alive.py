"""Idle connections and silent streams, as a load balancer and the SDKs see them."""

import asyncio
import contextlib

import httpx

from tests.fakes import https
from tests.fakes.cluster import serving
from tests.fakes.sdks import open_sdks
from tests.fakes.streams import CHAT, TOOLS, WORDS, encode, frame, serve_streams

HEALTH = b"GET /health HTTP/1.1\r\nhost: a\r\n\r\n"


@contextlib.asynccontextmanager
async def connect(**options):
    async with serving([], wait_ready=False, **options) as cluster:
        port = httpx.URL(cluster.url).port
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=https.create_client_context())
        with contextlib.closing(writer):
            yield reader, writer


async def test_idle_connection_outlasts_those_of_load_balancers(monkeypatch):
    timeouts = []

    async def note_timeout(request, _):
        timeouts.append(request.protocol.keepalive_timeout)

    monkeypatch.setattr("kvferry.router.app.announce_close", note_timeout)
    async with connect() as (reader, writer):
        writer.write(HEALTH)
        await reader.readuntil(b"}")
    assert timeouts[0] > 3600


async def test_idle_connection_closes_after_the_timeout():
    async with connect(keep_alive_timeout=1) as (reader, writer), asyncio.timeout(20):
        writer.write(HEALTH)
        assert (await reader.read()).endswith(b'{"status":"ok"}')


async def test_metrics_end_for_an_http_1_0_client_that_keeps_its_connection():
    async with connect() as (reader, writer), asyncio.timeout(20):
        writer.write(b"GET /metrics HTTP/1.0\r\nconnection: keep-alive\r\n\r\n")
        assert b"kvferry_requests_running" in await reader.read()


async def test_sdks_skip_the_default_keep_alives(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.keep_alive._DEFAULT_SECONDS", 0.01)

    async def dawdle(events):
        for event in events:
            await asyncio.sleep(0.03)
            yield frame(encode(event))

    async with serve_streams() as (cluster, engine), open_sdks(cluster.url) as (gpt, claude):
        engine.scripts = [dawdle] * 4
        raw = await cluster.http.post("/v1/chat/completions", json=CHAT | {"stream": True, "tools": TOOLS})
        assert raw.content.startswith(b"\n\n")
        chunks = await gpt.chat.completions.create(**CHAT, tools=TOOLS, stream=True)
        assert [each.choices[0].delta.content async for each in chunks] == WORDS
        events = await gpt.responses.create(model="m", input="Tell me", stream=True)
        assert [each.delta async for each in events if each.type.endswith("delta")] == WORDS
        async with claude.messages.stream(**CHAT) as stream:
            assert await stream.get_final_text() == "".join(WORDS)
