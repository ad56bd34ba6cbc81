"""The registry under listings, probes and failures, and the policy's choice among its instances."""

import random
from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.common.metrics import Metrics
from kvferry.common.protocol.generation import REFERENCE
from kvferry.errors import PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import EngineInfo, NodeInfo, WorkerInfo
from kvferry.router.admin.views import readiness
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import Instance, KvFormat, Pair
from kvferry.router.fleet.records import PairState
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.router.scheduling.policy import Demand, Failures
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import NodeAddress, Role

ERROR = PeerUnavailableError("gone")
LAYOUT = Layout(2, 2, 1, 8, DType.FLOAT32, 16)
ROLES = {"p": Role.PREFILL, "d": Role.DECODE, "b": Role.BOTH}


def node(name, incarnation=1, *, revision="r", **layout):
    """Build an announcement. The first letter of the name selects the role."""
    worker = WorkerInfo(ROLES[name[0]], "", "m", "/m", 64, replace(LAYOUT, **layout), Fingerprint("M", revision, "float32"))
    engine = EngineInfo(REFERENCE, f"{name}@{incarnation}", 1, worker)
    return NodeInfo(NodeAddress(name, str(incarnation)), f"{name}:0", DataEndpoint("h", "u", "t"), None, engine=engine)


P = node("p")
D = node("d")


def many(count):
    return [node(f"{role}{number}") for role in "pd" for number in range(count)]


def label(pair):
    return pair and f"{pair.prefill.label}-{pair.decode.label}"


def choose_pair(registry, demand, failures, now):
    if flight := Scheduler(registry).place(demand, failures, now, random.Random(0)):
        flight.finish(now)
    return flight and flight.pair


class Fleet:
    """A registry that is fed as in a router, with manual time and probe results."""

    def __init__(self, *nodes, probe=True):
        self.clock = ManualClock()
        self.cluster = Cluster(None, None, self.clock, Metrics())
        self.registry = self.cluster.registry
        self.announce(*nodes)
        if probe:
            self.probe()

    def discover(self, nodes):
        instances = []
        for each in nodes:
            if each.engine and not each.draining:
                worker = each.engine.worker
                kv_format = KvFormat(worker.fingerprint, worker.layout)
                instances.append(Instance(each.engine.url, worker.role, (worker.model,), kv_format, each))
        return instances

    def announce(self, *nodes, after=0):
        self.clock.advance(after)
        self.cluster.apply_listing(nodes, self)
        self.registry.expire(self.clock.now())
        self.registry.check_invariants()

    def probe(self, failing=()):
        """Run all due probes and return their number. Those with an instance in ``failing`` fail."""
        count = 0
        while due := self.registry.take_due(self.clock.now()):
            for pair in due:
                fails = pair.prefill.label in failing or pair.decode.label in failing
                self.registry.record_probe(pair, ERROR if fails else None, self.clock.now())
            count += len(due)
        self.registry.check_invariants()
        return count

    def usable(self):
        pairs = [Pair(one.instance, other.instance) for sides in self.registry.find_ready("m") for one, other in product(*sides)]
        return {label(pair): pair for pair in pairs if not self.registry.is_blocked(pair.key)}

    def health(self):
        body = readiness(self.registry, None)
        return body["ready"], body["whole"]


def test_a_pair_serves_only_after_both_instances_have_passed_a_health_check():
    fleet = Fleet(P, D, probe=False)
    prefill, decode = fleet.registry.take_due(0)
    assert not fleet.registry.take_due(0)
    assert not fleet.usable()
    fleet.registry.record_probe(prefill, None, 0)
    fleet.registry.record_probe(decode, ERROR, 0)
    assert (fleet.probe(), fleet.usable(), fleet.health()) == (0, {}, (False, False))
    fleet.clock.advance(1)
    assert (fleet.probe(), set(fleet.usable()), fleet.health()) == (1, {"p-d"}, (True, True))


def test_prefill_and_decode_instances_are_paired_by_role_even_if_their_block_sizes_differ():
    assert set(Fleet(P, D, node("b", block_tokens=32)).usable()) == {"p-d", "p-b", "b-d", "b-b"}
    assert not Fleet(P).usable()


@pytest.mark.parametrize("size", [2, 12])
def test_a_failure_excludes_the_instance_or_pair_until_it_is_probed(size):
    fleet = Fleet(*many(size))
    pairs = fleet.usable()
    assert len(pairs) == size * size
    fleet.registry.instance_failed("p0@1", 0)
    fleet.probe(failing={"p0"})
    assert set(fleet.usable()) == {name for name in pairs if not name.startswith("p0-")}
    fleet.clock.advance(1)
    fleet.probe()
    for name, pair in pairs.items():
        fleet.registry.pair_failed(pair, ERROR, 0)
        assert pairs.keys() - fleet.usable() == {name}
        assert fleet.probe() == 1
    assert len(fleet.registry.statuses()) == 2 * size


def test_number_of_probes_grows_linearly_with_the_number_of_instances(monkeypatch):
    nodes = many(500)
    fleet = Fleet(*nodes, probe=False)
    assert fleet.probe() == len(nodes)
    assert all(record.is_ready for record in fleet.registry.records.values())
    fleet.announce(*nodes, node("d-new"))
    assert fleet.probe() == 1
    considered = []
    monkeypatch.setattr(fleet.registry, "is_blocked", considered.append)
    assert [choose_pair(fleet.registry, Demand("m"), Failures(), 0).key] == considered


def test_newest_incarnation_of_a_sidecar_counts_and_an_outdated_health_check_does_not():
    fleet = Fleet(P, D)
    newer = node("d", 2)
    for listing in ((P, D, newer), (P, newer, D)):
        fleet.announce(*listing)
        states = {each.pair.decode.name: each.state for each in fleet.registry.statuses()}
        assert states == {"p@1": PairState.READY, "d@2": PairState.NEW}
    [outdated] = fleet.registry.take_due(0)
    fleet.announce(P, replace(newer, engine=None))
    fleet.announce(P, newer)
    fleet.registry.record_probe(outdated, None, 0)
    assert not fleet.usable()


@pytest.mark.parametrize(
    ("between", "seconds", "survives"),
    [((), 1, True), ((), 1000, False), ((replace(D, engine=None),), 1, False), ((replace(D, draining=True),), 1, False)],
)
def test_rediscovered_instance_is_ready_at_once_only_if_it_was_missing_briefly(between, seconds, survives):
    fleet = Fleet(P, D)
    fleet.announce(*between)
    fleet.announce(P)
    assert not fleet.usable()
    fleet.announce(P, D, after=seconds)
    assert bool(fleet.usable()) is survives


def test_store_that_is_listed_before_its_sidecar_does_not_make_the_router_a_mere_directory():
    primary = replace(P, engine=None)
    store = replace(node("p.store0"), engine=None, worker=replace(P.engine.worker, role=Role.STORE), sidecar="p")
    registry = Registry()
    registry.set_nodes([store])
    assert not readiness(registry, None)["directory_only"]
    registry.set_nodes([primary, store])
    assert readiness(registry, None)["directory_only"]


def test_a_draining_node_gets_no_requests_or_probes():
    fleet = Fleet(P, D, node("d2"))
    fleet.registry.records["d@1"].load = 1
    fleet.announce(P, replace(D, draining=True), node("d2"))
    assert (set(fleet.usable()), fleet.probe(), fleet.registry.get_load("d@1")) == ({"p-d2"}, 0, 1)


def test_startup_waits_for_every_node_but_not_forever():
    loading = replace(node("d2"), engine=None)
    fleet = Fleet(P, D, loading)
    fleet.announce(P, D, node("d2"))
    assert fleet.health() == (False, False)
    fleet.probe(failing={"d2"})
    assert fleet.health() == (True, False)
    fleet = Fleet(P, D, loading)
    fleet.announce(P, D, loading, after=59)
    assert fleet.health() == (False, False)
    fleet.announce(P, D, loading, after=1)
    assert fleet.health() == (True, True)
    fleet.announce(P, D, node("d2"))
    assert fleet.health() == (True, False)
    fleet.probe(failing={"p"})
    assert fleet.health() == (False, False)


@pytest.mark.parametrize(("other", "difference"), [(node("d", revision="s"), "revision: r"), (node("d", heads=4), "heads: 1")])
def test_incompatible_instances_are_reported_and_not_paired(other, difference):
    fleet = Fleet(P, other)
    [entry] = fleet.registry.incompatible()
    assert all(part in str(entry.error) for part in (difference, "p@1", "d@1"))
    assert not fleet.usable()


@given(st.integers())
def test_only_probed_instances_serve_after_any_sequence_of_fleet_events(seed):
    rng = random.Random(seed)
    fleet = Fleet()
    pending = []
    proven = set()
    world = [*many(6), node("b"), node("b", 2), node("p0", 2), node("dx", revision="other"), replace(node("d0"), engine=None)]
    for _ in range(40):
        action = rng.randrange(5)
        now = fleet.clock.now()
        if action == 0:
            fleet.announce(*rng.sample(world, rng.randrange(len(world) + 1)), after=rng.choice((1, 100)))
        elif action == 1:
            fleet.registry.instance_failed(str(rng.choice(world).address), now)
        elif action == 2 and fleet.usable():
            fleet.registry.pair_failed(rng.choice(list(fleet.usable().values())), ERROR, now)
        elif pending := pending + fleet.registry.take_due(now):
            pair = pending.pop(rng.randrange(len(pending)))
            result = rng.choice((None, None, ERROR))
            fleet.registry.record_probe(pair, result, now)
            proven.update(pair.key if pair.is_aggregated and result is None else ())
        fleet.registry.check_invariants()
        assert all(proven.issuperset(pair.key) for pair in fleet.usable().values())


@given(st.data())
def test_choose_pair_finds_the_same_lowest_cost_as_a_search_over_all_pairs(data):
    shapes = data.draw(st.lists(st.tuples(st.sampled_from("pdb"), st.sampled_from((8, 16))), max_size=7))
    fleet = Fleet(*(node(f"{role}{number}", block_tokens=size) for number, (role, size) in enumerate(shapes)))
    for pair in fleet.usable().values():
        if data.draw(st.booleans()):
            fleet.registry.pair_failed(pair, ERROR, 0)
    records = fleet.registry.records
    for record in records.values():
        record.load = data.draw(st.integers(0, 3))
    hits = {name: data.draw(st.sampled_from([0, 0.25, 0.5, 1])) for name in records}
    usable = [pair.key for pair in fleet.usable().values()]
    failed = {key for key in usable if data.draw(st.booleans())}
    counted = {name: hit if hit >= 0.3 else 0 for name, hit in hits.items()}
    costs = {(p, d): (records[p].load + records[d].load - counted[p], -counted[d]) for p, d in set(usable) - failed or usable}
    chosen = choose_pair(fleet.registry, Demand("m", hit_ratios=hits, needs_handoff=True), Failures(failed), 0)
    if costs:  # Otherwise a suspect pair is the last resort.
        assert costs[chosen.key] == min(costs.values())


async def test_equally_loaded_instances_take_turns():
    fleet = Fleet(*many(3), node("d3", block_tokens=8))
    used = []
    for _ in range(12):
        flight = await fleet.cluster.acquire(Demand("m"), Failures(), 1)
        flight.finish(0)
        used += label(flight.pair).split("-")
    assert (used[::2], used[1::2]) == (["p0", "p1", "p2"] * 4, ["d0", "d1", "d2", "d3"] * 3)


def test_the_cooldown_of_an_instance_doubles_and_resets():
    registry = Registry()
    now = 0
    registry.set_instances([Instance(name, ROLES[name]) for name in "pd"], now)
    for pair in registry.take_due(now):
        registry.record_probe(pair, None, now)
    for pause, seconds in [(0, each) for each in (0.25, 0.5, 1, 2, 4, 8, 8)] + [(60, 0.25)]:
        now += pause
        for name, delay in product("pd", (0, seconds / 2)):
            registry.instance_failed(name, now + delay)
        assert label(choose_pair(registry, Demand("m"), Failures(), now + 0.99 * seconds)) == "d-d"
        assert registry.is_ready()
        now += seconds
        assert label(choose_pair(registry, Demand("m"), Failures(), now)) == "p-d"


def test_routing_history_matches_prefixes_approximately_per_tenant_and_forgets_old_ones():
    history = RoutingHistory(max_prefixes=100)
    prompt = random.Random(0).randbytes(100_000)
    history.record(hash_prefixes("tenant", prompt), ("p",))
    assert 0.44 <= history.match(hash_prefixes("tenant", prompt[:50_000] + bytes(50_000)))["p"] <= 0.5
    assert not history.match(hash_prefixes("other", prompt))
    for scope in range(2):
        history.record(hash_prefixes(scope, prompt), ("q",))
    assert not history.match(hash_prefixes("tenant", prompt))


def test_health_checks_of_a_large_fleet_are_bounded_and_reach_every_instance():
    registry = Registry()
    registry.set_instances([Instance(f"d{number}", Role.DECODE) for number in range(300)], 0)
    for now in (0, 10, 20):
        due = registry.take_due(now)
        assert (len(due), registry.take_due(now)) == (128, [])
        for pair in due:
            registry.record_probe(pair, None, now)
    assert all(record.is_ready for record in registry.records.values())
    registry.instance_failed("d299", 30)
    assert label(registry.take_due(30)[0]) == "d299-d299"
