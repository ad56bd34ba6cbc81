"""Counts the calls and the memory that a router spends on each instance and each open stream."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace

import aiohttp
import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from kvferry.bench.router.engine import HOST, listen
from kvferry.bench.router.workload import MODEL
from kvferry.clock import SystemClock
from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.errors import ProtocolError
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec import rpc
from kvferry.router.app import Router
from kvferry.router.fleet.instances import Pair
from tests.benchmarks.fleet import sidecars
from tests.benchmarks.fleet.engines import MockEngines

NUM_INSTANCES = 4


class EarlierSidecar(sidecars.MockSidecar):
    async def _list_pools(self, *_):
        raise ProtocolError("ListPools is not implemented")


class World:
    """The last sidecar runs an earlier release."""

    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        self.engines = MockEngines(NUM_INSTANCES, 1024)
        port = await stack.enter_async_context(listen(self.engines.application))
        directory = EmbeddedDirectory(SystemClock())
        kinds = [*[sidecars.MockSidecar] * (NUM_INSTANCES - 1), EarlierSidecar]
        self.sidecars = [kind(index, f"http://{HOST}:{port}/{index}") for index, kind in enumerate(kinds)]
        for sidecar in self.sidecars:
            await sidecar.start(stack)
            for node in sidecar.nodes:
                await directory.announce(node, 600)
        self.router = Router(RouterConfig(link_probe_interval=0), directory)
        stack.push_async_callback(self.router.close)
        listener = stack.enter_context(socket.create_server((HOST, 0)))
        stack.push_async_callback(asyncio.wait, [asyncio.create_task(self.router.serve(listener))])
        stack.callback(self.router.stop)
        self.session = await stack.enter_async_context(aiohttp.ClientSession(f"http://{HOST}:{listener.getsockname()[1]}"))
        async with asyncio.timeout(60):
            while not self.router.cluster.registry.is_ready():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def scrape(self) -> str:
        async with self.session.get("/metrics") as response:
            return await response.text()


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with contextlib.AsyncExitStack() as stack:
        made = World()
        await made.start(stack)
        yield made


def list_node_lines(text: str) -> list[str]:
    return sorted(
        line for line in text.splitlines() if 'node="' in line and "_created{" not in line and "feature_off" not in line
    )


async def test_scraping_metrics_or_listing_instances_calls_each_sidecar_once(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = Counter[str]()
    call = rpc.call

    async def count(channel, method, *arguments):
        calls[method.method] += 1
        return await call(channel, method, *arguments)

    monkeypatch.setattr(rpc, "call", count)
    await world.scrape()
    assert calls == {"ListPools": NUM_INSTANCES, "GetStatus": 9}
    calls.clear()
    members = await world.router.admin.fleet.select()
    assert [[bool(pool.status) for pool in each.pools] for each in members] == [[True] * 9] * NUM_INSTANCES
    assert calls == {"ListPools": NUM_INSTANCES, "GetStatus": 9}


async def test_a_scrape_has_the_lines_that_prometheus_client_would_write(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.admin.watch._FRESH_SECONDS", 0)
    statuses = {}
    build = sidecars.MockSidecar._build_status

    def record(sidecar, node):
        status = build(sidecar, node)
        rail = replace(status.rails[0], port='%d {0} "\\\n é', sent_bytes=sidecar._num_calls)
        statuses[node.address] = replace(status, rails=(rail,))
        return statuses[node.address]

    monkeypatch.setattr(sidecars.MockSidecar, "_build_status", record)
    for tenants in (("a", "b"), ("a", "b"), ("c",)):
        monkeypatch.setattr(sidecars, "_TENANTS", tenants)
        text = await world.scrape()
        expected = Metrics()
        expected.set_node_statuses(statuses.values())
        assert list_node_lines(text) == list_node_lines(generate_latest(expected.registry).decode()) != []
    families = [each.name for each in text_string_to_metric_families(text)]
    assert len(families) == len(set(families))
    assert 'kvferry_fleet_predicted_hit_ratio{size_factor="1"} 0.5' in text


async def test_health_check_of_an_idle_instance_in_a_large_fleet_fetches_neither_metrics_nor_models(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvferry.router.backends.proxy.monitor._MAX_SMALL_FLEET", 0, raising=False)
    monkeypatch.setattr("kvferry.router.backends.proxy.monitor._LARGE_FLEET_MODELS_SECONDS", 600, raising=False)
    await world.scrape()
    before = world.engines.num_calls.copy()
    for record in world.router.cluster.registry.records.values():
        await world.router.backend.probe(Pair(record.instance, record.instance))
    calls = world.engines.num_calls - before
    assert calls["health"] >= NUM_INSTANCES
    assert calls.keys().isdisjoint({"v1/models", "metrics", "metrics/"})


async def test_router_memory_per_open_stream_is_little_more_than_the_request_body_size(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 60)
    body = {"model": MODEL, "messages": [{"role": "user", "content": "word " * 80_000}], "stream": True}
    async with contextlib.AsyncExitStack() as stack:
        for number in range(8):
            if number == 3:  # The router's caches have this prompt by now.
                tracemalloc.start()
                stack.callback(tracemalloc.stop)
            response = await stack.enter_async_context(world.session.post("/v1/chat/completions", json=body))
            assert b'"delta"' in await response.content.readany()
        ours = [tracemalloc.Filter(True, f"*/kvferry/{package}/*") for package in ("router", "transfer")]
        held = tracemalloc.take_snapshot().filter_traces(ours).statistics("lineno")
    assert 1 < sum(each.size for each in held) / 5 / 400_000 < 1.2, "\n".join(map(str, held[:10]))
