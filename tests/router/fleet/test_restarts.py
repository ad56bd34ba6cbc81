"""Clients do not notice that the directory restarts, or that their router stops."""

import asyncio
import contextlib
import json
import shutil

import aiohttp
import pytest
import redis.asyncio

from kvferry.common import open_files
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.router.fleet.listings import Listings
from kvferry.types import Role
from tests.fakes import https
from tests.fakes.cluster import eventually, serving
from tests.fakes.discovery import Fleet, route
from tests.fakes.sidecar import describe_sidecar
from tests.fakes.vllm import ANSWER, REQUEST, vllm_cluster
from tests.support.redis_server import RedisServer


async def wait_for_polls(routers):
    """Wait until each router has applied a listing that it requested after this call."""
    targets = [each.directory.num_listings + 3 for each in routers]
    await eventually(lambda: all(each.directory.num_listings >= n for each, n in zip(routers, targets, strict=True)), "all poll")


class CountingDirectory(RedisDirectory):
    num_listings = 0

    async def nodes(self):
        listing = await super().nodes()
        self.num_listings += 1
        return listing


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
@pytest.mark.parametrize("loss", ["restart", "flush"])
async def test_instances_keep_serving_while_a_restarted_redis_is_repopulated(loss, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    monkeypatch.setattr("kvferry.router.fleet.listings._REFILL_SECONDS", 600)
    server = RedisServer(tmp_path)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(server.kill)
        routers = []
        for _ in range(2):
            directory = CountingDirectory(server.url)
            stack.push_async_callback(directory.close)
            routers.append(await stack.enter_async_context(serving([], wait_ready=False, listed_in=directory)))
        await wait_for_polls(routers)
        fleet = Fleet(routers[0], stack)
        await fleet.add("p", "d1", "d2")
        await wait_for_polls(routers)

        if loss == "restart":
            server.kill()
            await eventually(lambda: routers[0].router.cluster.directory_error, "the outage is seen")
            assert "kvferry_directory_up 0.0" in await routers[0].metrics()
            server.start()
        else:
            async with redis.asyncio.from_url(server.url) as client:
                await client.flushall()
        await wait_for_polls(routers)
        await fleet.announce("d1")
        await wait_for_polls(routers)
        for router in routers:
            records = router.router.cluster.registry.records.values()
            assert sum(each.instance.role.decodes for each in records) == 2
        assert await route(fleet) == {"p"}
        assert "kvferry_directory_up 1.0" in await routers[0].metrics()

        await routers[0].directory.withdraw(fleet.nodes["d1"].address)  # It has returned, so now it really leaves.
        await wait_for_polls(routers)
        assert await route(fleet, side="decode") == {"d2"}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_router_with_600_open_streams_rejects_no_request_while_a_restarted_redis_is_repopulated(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    with contextlib.suppress(ImportError):  # Earlier releases can run this test, and fail it.
        monkeypatch.setattr("kvferry.router.fleet.listings._REFILL_SECONDS", 600)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    open_files.raise_limit()
    server = RedisServer(tmp_path)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(server.kill)
        directory = CountingDirectory(server.url)
        stack.push_async_callback(directory.close)
        # The streams are silent, which must not count as a hang.
        router = await stack.enter_async_context(serving([], wait_ready=False, listed_in=directory, stall_timeout=600))
        await wait_for_polls([router])
        fleet = Fleet(router, stack)
        await fleet.add("p", "d1", "d2", "d3")
        decodes = [fleet.servers[name] for name in ("d1", "d2", "d3")]
        for each in decodes:
            each.hold = asyncio.Event()
        connector = aiohttp.TCPConnector(limit=0, ssl=https.create_client_context() or False)
        session = await stack.enter_async_context(aiohttp.ClientSession(router.url, connector=connector))
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        streams = [tasks.create_task(session.post("/v1/completions", json=REQUEST | {"stream": True})) for _ in range(600)]
        await eventually(lambda: sum(len(each.asked) for each in decodes) >= 600, "all streams are open", 120)
        for each in decodes:
            each.hold = None

        server.kill()
        server.start()
        await wait_for_polls([router])
        await fleet.announce("d1")
        await wait_for_polls([router])
        assert [(await fleet.ask()).status_code for _ in range(20)] == [200] * 20
        for stream in streams:
            if not stream.cancel():  # A keep-alive has started its response.
                stream.result().close()


def test_nodes_that_do_not_return_after_an_outage_are_removed():
    node = describe_sidecar("d", Role.DECODE)
    listings = Listings()
    listings.complete((node,), b"", 0)
    listings.note_outage()
    assert [listings.complete((), b"", now) for now in (100, 109, 110)] == [(node,), (node,), ()]


async def test_stopping_router_serves_a_request_that_is_still_uploading_before_it_exits():
    body = json.dumps({**REQUEST, "user": "x" * 400_000}).encode()
    async with vllm_cluster([{}], [{}], stop_seconds=600) as fleet:
        url = fleet.http.base_url

        async def has_started():
            return "kvferry_requests_running 1.0" in await fleet.cluster.metrics()

        async def refuses_connections():
            try:
                _, writer = await asyncio.open_connection(url.host, url.port)
            except ConnectionError:
                return True
            writer.close()
            return False

        async def send_slowly():
            yield body[:1000]
            await eventually(has_started, "the router is reading the body")
            fleet.cluster.router.stop()
            await eventually(refuses_connections, "the router is stopping")
            yield body[1000:]

        try:
            response = await fleet.http.post("/v1/completions", content=send_slowly())
        finally:
            async with asyncio.timeout(30):
                await fleet.cluster.stop()
        assert response.json()["text"] == ANSWER
        assert response.headers["connection"] == "close"


async def test_stopping_router_serves_a_client_that_reuses_its_connection_after_a_stream():
    async with vllm_cluster([{}], [{"token_seconds": 0.02}], stop_seconds=600) as fleet:
        async with fleet.http.stream("POST", "/v1/completions", json=REQUEST | {"stream": True}) as first:
            fleet.cluster.router.stop()
            await first.aread()
        second = await fleet.ask(stream=True)
        assert second.text == first.text
        assert [each.headers.get("connection") for each in (first, second)] == [None, "close"]
