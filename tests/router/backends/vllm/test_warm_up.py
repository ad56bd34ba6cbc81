"""A canary waits for the first step of an engine that joins. tests/vllm/router/test_balancer.py checks this on a real one."""

import asyncio

import pytest

from tests.fakes.cluster import eventually
from tests.fakes.vllm import vllm_cluster


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.router.backends.vllm.monitor._CANARY_SECONDS", 0.02)


def start_fleet(**options):
    """Its second decode instance has yet to join, and its first step lasts until ``hold`` is set."""
    return vllm_cluster([{}], [{}, {"is_new": True, "status": 503, "hold": asyncio.Event()}], **options)


async def join(router):
    assert (await router.ask()).status_code == 200
    router.decode[1].status = 200
    return router.decode


async def list_serving(router):
    responses = await asyncio.gather(*(router.ask() for _ in range(8)))
    return {each.json()["kvferry"]["decode"] for each in responses}


@pytest.mark.parametrize(("stall_timeout", "is_repeated"), [(20, False), (0.5, True)])
async def test_joining_instance_gets_requests_only_after_its_first_step(stall_timeout, is_repeated):
    async with start_fleet(stall_timeout=stall_timeout) as router:
        warm, cold = await join(router)
        await eventually(lambda: cold.running and cold.aborted >= is_repeated, "a canary waits")
        assert await list_serving(router) == {warm.url}
        cold.hold.set()
        await router.until(lambda body: body["whole"])
        assert await list_serving(router) == {warm.url, cold.url}
        assert bool(cold.aborted) == is_repeated


async def test_cold_instance_gets_requests_once_its_peer_has_failed():
    async with start_fleet() as router:
        warm, cold = await join(router)
        await eventually(lambda: cold.running, "a canary waits")
        warm.status = 503
        await eventually(lambda: cold.aborted, "the canary is cancelled")
        cold.hold.set()
        assert await list_serving(router) == {cold.url}


async def test_instance_that_refuses_the_canary_becomes_ready():
    async with start_fleet() as router:
        _, cold = await join(router)
        cold.api_key = "secret"
        await router.until(lambda body: body["whole"])
        assert not cold.steps
