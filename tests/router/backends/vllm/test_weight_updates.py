"""How the router follows vLLM's weight versions and failed updates. tests/vllm/identity uses real engines."""

import asyncio

import pytest

from kvferry.common.protocol.weight_status import WeightStatus
from tests.fakes.cluster import eventually
from tests.fakes.vllm import vllm_cluster

OLD = WeightStatus("step-1").encode()
NEW = WeightStatus("step-2").encode()
FAILED = WeightStatus(failure="reload_weights raised OSError").encode()


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.05)


async def check_all(router):
    monitors = router.cluster.router.backend.vllm.monitors.values()
    for monitor in monitors:
        await monitor.check(follows_events=False, fleet=monitors)


async def test_lagging_instance_is_reported_and_gets_no_handoffs_until_it_is_updated():
    async with vllm_cluster([{"weights": OLD}], [{"weights": OLD}]) as router:
        [decode] = router.decode
        router.prefill[0].weights = NEW
        await router.until(lambda body: "weight_version: step-2 here, step-1 there" in str(body["why"]))
        assert (await router.ask()).status_code == 200
        assert decode.fetched == 0
        decode.weights = NEW
        await router.until(lambda body: body["whole"])
        await router.ask()
        assert decode.fetched == 1


async def test_weight_update_seen_on_one_instance_refreshes_the_weight_versions_of_all_instances():
    async with vllm_cluster([{"weights": OLD}], [{"weights": OLD}]) as router:
        monitors = list(router.cluster.router.backend.vllm.monitors.values())
        for header in (NEW, WeightStatus("step-1", age_seconds=600).encode(), WeightStatus(age_seconds=None).encode()):
            router.prefill[0].weights = header
            router.decode[0].weights = header
            await monitors[0].check(follows_events=False, fleet=monitors)
            assert [each.weights for each in monitors] == ["step-2", "step-2"]


@pytest.mark.parametrize("age_seconds", [600, None])
async def test_busy_instance_stays_paired_after_a_peers_update_until_it_reports_a_current_version_that_differs(age_seconds):
    async with vllm_cluster([{"weights": OLD}] * 2, [{"weights": OLD}] * 2) as router:
        for prefill in router.prefill:
            prefill.weights = WeightStatus("step-1", age_seconds=age_seconds).encode()
        await check_all(router)
        for decode in router.decode:
            decode.weights = NEW
        await check_all(router)
        await check_all(router)
        await router.ask()
        assert sum(decode.fetched for decode in router.decode) == 1

        updated, lagging = router.prefill
        updated.weights = NEW
        lagging.weights = OLD
        await check_all(router)
        responses = await asyncio.gather(*(router.ask() for _ in range(4)))
        assert {each.json()["kvferry"]["prefill"] for each in responses} == {updated.url}


async def test_lagging_instance_that_is_idle_is_unpaired_by_the_check_that_finds_its_peers_update():
    async with vllm_cluster([{"weights": OLD}], [{"weights": OLD}]) as router:
        monitors = router.cluster.router.backend.vllm.monitors
        router.prefill[0].weights = NEW
        await monitors[router.prefill[0].url].check(follows_events=False, fleet=monitors.values())
        await router.ask()
        assert router.decode[0].fetched == 0


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_busy_instance_that_already_lags_stays_unpaired_through_later_updates(side):
    async with vllm_cluster([{"weights": OLD}] * 2, [{"weights": OLD}] * 2) as router:
        lagging, updated = getattr(router, side)
        for step in (2, 3, 4):
            for instance in router.prefill + router.decode:
                if instance is not lagging:
                    instance.weights = WeightStatus(f"step-{step}").encode()
            await check_all(router)
            responses = await asyncio.gather(*(router.ask() for _ in range(4)))
            assert {each.json()["kvferry"][side] for each in responses} == {updated.url}
            lagging.weights = WeightStatus("step-1", age_seconds=600).encode()
            await check_all(router)


async def test_outdated_status_from_a_second_api_server_is_not_taken_for_a_weight_update():
    async with vllm_cluster([{"weights": NEW}], [{"weights": NEW}]) as router:
        for instance in router.prefill + router.decode:
            instance.weights = WeightStatus("step-1", age_seconds=600).encode()
        await check_all(router)
        for monitor in router.cluster.router.backend.vllm.monitors.values():
            assert ("weight_version", "step-2") in monitor.instance.kv_format.settings


@pytest.mark.parametrize("header", ["", "{}", "[", '{"version": 1}', WeightStatus("step-1", accepts_any_version=True).encode()])
async def test_decode_instance_that_requires_no_weight_version_gets_handoffs_from_any_version(header):
    async with vllm_cluster([{"weights": NEW}], [{"weights": header}]) as router:
        await router.ask()
        assert router.decode[0].fetched == 1


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_instance_gets_no_requests_between_a_failed_update_and_a_successful_one(side):
    async with vllm_cluster(**{side: [{"hold": asyncio.Event()}, {}]}) as router:
        failed, other = getattr(router, side)
        waiting = asyncio.create_task(router.ask())
        await eventually(lambda: failed.asked, "the request has arrived")
        failed.weights = FAILED
        await router.until(lambda body: "reload_weights raised OSError" in str(body["why"]))
        responses = await asyncio.gather(waiting, *(router.ask() for _ in range(4)))
        assert {each.json()["kvferry"][side] for each in responses} == {other.url}
        assert len(failed.asked) == 1
        failed.hold.set()
        failed.weights = NEW
        await router.until(lambda body: body["whole"])
