"""How the router treats paused vLLM instances. tests/vllm checks the same against real engines."""

import asyncio

import pytest

from tests.fakes.cluster import eventually, stream_events
from tests.fakes.vllm import ANSWER, REQUEST, concurrent_cluster, vllm_cluster

STALL_SECONDS = 0.5


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.backends.vllm.monitor._CANARY_SECONDS", 0.3)


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_paused_instance_gets_no_new_requests_and_its_queued_ones_are_retried_elsewhere(side):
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
        assert (await waiting).json()["kvferry"]["attempts"] == 2


async def test_paused_instance_keeps_a_stream_that_it_has_begun():
    async with vllm_cluster(decode=[{"paused": False, "token_seconds": 0.15}, {}]) as router:
        paused, other = router.decode
        async with router.http.stream("POST", "/v1/completions", json=REQUEST | {"stream": True}) as response:
            lines = response.aiter_lines()
            await anext(lines)
            paused.paused = True
            await router.until(lambda body: body["why"] == f"paused: {paused.url}")
            assert "data: [DONE]" in [line async for line in lines]
        assert not other.asked


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_refusals_of_a_paused_instance_use_no_retries_and_blame_no_one(side, stream, monkeypatch):
    """Its pauses are too short for any check to see them."""
    monkeypatch.setattr("kvferry.router.backends.proxy.request.ProxyRequest.max_attempts", 2)
    monkeypatch.setattr("kvferry.router.request.lifecycle._FIRST_WAIT_SECONDS", 0.001)
    async with vllm_cluster([{"paused": False}], [{"paused": False}]) as router:
        [server] = getattr(router, side)
        server.is_refusing = True
        waiting = asyncio.create_task(router.ask(stream=stream))
        await eventually(lambda: len(server.asked) > 2 or waiting.done(), "the request has been refused")
        server.is_refusing = False
        response = await waiting
        assert response.status_code == 200
        assert "error" not in response.text
        assert "kvferry_request_retries_total{" not in (await router.http.get("/metrics")).text
        await router.until(lambda body: body["whole"])
        assert (await router.ask()).json()["kvferry"]["prefill"] == router.prefill[0].url


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_queued_stream_leaves_its_only_pair_during_a_pause(side):
    async with vllm_cluster([{"paused": False}], [{"paused": False}]) as router:
        [prefill], [decode] = router.prefill, router.decode
        [server] = getattr(router, side)
        server.hold = asyncio.Event()
        waiting = asyncio.create_task(router.ask(stream=True))
        await eventually(lambda: server.running, "the request has arrived")
        prefill.paused = decode.paused = True
        await eventually(lambda: not server.running, "the request waits in the router")
        server.hold.set()
        prefill.paused = decode.paused = False
        assert " ".join(event["text"] for event in stream_events(await waiting) if "text" in event) == ANSWER


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_abort_on_the_prefill_instance_reaches_the_client(is_concurrent, stream):
    async with concurrent_cluster(1) if is_concurrent else vllm_cluster([{}], [{}]) as router:
        [prefill], [decode] = router.prefill, router.decode
        num_answered = decode.computed + decode.fetched
        prefill.aborts = "asked"
        response = await router.ask(stream=stream)
        last = stream_events(response)[-1] if stream else response.json()
        assert (response.status_code, last["choices"][0]["finish_reason"]) == (200, "abort")
        assert decode.computed + decode.fetched == num_answered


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
