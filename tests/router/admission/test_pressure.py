"""The pressure that autoscalers read. Unless a test says otherwise, each pool has two instances."""

import pytest

from kvferry.router.admission.pressure import Load, Pressure, Work, measure_needed_instances, measure_pressure, measure_work
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.duties.needs import Split
from kvferry.types import Role
from tests.router.admission.pools import NOW, Pools


def measure(pools, others=None, model="m"):
    return measure_pressure(pools, pools.controller, NOW, others)[model]


def occupy_decodes(pools, num_requests, num_tokens=0):
    for record in pools.decodes:
        record.load = num_requests
        record.backlog.decodes.num_decodes = num_requests
        record.backlog.decodes.decode_tokens = num_tokens
        record.backlog.kv.capacity_tokens = 10_000


@pytest.mark.parametrize(("max_backlog", "expected"), [(4, 0.25), (0, 0.5)])
@pytest.mark.parametrize("size", [1, 2])
def test_prefill_pressure_is_the_backlog_divided_by_the_configured_or_default_limit(size, max_backlog, expected):
    pools = Pools(size, max_backlog=max_backlog)
    pools.occupy_prefills(1)
    assert measure(pools) == Pressure(expected, 0, 0, 0)


@pytest.mark.parametrize(
    ("limits", "num_tokens", "expected"),
    [({}, 1000, 0.25), ({}, 6000, 0.6), ({"tpot_objective": 0.1}, 1000, 0.74)],
    ids=["slots", "KV", "TPOT"],
)
@pytest.mark.parametrize("size", [1, 2])
def test_decode_pressure_is_the_used_share_of_the_scarcest_resource(size, limits, num_tokens, expected):
    pools = Pools(size, **limits)
    pools.profile.step.coefficients = (0.01, 0.001, 0)
    assert measure(pools).decode == 0
    occupy_decodes(pools, 64, num_tokens)
    assert measure(pools).decode == pytest.approx(expected)


@pytest.mark.parametrize(("seconds", "expected"), [(1, (0.875, 0.5)), (0.5, (0.25, 0.75))], ids=["prefill", "decode"])
def test_queued_requests_of_all_routers_raise_the_pressure_of_the_pool_that_they_wait_for(seconds, expected):
    pools = Pools()
    pools.occupy_prefills(5)
    pools.submit(1000)
    pools.occupy_prefills(seconds)
    occupy_decodes(pools, 3, 5000)
    others = Work(queued={"m": Load(2, 0.5)})
    assert measure(pools, others) == Pressure(*expected, num_queued=1, queued_tokens=1000)
    assert measure(pools, others, "other") == Pressure(0, 0, 0, 0)


def overload(role):
    """Return pools in which two requests per second keep both instances of ``role`` busy."""
    pools = Pools()
    pools.pools.update(NOW)
    needs = pools.pools.find(pools.decodes[0]).needs
    busy = {"prefill" if role is Role.PREFILL else "streams": 2}
    needs.recent = needs.typical = Split(requests=2, **busy)
    if role is Role.PREFILL:
        pools.occupy_prefills(2)
    else:
        occupy_decodes(pools, 3, 10_000)
    return pools


@pytest.mark.parametrize("role", [Role.PREFILL, Role.DECODE])
@pytest.mark.parametrize(
    ("num_queued", "growth", "expected"),
    [(60, 1, 1.6), (100_000, 1, 1.75), (60, -1, 0.6), (100_000, -2, 1)],
    ids=["overload", "lasting overload", "worked off", "long queue without arrivals"],
)
def test_overload_counts_the_arrivals_at_all_routers_and_a_bounded_share_of_their_queues(role, num_queued, growth, expected):
    pools = overload(role)
    others = Work()
    for _ in range(2):
        others.add(Work(queued={"m": Load(num_queued // 2, num_queued / 2, growth=growth / 2)}))
    assert getattr(measure(pools, others), role.value) == max(1, expected)
    assert measure_needed_instances(pools, pools.controller, NOW, others)["m"][role] == 2 * expected


def test_one_short_request_keeps_a_model_in_use_for_a_minute():
    pools = Pools()

    def measure_needed(now):
        pools.pools.update(now)
        return set(measure_needed_instances(pools, pools.controller, now)["m"].values())

    assert measure_needed(NOW) == {0}
    pools.profile.num_requests += 1
    assert measure_needed(NOW + 1) == measure_needed(NOW + 60) == {0.01}
    assert measure_needed(NOW + 62) == {0}


def test_autoscaling_metric_reports_full_load_when_no_instance_is_ready():
    pools = Pools()
    for record in pools.prefills + pools.decodes:
        record.is_ready = False
    assert measure(pools) == Pressure(1, 1, 0, 0)


def test_starting_router_reports_pressure_only_for_models_whose_instances_it_has_probed():
    pools = Pools()
    instances = [record.instance for record in pools.registry.records.values()]
    pools.registry = Registry()
    pools.registry.set_instances(instances, 0)
    for status in pools.registry.statuses():
        if status.pair.model == "m":
            pools.registry.record_probe(status.pair, None, 0)
    assert list(measure_pressure(pools, pools.controller, NOW)) == ["m"]


@pytest.mark.parametrize(("used_tokens", "num_tokens"), [(None, 2000 + 3 * 1024), (8000, 8000), (1000, 1000)])
def test_decode_pressure_includes_requests_sent_directly_to_the_engine(used_tokens, num_tokens):
    pools = Pools(1)
    occupy_decodes(pools, 2, 2000)
    pools.decodes[0].backlog.kv.used_tokens = used_tokens
    pools.report_engine_load(pools.decodes[0].instance.name, 5, NOW)
    assert measure(pools).decode == pytest.approx(num_tokens / 10_000)


@pytest.mark.parametrize(("max_requests", "expected"), [(None, 32 / 256), (16, 8 / 16)])
def test_peer_router_requests_count_once_in_decode_pressure_and_not_against_the_local_request_limit(max_requests, expected):
    """The engine has 32 requests: 8 of this router, 10 of another, of which 4 are mirrored here, and 14 from elsewhere."""
    pools = Pools(1, max_requests=max_requests)
    occupy_decodes(pools, 12)
    [record] = pools.decodes
    record.num_mirrored = 4
    record.backlog.decodes.num_mirrored_decodes = 4
    record.backlog.decodes.num_foreign = 20
    record.backlog.kv.used_tokens = 1
    assert measure(pools, Work({record.instance.name: Load(10, 0, 10)})).decode == expected


def test_prefill_load_uses_the_prefill_times_reported_by_other_routers_instead_of_estimates():
    pools = Pools(1, max_backlog=10)
    [record] = pools.prefills
    record.backlog.decodes.num_foreign = 4
    record.backlog.prefills.set_foreign_prefills(8, NOW)
    assert measure(pools).prefill == 0.8
    assert measure(pools, Work({record.instance.name: Load(1, 0.5)})).prefill == 0.65


def test_load_report_of_a_router_excludes_the_requests_of_peer_routers():
    pools = Pools(max_requests=1, max_queue=1)
    pools.submit()
    pools.submit(3000)
    occupy_decodes(pools, 4, 4000)
    shared, foreign = pools.decodes
    foreign.num_mirrored = 4
    shared.num_mirrored = 1
    shared.backlog.decodes.num_mirrored_decodes = 1
    shared.backlog.decodes.mirrored_tokens = 500
    shared.backlog.prefills.set_foreign_prefills(2, NOW)
    work = measure_work(pools.decodes, pools.controller, NOW)
    assert work == Work({shared.instance.name: Load(3, 1.5, 3, 3500)}, {"m": Load(1, 3.0, growth=0.0333)})


def test_load_reports_of_several_routers_are_summed_per_instance_and_per_model():
    total = Work()
    for _ in range(2):
        total.add(Work({"instance": Load(1, 2, 3, 4)}, {"m": Load(5, 6)}))
    assert total == Work({"instance": Load(2, 4, 6, 8)}, {"m": Load(10, 12)})


def test_prefill_of_a_peer_router_is_not_counted_twice_in_prefill_pressure():
    pools = Pools(1, max_backlog=10)
    [record] = pools.prefills
    record.backlog.prefills.add_prefill(3, 1, NOW)
    record.backlog.prefills.mirrored_prefill_seconds = 3
    assert measure(pools, Work({record.instance.name: Load(1, 3)})).prefill == 0.3


def test_prefills_running_on_a_decode_instance_count_toward_the_prefill_load():
    pools = Pools(1, max_backlog=10)
    pools.decodes[0].backlog.prefills.set_foreign_prefills(3, NOW)
    assert measure(pools).prefill == 0.3
