"""Routers that mirror each other's flights place requests as one router does."""

import math
from dataclasses import replace
from functools import partial
from random import Random

import msgspec
import pytest

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.pressure import measure_pressure, measure_work
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.peers.messages import Batch, Route
from kvferry.router.scheduling.peers.mirror import Mirror
from kvferry.router.scheduling.peers.outbox import Outbox
from kvferry.router.scheduling.policy import Demand, Failures
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.sim.config import CompareConfig
from kvferry.sim.inputs import build_cluster, build_objectives, build_routing, load_workload
from kvferry.sim.results import summarize
from kvferry.sim.router import Simulation, _register
from kvferry.sim.workload import set_rate
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

SPEC = build_cluster(CompareConfig(), 4, 4, 0)


class Routers:
    """A sender and a receiver, whose clock is far ahead."""

    def __init__(self, create=lambda: Scheduler(_register(SPEC))):
        self.sender = create()
        self.sender.outbox = Outbox("sender", lambda: None)
        self.sender.outbox.has_peers = True
        self.receiver = create()
        self.mirror = Mirror(self.receiver)

    def place(self, now, **fields):
        return self.sender.place(Demand("simulated", engine=VLLM, **{"prompt_tokens": 900, **fields}), Failures(), now, Random(0))

    def deliver(self, now, delay=0):
        batch = msgspec.msgpack.decode(msgspec.msgpack.encode(self.sender.outbox.take(now)), type=Batch)
        self.mirror.apply(batch, now + delay + 1024)
        return batch

    def count_mirrored(self):
        return sum(each.backlog.decodes.num_decodes for each in self.receiver.registry.records.values())


def describe(scheduler, now):
    numbers = []
    for record in scheduler.registry.records.values():
        profile = scheduler.get_profile(record.instance)
        numbers += [record.load, record.backlog.decodes.decode_tokens, max(0, record.backlog.prefills.busy_until - now)]
        numbers += [profile.kv_bytes_per_token.value, profile.output_tokens.value, profile.prefill_reuse.value]
    return numbers


@pytest.mark.parametrize("seed", range(5))
def test_two_routers_agree_on_load_estimates_whatever_the_order_of_a_requests_progress_reports(seed):
    rng = Random(seed)
    routers = Routers()
    flights = []
    reports = {"prefill_done": (), "first_token": (), "release_prefill": (), "transfer_done": (900, 10**8, 0.1, 0.01)}
    for step in range(200):
        now = step / 64
        if step % 5 == 0:
            flags = {name: rng.random() < 0.5 for name in ("streams", rng.choice(("aggregated", "needs_handoff")))}
            hits = {rng.choice(SPEC.prefills): rng.random()}
            flights.append(routers.place(now, prompt_tokens=rng.randint(1, 9000), hit_ratios=hits, **flags))
        else:
            name, values = rng.choice([*reports.items(), ("prefill_done", (900, 100)), ("finish", (rng.randrange(50),))])
            getattr(rng.choice(flights[-4:]), name)(now, *values)
        routers.deliver(now)
        assert describe(routers.receiver, now + 1024) == pytest.approx(describe(routers.sender, now), rel=1e-3, abs=1e-3)
    assert not any(map(routers.receiver.registry.get_load, SPEC.decodes)), "none of them is the receiver's own"


def test_samples_limits_and_adapter_of_a_peers_request_count_until_it_ends():
    routers = Routers(lambda: create_pool([Role.BOTH]))
    limits = {"min_output_tokens": 2000, "max_output_tokens": 2000}
    demand = Demand("a", engine=VLLM, prompt_tokens=900, num_samples=8, is_adapter=True, **limits)
    flight = routers.sender.place(demand, Failures(), 0, Random(0))
    routers.deliver(0)
    routers.receiver.report_engine_load("i0", 8, 1024)
    mirrored = routers.receiver.registry.records["i0"].backlog.decodes
    assert mirrored.responses == flight.decode.backlog.decodes.responses
    assert (mirrored.responses.num_tokens, mirrored.adapters, mirrored.num_foreign) == (16_000, {"a": 1}, 0)
    flight.finish(1, 16_000)
    routers.deliver(1)
    assert (mirrored.responses.num_tokens, mirrored.adapters) == (0, {})
    assert routers.receiver.get_profile(flight.pair.decode).output_tokens.value == 2000


@pytest.mark.parametrize("fault", ["gap", "delay", "silence"])
def test_load_of_a_peer_router_is_dropped_after_a_lost_late_or_missing_update(fault):
    routers = Routers()
    routers.place(0)
    routers.mirror.apply(routers.deliver(0), 1024)
    routers.mirror.expire(1026)
    assert routers.count_mirrored() == 1, "a repeated batch counts once"
    if fault == "gap":
        routers.sender.outbox.take(1)
        routers.deliver(2)
    elif fault == "delay":
        routers.deliver(1, delay=1)
    else:
        routers.mirror.expire(1030)
    assert routers.count_mirrored() == 0
    routers.place(9)
    routers.deliver(9)
    assert routers.count_mirrored() == 1


@pytest.mark.parametrize("seed", range(10))
def test_stalls_of_the_directory_do_not_make_a_peers_requests_seem_faster(seed):
    rng = Random(seed)
    routers = Routers()
    for number in range(12):
        start = 10.0 * number
        flight = routers.place(start)
        reports = {0.3: flight.prefill_done, 0.4: flight.first_token, 0.6: partial(flight.finish, output_tokens=11)}
        stalled_until = rng.choice([0.0, 0.299, 0.399, 0.599]) if number else 0.0
        if stalled_until < 0.3:
            routers.deliver(start + stalled_until)
        for age, report in reports.items():
            report(start + age)
            next_age = min((each for each in reports if each > age), default=math.inf)
            if stalled_until < next_age:
                routers.deliver(start + max(age, stalled_until))
    profile = routers.receiver.get_profile(flight.pair.decode)
    assert profile.prefill.predict(*profile.describe_prefill(900, 900)) == pytest.approx(0.3, rel=0.05)
    assert profile.handoff.predict(1, 900) == pytest.approx(0.1, rel=0.05)
    assert profile.predict_step(1, 900) == pytest.approx(0.02, rel=0.05)


def test_engine_load_reports_reveal_requests_that_a_peer_router_did_not_report():
    routers = Routers()
    for _ in range(1000):
        routers.place(0)
    routers.deliver(0)
    routers.receiver.report_engine_load(SPEC.decodes[0], 250, 1024)
    record = routers.receiver.registry.records[SPEC.decodes[0]]
    assert (record.load, record.backlog.decodes.num_foreign) == (100, 150)


def read_pressure(scheduler, now, others=None):
    return measure_pressure(scheduler, Controller(scheduler, Limits()), now, others)["simulated"]


def test_router_that_adds_its_peers_load_reports_the_same_pressure_as_one_router_serving_all_requests():
    routers = Routers()
    single = Scheduler(_register(SPEC))
    for name in SPEC.decodes:
        single.report_engine_load(name, 0, 0, 100_000)
        routers.sender.report_engine_load(name, 0, 0, 100_000)
    for scheduler, now, num_tokens in [(routers.receiver, 1024, 500)] * 12 + [(routers.sender, 0, 20_000)] * 4:
        demand = Demand("simulated", engine=VLLM, prompt_tokens=num_tokens)
        scheduler.place(demand, Failures(), now, Random(0))
        single.place(demand, Failures(), 0, Random(0))
    routers.deliver(0)
    others = measure_work(routers.receiver.registry.records.values(), Controller(routers.receiver, Limits()), 1024)
    pressure = read_pressure(routers.sender, 0, others)
    expected = read_pressure(single, 0)
    assert pressure.decode == pytest.approx(expected.decode)
    # Each router has found the instances idle, and has counted the fixed time of a step.
    assert pressure.prefill == pytest.approx(expected.prefill, rel=0.02)


def test_requests_of_an_unresponsive_peer_router_count_as_load_until_the_engine_reports_its_own():
    routers = Routers()
    name = routers.place(0).pair.decode.name
    routers.receiver.registry.records[name].backlog.kv.used_tokens = 0
    routers.deliver(0)
    routers.mirror.expire(1030)
    assert read_pressure(routers.receiver, 1030).decode > 0
    routers.receiver.report_engine_load(name, 0, 1031)
    assert read_pressure(routers.receiver, 1031).decode == 0


def test_new_router_avoids_a_decode_instance_with_streams_from_before_its_start():
    routers = Routers()
    routers.sender.report_engine_load(SPEC.decodes[0], 10, 0)
    assert {routers.place(0).pair.decode.name for _ in range(12)} == set(SPEC.decodes[1:])


@pytest.mark.slow
@pytest.mark.parametrize("kv_events", [True, False])
def test_three_simulated_routers_nearly_match_the_hit_ratio_and_goodput_of_a_single_router(kv_events):
    config = CompareConfig(kv_events=kv_events)
    requests = set_rate(
        load_workload(config, 1, 500).windows[0], 6
    )  # Near saturation, so short a run depends mostly on its seed.
    routing = build_routing(config, "auto-remote", 0)
    runs = [Simulation(SPEC, replace(routing, num_routers=count)).run(requests) for count in (1, 3)]
    one, three = (summarize(each, build_objectives(config)) for each in runs)
    assert three.hit_ratio > 0.97 * one.hit_ratio > 0.3
    assert three.goodput > 0.97 * one.goodput
    assert three.ttft_mean < 1.12 * one.ttft_mean


def test_router_knows_which_media_the_requests_of_another_have_evicted():
    routers = Routers(lambda: create_pool([Role.BOTH]))
    routers.receiver.registry.records["i0"].backlog.kv.max_cached_tokens = 20_000
    demands = []
    for number in range(3):
        prefixes = hash_prefixes(number, bytes(40_000))
        demands.append(Demand("m", engine=VLLM, prompt_tokens=10_000, num_media=1, prefixes=prefixes, hit_ratios={"i0": 1.0}))
        routers.sender.place(demands[-1], Failures(), number, Random(0)).finish(number, 10)
        routers.sender.outbox.add_route(prefixes, ("i0",), {}, number, 10_000)
        routers.deliver(number)
    assert [routers.receiver.estimate(each, 1027).uncached_tokens > 5000 for each in demands] == [True, False, False]


@pytest.mark.parametrize(("rest", "num_tokens"), [([], 0), ([7], 0), ([0, 900, [[5, 0.5]]], 900)])
def test_routing_history_that_earlier_releases_left_in_redis_is_readable(rest, num_tokens):
    stored = msgspec.msgpack.encode([[[1, 1.0]], ["i0"], {"i0": 1}, *rest])
    route = msgspec.msgpack.decode(stored, type=Route)
    assert (route.prefixes, route.ranks, route.num_tokens) == ([(1, 1.0)], {"i0": 1}, num_tokens)


def test_requests_on_an_instance_that_the_router_discovers_later_count_unless_they_have_ended():
    routers = Routers()
    registry = routers.receiver.registry
    instances = [each.instance for each in registry.records.values()]
    registry.set_instances([], 0)
    routers.place(0)
    routers.place(0).finish(0)
    routers.deliver(0)
    registry.set_instances(instances, 0)
    routers.deliver(0.1)
    routers.deliver(0.2)
    assert routers.count_mirrored() == 1
