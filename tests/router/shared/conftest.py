"""Starts Redis and the router replicas that share it."""

import contextlib

import pytest

from kvferry.config import Placement
from tests.fakes import discovery
from tests.fakes.cluster import eventually
from tests.router.shared.replica_rig import CountingVllm, Replicas
from tests.support.redis_server import RedisServer


@pytest.fixture
async def replicas(tmp_path, monkeypatch):
    monkeypatch.setattr(discovery, "FakeVllm", CountingVllm)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.1)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.3)
    monkeypatch.setattr("kvferry.router.fleet.pairs._MAX_RETRY_SECONDS", 0.5)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    with contextlib.suppress(ImportError):  # Earlier releases can run these tests, and fail them.
        monkeypatch.setattr("kvferry.router.shared.state._SYNC_SECONDS", 0.1)
        monkeypatch.setattr("kvferry.router.shared.state._WAIT_SECONDS", 20.0)
    async with contextlib.AsyncExitStack() as stack:
        replicas = Replicas(stack, RedisServer(tmp_path))
        stack.callback(replicas.server.kill)
        await eventually(replicas.server.socket.exists, "Redis listens")
        for options in ({"audit_rate": 1.0}, {"placement": Placement.LOAD}, {"max_queue": 100}):
            await replicas.start(**options)
        replicas.fleet = discovery.Fleet(replicas.routers[0], stack)
        await replicas.fleet.add("p", "d")
        for router in replicas.routers:
            await router.ready()
        yield replicas
