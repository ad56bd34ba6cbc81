"""How the slots of decode batches are measured and divided between tenants, priorities and routers."""

import math
from collections import Counter
from random import Random

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.router.admission.controller import REQUESTS_PER_DECODE
from kvferry.router.admission.pressure import measure_pressure
from kvferry.router.admission.queue import Entry
from kvferry.router.admission.rejections import Cause
from kvferry.router.backends.proxy.priorities import PriorityRule
from kvferry.router.estimates.batch import Batch, BatchReport
from kvferry.router.estimates.fits import Ratio
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from tests.router.admission.pools import NOW, Pools


class Fleet(Pools):
    """Places what is admitted on decode instances with the given batch sizes. Prefills take no time, and responses are long."""

    def __init__(self, *sizes, **limits):
        super().__init__(len(sizes), **limits)
        self.now = NOW
        self.flights = {}
        self.profile.output_tokens.add(100_000)
        for record, size in zip(self.decodes, sizes, strict=True):
            record.batch.update(BatchReport(0, max_size=size), NOW)

    def send(self, tenant="", count=1, priority=0, num_tokens=16):
        for _ in range(count):
            entry = Entry(Demand("m", prompt_tokens=num_tokens, engine=VLLM), tenant, self.now, priority=priority)
            assert self.controller.submit(entry, self.now) is None
            self._start_admitted(entry if entry in self.controller.running else None)
        return entry

    def finish_oldest(self, count=1):
        for _ in range(count):
            entry = next(iter(self.flights))
            self.flights.pop(entry).finish(self.now)
            self.controller.release(entry, self.now)
            self._start_admitted(None)

    def count_running(self):
        return Counter(entry.tenant for entry in self.flights)

    def _start_admitted(self, entry):
        while entry := entry or self.controller.admit_next(self.now):
            self.flights[entry] = self.place(entry.demand, Failures(), self.now, Random(0))
            self.flights[entry].release_prefill(self.now)
            entry = None


def test_unequal_batches_are_filled_and_the_rest_waits():
    fleet = Fleet(4, 400)
    fleet.send(count=500)
    assert [each.load for each in fleet.decodes] == [4, 400]


def test_burst_after_short_responses_queues_at_most_one_batch_in_the_engine():
    fleet = Fleet(8)
    fleet.profile.output_tokens = Ratio(1.0)
    fleet.send(count=100)
    assert len(fleet.flights) == 16


def test_only_two_requests_per_prefill_instance_raise_a_decode_instances_limit():
    fleet = Fleet(2)
    fleet.profile.output_tokens = Ratio(1.0)
    demand = Demand("m", prompt_tokens=20_000, engine=VLLM)
    flights = [fleet.adopt(demand, "m-prefill-0", "m-decode-0", NOW) for _ in range(10)]
    fleet.profile.num_requests = 1000
    fleet.send(count=100)
    assert len(fleet.flights) == 3  # This router's half of the limit: two batches, and two in prefill.
    for flight in flights:
        flight.finish(NOW)
    fleet.finish_oldest(3)
    assert len(fleet.flights) == 4


@pytest.mark.parametrize(("seconds", "limits", "num_used"), [(1, {}, 30), (61, {}, 32), (1, {"has_headroom": False}, 32)])
def test_flood_leaves_slots_free_while_another_tenant_is_recent(seconds, limits, num_used):
    fleet = Fleet(32, **limits)
    fleet.send("chat")
    fleet.finish_oldest()
    fleet.now += seconds
    fleet.send("batch", 100)
    fleet.send("chat", 2)
    assert fleet.count_running() == Counter(batch=num_used, chat=32 - num_used)


@pytest.mark.parametrize(("tenant", "num_used"), [("chat", 30), ("batch", 32)])
def test_flood_leaves_slots_free_for_a_tenant_that_only_another_router_has_seen(tenant, num_used):
    flooded = Fleet(32)
    other = Fleet(32)
    flooded.send("batch", 100)
    other.send(tenant)
    tags = dict(other.controller.list_shares())["m"].list_tags(NOW)
    dict(flooded.controller.list_shares())["m"].apply_tags(set(tags))
    flooded.finish_oldest(4)
    assert len(flooded.flights) == num_used


def test_two_floods_divide_all_slots_by_weight_whatever_their_prompts_cost():
    fleet = Fleet(32, weights={"gold": 3})
    fleet.send("other", 200)
    fleet.send("gold", 200, num_tokens=4000)
    fleet.now += 10
    fleet.finish_oldest(64)
    assert fleet.count_running() == {"gold": 24, "other": 8}


def test_router_gets_its_part_of_a_batch_that_another_keeps_full():
    fleet = Fleet(30)
    fleet.controller.num_routers = 3
    fleet.decodes[0].backlog.decodes.num_foreign = 30
    fleet.send(count=50)
    assert len(fleet.flights) == 10


def test_new_instance_that_another_router_has_filled_admits_no_flood_to_the_others():
    fleet = Fleet(16, 16, 16)
    fleet.controller.num_routers = 2
    fleet.decodes[0].backlog.decodes.num_foreign = 40
    fleet.send(count=100)
    assert [each.load for each in fleet.decodes] == [0, 16, 16]


@pytest.mark.parametrize(("num_own", "is_admitted"), [(0, True), (2, False)])
def test_router_gets_its_part_of_all_prefill_queues_and_not_of_each(num_own, is_admitted):
    fleet = Fleet(16, 16)
    fleet.controller.num_routers = 2
    fleet.profile.num_requests = 1000
    fleet.prefill_choice = fleet.prefills[1]  # As for its cached prefix.
    demand = Demand("m", prompt_tokens=50_000, engine=VLLM)
    for _ in range(num_own):
        fleet.place(demand, Failures(excluded={"m-prefill-0"}), NOW, Random(0))
    for name in ("m-prefill-0", "m-prefill-1") * 2:
        fleet.adopt(demand, name, "m-decode-0", NOW)
    assert fleet.admits() is is_admitted


def test_ever_more_urgent_requests_at_most_double_the_load_and_wait_in_order_of_priority():
    fleet = Fleet(4)
    entries = [fleet.send(priority=-number) for number in range(20)]
    assert list(fleet.flights) == entries[:8]
    fleet.finish_oldest(8)
    assert list(fleet.flights) == entries[:-5:-1]


def test_priority_gives_a_tenant_no_more_than_its_share():
    fleet = Fleet(8)
    fleet.send("polite", 100)
    fleet.send("pushy", 100, priority=-1)
    fleet.now += 10
    fleet.finish_oldest(24)
    assert fleet.count_running() == {"polite": 4, "pushy": 4}


@pytest.mark.parametrize(("size", "limits"), [(2, {}), (100, {"max_requests": 2, "max_queue": 6})])
def test_decode_pressure_counts_the_scarcest_slots_and_no_other_models_instances(size, limits):
    fleet = Fleet(size, **limits)
    fleet.send(count=1)
    assert measure_pressure(fleet, fleet.controller, NOW)["m"].decode == 0.5
    fleet.send(count=7)
    assert measure_pressure(fleet, fleet.controller, NOW)["m"].decode == 1


def test_running_requests_count_when_a_full_queue_chooses_whom_to_reject():
    pools = Pools(max_requests=2, max_queue=1)
    entries = [pools.submit(tenant=tenant) for tenant in ("acme", "acme", "acme", "beta")]
    assert [each.entry for each in pools.rejections] == [entries[2]]


def test_queue_stays_in_place_while_the_only_decode_instance_misses_a_health_check():
    fleet = Fleet(2)
    fleet.send(count=10)
    [decode] = fleet.decodes
    decode.batch.note_served(NOW, NOW)
    [status] = [each for each in fleet.registry.statuses() if each.pair.decode is decode.instance]
    fleet.registry.record_probe(status.pair, PeerUnavailableError("the health check timed out"), NOW)
    assert not decode.is_ready
    assert fleet.controller.admit_next(NOW + 5) is None
    assert fleet.controller.admit_next(NOW + 31)


def test_max_queue_of_0_restores_the_limit_per_decode_instance():
    pools = Pools(1, max_queue=0)
    entries = [pools.submit() for _ in range(REQUESTS_PER_DECODE + 1)]
    assert [each[:2] for each in pools.rejections] == [(entries[-1], Cause.FULL)]
    assert pools.admits(model="other")


def test_queue_that_uses_up_the_descriptors_loses_requests_of_its_largest_tenant():
    fleet = Fleet(1)
    fleet.controller.max_open = 8
    last = fleet.send("batch", 7)
    fleet.send("chat")
    assert fleet.controller.shed(NOW)[:2] == (last, Cause.OPEN_FILES)
    assert fleet.controller.shed(NOW) is None


@pytest.mark.parametrize(("max_size", "usage", "num_slots"), [(math.inf, 0.1, 20), (256, 0.95, 20), (256, 0.1, 256)])
def test_queue_in_an_engine_lowers_its_slots_only_until_the_queue_has_gone(max_size, usage, num_slots):
    batch = Batch()
    batch.update(BatchReport(20, max_size, is_full=True, usage=usage), NOW)
    assert batch.num_slots == num_slots
    for _ in range(12):
        batch.update(BatchReport(20, max_size, usage=usage), NOW)
    assert batch.num_slots == max_size


def test_sglang_puts_high_priorities_first_and_missing_or_invalid_ones_last():
    rule = PriorityRule(is_low_first=False, default=None)
    ranks = [rule.rank({}, {"priority": each}) for each in (5, "3", -9, None, "soon", [1], math.inf, math.nan)]
    assert ranks[0] < ranks[1] < ranks[2] < ranks[3]
    assert len(set(ranks[3:])) == 1


@pytest.mark.parametrize(
    ("num_timed", "num_earlier", "limits", "num_admitted"),
    [(0, 0, {}, 2), (2, 0, {}, 8), (0, 128, {}, 20), (0, 0, {"has_headroom": False}, 20)],
)
def test_burst_reaches_an_untimed_model_gradually(num_timed, num_earlier, limits, num_admitted):
    pools = Pools(1, **limits)
    pools.profile.prefill.num_samples = num_timed
    pools.profile.num_requests = num_earlier
    for _ in range(20):
        if pools.admits(16):
            pools.place(Demand("m", prompt_tokens=16, engine=VLLM), Failures(), NOW, Random(0))
    assert len(pools.controller.running) == num_admitted


def test_flood_of_long_prompts_does_not_take_the_prefill_headroom_between_its_turns():
    pools = Pools(1)
    pools.controller.release(pools.submit(tenant="chat"), NOW)
    pools.occupy_prefills(11)
    for _ in range(5):
        pools.submit(tenant="batch")
    assert pools.controller.admit_next(NOW + 10) is None
    chat = pools.submit(tenant="chat", now=NOW + 10)
    assert pools.controller.admit_next(NOW + 10) is chat


def test_router_gets_its_part_of_a_prefill_queue_that_another_keeps_full():
    pools = Pools(1)
    pools.profile.num_requests = 1000
    demand = Demand("m", prompt_tokens=20_000, engine=VLLM)
    for _ in range(3):
        pools.adopt(demand, "m-prefill-0", "m-decode-0", NOW)
    assert pools.admits()
    pools.place(demand, Failures(), NOW, Random(0))
    assert not pools.admits()
