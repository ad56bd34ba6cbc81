"""How the router treats paused vLLM instances. tests/vllm checks the same against real engines."""

import asyncio

import pytest

from tests.fakes.cluster import eventually
from tests.fakes.vllm import ANSWER, vllm_cluster

STALL_SECONDS = 0.5


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.backends.vllm.monitor._CANARY_SECONDS", 0.3)


@pytest.mark.parametrize(("side", "num_attempts"), [("prefill", 2), ("decode", 1)])
async def test_paused_instance_gets_no_new_requests_and_its_prefills_but_not_its_decodes_are_retried_elsewhere(
    side, num_attempts
):
    async with vllm_cluster(**{side: [{"paused": False, "hold": asyncio.Event()}, {}]}) as router:
        paused, other = getattr(router, side)
        waiting = asyncio.create_task(router.ask())
        await eventually(lambda: paused.asked, "the request has arrived")
        paused.paused = True
        await router.until(lambda body: body["why"] == f"paused: {paused.url}")
        assert {each["why"] for each in (await router.http.get("/ready")).json()["models"].values()} == {None}
        responses = await asyncio.gather(*(router.ask() for _ in range(8)))
        assert {each.json()["kvferry"][side] for each in responses} == {other.url}
        paused.paused = False
        await router.until(lambda body: body["whole"])
        paused.hold.set()
        assert (await waiting).json()["kvferry"]["attempts"] == num_attempts


async def test_router_stays_ready_while_all_instances_are_paused():
    hold = asyncio.Event()
    servers = [{"paused": True, "hold": hold}] * 2
    async with vllm_cluster(servers, servers, stall_timeout=STALL_SECONDS) as router:
        waiting = asyncio.gather(router.ask(), router.ask())
        await asyncio.sleep(3 * STALL_SECONDS)
        assert (await router.http.get("/ready")).status_code == 200
        why = "all of its prefill instances are paused"
        await router.until(lambda body: {each["why"] for each in body["models"].values()} == {why})
        assert not any(server.asked for server in (*router.prefill, *router.decode))
        for server in (*router.prefill, *router.decode):
            server.paused = False
        hold.set()
        assert [(each.json()["text"], each.json()["kvferry"]["attempts"]) for each in await waiting] == [(ANSWER, 1)] * 2
