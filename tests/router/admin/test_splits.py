"""Duties, TPOT objectives and advised splits in the admin API and the metrics."""

import time

import pytest

from tests.fakes.cluster import eventually
from tests.router.admin.split_rig import _fixed_needs, set_needs, start_fleet  # noqa: F401 (an autouse fixture)
from tests.router.admin.traffic_rig import call


def count_decoding(router):
    return sum(each.is_decoding for each in router.router.cluster.registry.records.values() if each.duty)


async def test_changes_of_duty_are_listed_with_their_reasons_and_counted():
    async with start_fleet(both="mmmm") as router:
        started = time.time()
        before = await router.metrics()
        set_needs(router, "m", prefill=0.6, decode=2.4)
        record, *_ = router.router.cluster.registry.records.values()
        record.backlog.handoffs.num_recent_handoffs = 1000
        await eventually(lambda: count_decoding(router) == 3, "one instance mostly prefills")
        response = await call(router, "GetSplits", key="")
        [split] = response["splits"]
        assert (split["numBoth"], split["numPrefillDuty"], split["numDecodeDuty"]) == (4, 1, 3)
        assert not split["isObjectiveGiven"]
        assert "advice" not in split
        change = response["changes"][-1]
        assert started <= change["time"] <= response["endTime"]
        assert "hands off" in change["reason"]
        instances = (await call(router, "ListInstances"))["instances"]
        latest = {name: each["duty"] for each in response["changes"] for name in each["instances"]}
        assert {each["name"]: each["duty"] for each in instances} == latest
        assert (await call(router, "GetSplits", model="other"))["changes"] == []
        assert "bothPressure" in (await call(router, "GetTimeSeries"))["models"][0]

        metrics = await router.metrics()
        changes = 'kvferry_duty_changes_total{duty="prefill",model="m"}'
        assert read(metrics, changes) == read(before, changes) + 1
        assert read(metrics, 'kvferry_duty_instances{duty="decode",model="m"}') == 3
        assert read(metrics, 'kvferry_tpot_objective_seconds{model="m",source="derived"}') == split["tpotObjectiveSeconds"]
        assert read(metrics, 'kvferry_pool_pressure{model="m",role="both"}') == 0.75


def read(metrics, series):
    [line] = [each for each in metrics.splitlines() if each.startswith(f"{series} ")]
    return float(line.split()[-1])


async def test_history_starts_with_the_duties_at_its_start_and_ends_for_instances_that_leave():
    async with start_fleet(both="mm") as router:
        cluster = router.router.cluster
        log = router.router.admin._duties
        log.track()
        start = time.time()
        initial = log.list_changes(start, "")
        assert sorted(each.duty for each in initial for _ in each.instances) == ["decode", "decode"]
        names = sorted(cluster.registry.records)
        cluster.registry.set_instances([], cluster.clock.now())
        log._compared_at -= 10
        cluster.peers.is_oldest = False
        log.track()
        assert log.list_changes(start, "") == initial
        cluster.peers.is_oldest = True
        log.track()
        *earlier, left = log.list_changes(start, "")
        assert (earlier, left.instances, left.duty) == (initial, names, "")
        assert log.list_changes(time.time(), "") == []


async def test_advice_needs_attention_only_for_a_large_gain_under_pressure():
    async def list_warnings():
        router.router.admin._replies.clear()
        return [each for each in (await call(router, "GetCluster"))["warnings"] if each["model"]]

    async with start_fleet(prefill="mm", decode="mm", tpot_objective=0.05) as router:
        assert "kvferry_advised_gain{" not in await router.metrics()
        set_needs(router, "m", prefill=1.8, decode=0.3)
        [warning] = await list_warnings()
        assert "3 prefill and 1 decode would sustain about 1.5 times the rate of 2 and 2." in warning["message"]
        assert not warning["affectsClients"]
        metrics = await router.metrics()
        assert read(metrics, 'kvferry_advised_instances{model="m",role="prefill"}') == 3
        assert read(metrics, 'kvferry_advised_gain{model="m"}') == pytest.approx(1.5)
        assert read(metrics, 'kvferry_tpot_objective_seconds{model="m",source="given"}') == 0.05
        assert 'kvferry_pool_pressure{model="m",role="both"}' not in metrics

        for needs, gain in (({"decode": 0.3, "load": 0.2}, 1.5), ({"decode": 0.75}, 1.2), ({"decode": 0.88}, 1)):
            set_needs(router, "m", prefill=1.8, **needs)
            assert await list_warnings() == []
            [split] = (await call(router, "GetSplits"))["splits"]
            assert split["advice"]["gain"] == pytest.approx(gain)
