"""Link anomaly detection, attribution and steering against a modelled network."""

from collections import Counter
from itertools import permutations

import pytest

from kvferry.common.protocol.links import AvoidedRail, PortLoad, Probe, SentTransfer
from kvferry.errors import PeerUnavailableError
from kvferry.router.links.health import LinkHealth
from kvferry.router.links.matrix import LinkMatrix, sample_peers
from kvferry.router.links.polish import End, Scope, attribute
from kvferry.router.links.series import LinkSeries
from kvferry.router.links.traffic import TrafficScreen
from tests.fakes.link_fabric import RATE, ModelledFabric

RAILS = ("mlx5_0/1", "mlx5_1/1")
UNREACHABLE = {"path": "", "bytes_per_second": 0.0, "error": "timed out", "unreachable": True}
TIMEOUTS = {"sent_packets": 4330, "retransmits": 32, "retries_exceeded": 4, "ack_timeouts": 32}
GAPS = {"sent_packets": 3104, "sequence_errors": 50, "out_of_sequence": 59}
LOSSY = PortLoad(loss_fraction=0.002)


def plant(effects, names="abcde", seconds=30, **options):
    fabric = ModelledFabric(names, **options).run(50)
    fabric.effects = effects
    return fabric.run(seconds)


def list_open(tracker):
    return [
        (scope.value, sender and sender.sidecar, receiver and receiver.sidecar)
        for scope, _, sender, receiver in tracker.incidents.open
    ]


def count_probes(fabric, sender, receiver):
    return sum(each.peer == receiver for each in fabric.probes[sender])


@pytest.mark.parametrize("seed", [1000])
@pytest.mark.parametrize("culprit", [("sender", "a", None), ("receiver", None, "b"), ("path", "a", "b")])
def test_slow_link_is_blamed_on_the_right_endpoint_and_penalized_until_it_recovers(culprit, seed):
    fabric = plant({(*culprit[1:], None): 0.25}, seed=seed)
    tracker = fabric.tracker
    assert list_open(tracker) == [culprit]
    assert (tracker.health.get_factor("a", "b"), tracker.health.get_factor("b", "a")) == (pytest.approx(0.25, rel=0.3), 1)
    assert not tracker.avoided_rails, "it is the only rail"
    assert list_open(fabric.run(100).tracker) == [culprit], "a fault does not become the baseline"
    fabric.effects = {}
    assert list_open(fabric.run(3).tracker) == [culprit], "readmission takes several probes"
    fabric.run(30)
    assert (tracker.health, [each.resolution for each in tracker.incidents.closed]) == (LinkHealth(), ["recovered"])


@pytest.mark.parametrize("cross", [0, 0.45, 0.6, 0.95])
def test_link_is_not_reported_as_degraded_for_measurement_noise_or_competing_traffic(cross):
    busy = {"bytes_per_second": 0.8 * RATE * (1 - cross), "cross_bytes_per_second": RATE * cross}
    incidents = plant({("a", None, None): busy}, seconds=150).tracker.incidents
    assert (incidents.open, list(incidents.closed)) == ({}, [])


def test_a_busy_period_does_not_lower_the_baseline_and_hide_a_later_fault():
    busy = {"bytes_per_second": 0.55 * RATE, "cross_bytes_per_second": 0.45 * RATE}
    fabric = plant({("a", None, None): busy, ("b", None, None): busy}, seconds=150)
    fabric.effects = {(None, "c", None): 0.35}
    assert list_open(fabric.run(30).tracker) == [("receiver", None, "c")]


def test_a_sidecar_that_lacks_cpu_is_not_a_slow_link():
    tracker = plant({("a", None, None): {"bytes_per_second": RATE / 5, "cpu_wait_fraction": 0.7}}).tracker
    assert (list_open(tracker), {link.state for link in tracker.matrix.list_from("a")}) == ([], {"busy"})
    assert list_open(plant({("a", None, None): {"bytes_per_second": RATE / 5, "cpu_wait_fraction": 0.4}}).tracker)


def test_throughput_drop_on_a_permanently_cpu_starved_host_is_not_an_incident():
    starved = {"cpu_wait_fraction": 0.95, "sender_load": PortLoad(), "receiver_load": PortLoad()}
    fabric = ModelledFabric("abcd")
    fabric.effects = {(None, None, None): starved}
    fabric.run(50).effects["a", None, None] = 0.1
    assert not list_open(fabric.run(30).tracker)


def test_slow_network_path_between_two_nodes_is_detected_despite_cross_traffic():
    slow = {"bytes_per_second": 0.2 * RATE, "cross_bytes_per_second": 0.4 * RATE}
    assert list_open(plant({("a", "b", None): slow}).tracker) == [("path", "a", "b")]


@pytest.mark.parametrize("num_masked", [1, 2, 3])
@pytest.mark.parametrize(
    "burst", [{"cross_bytes_per_second": 0.8 * RATE}, {"cross_bytes_per_second": 0.49 * RATE}, {"cpu_wait_fraction": 0.6}]
)
def test_link_fault_hidden_by_a_traffic_or_cpu_burst_is_found_before_the_next_routine_probe(burst, num_masked):
    fabric = plant({("a", "b", None): {"bytes_per_second": 0.3 * RATE, **burst}}, seconds=0)
    num_before = count_probes(fabric, "a", "b")
    while count_probes(fabric, "a", "b") < num_before + num_masked:
        fabric.run(1)
    fabric.effects = {("a", "b", None): 0.3}
    assert list_open(fabric.run(13).tracker) == [("path", "a", "b")]


def test_port_saturated_by_other_traffic_triggers_no_extra_link_probes():
    busy = {"bytes_per_second": 0.1 * RATE, "cross_bytes_per_second": 0.9 * RATE}
    fabric = plant({("a", None, None): busy}, seconds=30)
    num_before = count_probes(fabric, "a", "b")
    assert count_probes(fabric.run(300), "a", "b") - num_before == 300 / 15


@pytest.mark.slow
def test_repeated_probes_on_a_busy_fleet_do_not_delay_fault_detection():
    def measure_delay(effects):
        fabric = plant(effects | {("n7", None, None): {"bytes_per_second": RATE / 5, "cross_bytes_per_second": 0}}, names, 0)
        return next(seconds for seconds in range(120) if ("sender", "n7", None) in list_open(fabric.run(1).tracker))

    names = [f"n{index}" for index in range(150)]
    busy = {"bytes_per_second": 0.1 * RATE, "cross_bytes_per_second": 0.9 * RATE}
    assert measure_delay({(name, None, None): busy for name in names[50:]}) <= measure_delay({}) + 3


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_cause_of_slow_links_is_reported_as_unknown_if_a_node_has_fewer_than_three_peers(names):
    tracker = plant({("a", None, None): 0.2}, names).tracker
    assert sorted(list_open(tracker)) == [("unknown", "a", name) for name in names[1:]]
    assert all("cannot tell" in each.summary for each in tracker.incidents.open.values())


def test_two_slow_receivers_are_not_blamed_on_their_senders():
    ends = [End(name, "tcp", "") for name in "abcd"]
    scopes = attribute({cell: 0.2 if cell[1].sidecar in "ab" else 1.0 for cell in permutations(ends, 2)})
    assert Scope.SENDER not in scopes.values()


def test_simultaneous_faults_are_separate_incidents():
    tracker = plant({("a", None, None): 0.2, (None, "b", None): 0.2, ("c", "d", None): 0.2}).tracker
    assert sorted(list_open(tracker)) == [("path", "c", "d"), ("receiver", None, "b"), ("sender", "a", None)]


def test_incident_is_narrowed_from_a_slow_sender_to_its_only_link_that_stays_slow():
    fabric = plant({("a", None, None): 0.2})
    fabric.effects = {("a", "b", None): 0.2}
    assert list_open(fabric.run(30).tracker) == [("path", "a", "b")]


def test_fabric_wide_slowdown_is_one_incident_and_reroutes_no_traffic():
    tracker = plant({(None, None, None): 0.2}, rails=RAILS).tracker
    assert (list_open(tracker), tracker.health, tracker.avoided_rails) == ([("fabric", None, None)], LinkHealth(), {})


@pytest.mark.parametrize(
    ("cause", "fields"),
    [
        ("congestion", {"bytes_per_second": RATE / 5, "counters": {"cnp_received": 900, "sent_packets": 9000, "newer": 1}}),
        ("loss", {"bytes_per_second": RATE / 5, "counters": {"sequence_errors": 90, "sent_packets": 9000}}),
        ("flapping", {"counters": {"link_downed": 2}}),
        ("unreachable", {"bytes_per_second": 0.0, "error": "timed out"}),
        ("unreachable", {"bytes_per_second": 0.0, "error": "timed out", "counters": TIMEOUTS}),
        ("unknown", 0.2),
        ("unknown", {"bytes_per_second": RATE / 5, "counters": TIMEOUTS}),
        ("loss", {"bytes_per_second": RATE / 5, "counters": GAPS, "sender_load": LOSSY, "receiver_load": LOSSY}),
        ("unknown", {"bytes_per_second": RATE / 5, "counters": GAPS, "sender_load": PortLoad(), "receiver_load": LOSSY}),
    ],
)
def test_port_counters_identify_the_cause_of_a_link_fault(cause, fields):
    tracker = plant({("a", None, None): fields}).tracker
    [incident] = tracker.incidents.open.values()
    assert (tracker.health.get_factor("b", "a") < 1) == (cause in ("loss", "flapping"))
    assert (incident.cause, incident.evidence[0]) == (cause, "4 of its 4 probed links are affected")
    assert 0 < incident.factor < 0.5


@pytest.mark.parametrize(("slow", "failing"), list(permutations([("a", None, None), (None, "a", None)])))
def test_port_is_not_called_dead_while_its_other_direction_moves_data(slow, failing):
    timeout = {"bytes_per_second": 0.0, "error": "timed out"}
    fabric = plant({slow: 0.1, failing: timeout})
    incidents = fabric.tracker.incidents.open
    assert [each.cause for each in incidents.values()] == ["unknown", "unknown"]
    fabric.effects[slow] = timeout
    fabric.run(30)
    assert [each.cause for each in incidents.values()] == ["unreachable", "unreachable"]


def test_link_that_times_out_counts_as_dead_despite_an_old_slow_probe():
    link = LinkSeries(End("a", "rdma", ""), End("b", "rdma", ""), Probe("b", "rdma"))
    for at, rate in enumerate([RATE] * 3 + [RATE / 10] + [RATE] * 2):
        link.add(Probe("b", "rdma", bytes_per_second=rate), at, RATE)
    link.add(Probe("b", "rdma", error="timed out"), 6, RATE)
    assert link.is_dead
    link.add(Probe("b", "rdma", bytes_per_second=RATE / 10), 7, RATE)
    assert not link.is_dead


def test_link_incident_has_an_unknown_cause_and_says_why_if_the_port_counters_are_unreadable():
    tracker = plant({("a", None, None): {"bytes_per_second": RATE / 5, "counters": {"ports_without_counters": 1}}}).tracker
    [incident] = tracker.incidents.open.values()
    assert incident.cause == "unknown"
    assert "no readable counters" in incident.evidence[-1]


@pytest.mark.parametrize(
    ("pattern", "avoided", "factor"),
    [
        (("a", None, RAILS[1]), {"a": (AvoidedRail(RAILS[1]),)}, 0.6),
        (("a", "b", RAILS[1]), {"a": (AvoidedRail(RAILS[1], "b"),)}, 0.6),
        ((None, "b", RAILS[1]), dict.fromkeys("acde", (AvoidedRail(RAILS[1], "b"),)), 0.6),
        (("a", None, None), {}, 0.2),
    ],
)
def test_slow_rdma_port_is_avoided_only_if_the_node_has_a_healthy_one_left(pattern, avoided, factor):
    tracker = plant({pattern: 0.2}, rails=RAILS).tracker
    assert (tracker.avoided_rails, tracker.health.get_factor("a", "b")) == (avoided, pytest.approx(factor, abs=0.05))


def test_router_replicas_share_link_probes_and_a_new_router_finds_an_existing_fault():
    one = ModelledFabric("abcde")
    three = ModelledFabric("abcde")
    three.add_router()
    three.add_router()
    assert three.run(100).probes == one.run(100).probes
    one.effects = {("a", None, None): 0.2}
    one.run(30).probes["a"] = one.probes["a"][-20:]  # Its healthy probes have left the sidecar's buffer.
    late = one.add_router(steers=False)
    one.run(30)
    assert (list_open(late), late.health) == ([("sender", "a", None)], LinkHealth())


@pytest.mark.parametrize(("usual", "cross", "state"), [(0, 0, "degraded"), (40, 0, "healthy"), (0, 0.45, "busy")])
def test_rise_in_retransmissions_without_cross_traffic_degrades_a_link_even_at_full_throughput(usual, cross, state):
    link = LinkSeries(End("a", "tcp", ""), End("b", "tcp", ""), Probe("b", "tcp"))
    for at, num_lost in enumerate([usual] * 3 + [50] * 3):
        counters = {"retransmits": num_lost, "sent_packets": 500}
        link.add(Probe("b", "tcp", bytes_per_second=RATE, cross_bytes_per_second=cross * RATE, counters=counters), at, RATE)
    assert link.state == state


def test_node_that_sends_slowly_is_reported_as_one_fault_even_if_a_link_to_it_is_also_slow():
    assert list_open(plant({("a", None, None): 0.1, ("b", "a", None): 0.4}).tracker) == [("sender", "a", None)]


def test_link_that_has_always_been_slow_eventually_stops_being_an_incident():
    probe = Probe("b", "tcp", bytes_per_second=RATE / 4)
    link = LinkSeries(End("a", "tcp", ""), End("b", "tcp", ""), probe)
    states = []
    for minute in range(75):
        link.add(probe, 60.0 * minute, RATE)
        states.append(link.state)
    assert (states[59], states[-1]) == ("degraded", "healthy")


def test_rdma_port_that_never_reached_a_peer_is_no_longer_reported_as_faulty_once_another_port_reaches_it():
    matrix = LinkMatrix()
    for now, rail in enumerate(RAILS * 3):
        matrix.add("a", Probe("b", "rdma", rail, error="unreachable"), now)
    assert [link.state for link in matrix] == ["degraded", "degraded"]
    working = Probe("b", "rdma", RAILS[0], "mlx5_7/1", RATE)
    matrix.add("a", working, 6)
    assert [link.sender.rail for link in matrix] == [RAILS[0]]
    matrix.add("a", Probe("b", "rdma", RAILS[1], error="unreachable"), 7)
    matrix.add("a", working, 8)
    assert [link.sender.rail for link in matrix] == list(RAILS), "a failure that is still reported counts"


def test_network_partition_is_reported_as_a_link_fault_but_a_dead_sidecar_is_not():
    assert list_open(plant({("a", "b", None): UNREACHABLE}).tracker) == [("path", "a", "b")]
    fabric = plant({(None, "b", None): UNREACHABLE}, seconds=0)
    fabric.errors["b"] = PeerUnavailableError("connection refused")
    assert not list_open(fabric.run(60).tracker)


def test_links_and_incident_of_a_departed_sidecar_are_removed():
    fabric = plant({("a", None, None): 0.2})
    del fabric.nodes[0]
    fabric.refresh_nodes()
    tracker = fabric.run(70).tracker
    assert (list_open(tracker), len(list(tracker.matrix)), tracker.health) == ([], 12, LinkHealth())


def test_transfers_that_share_a_sender_or_receiver_are_not_reported_as_slow():
    screen = TrafficScreen()

    def send(now, seconds, *pairs):
        for sender, receiver in pairs:
            screen.add(sender, receiver, SentTransfer(receiver, "rdma", 1 << 28, seconds), now)
        return list(screen.take_slow(now + 1))

    assert not [slow for now in range(9) for slow in send(now, 0.01, "ax")]
    assert not send(10, 0.03, "ax", "ay", "az")
    assert not send(11, 0.03, "ax", "bx", "cx")
    assert send(12, 0.03, "ax", "by", "cz") == [("a", "x")]


@pytest.mark.parametrize(("path", "is_probed"), [("rdma-direct", True), ("nixl", False)])
def test_slow_transfer_detection_keeps_separate_baselines_for_direct_and_staged_paths(path, is_probed):
    screen = TrafficScreen()

    def is_slow(now, path, seconds):
        screen.add("a", "x", SentTransfer("x", path, 1 << 28, seconds), now)
        return bool(list(screen.take_slow(now + 1)))

    assert not any(is_slow(now, path, 0.01) for now in range(9))
    assert not any(is_slow(now, staged, 0.1) for now, staged in ((10, "tcp"), (11, "rdma")))
    assert is_slow(12, path, 0.1) is is_probed


@pytest.mark.parametrize("factor", [0.2, 1])
def test_slow_transfers_open_a_network_incident_only_if_a_probe_confirms_the_slowdown(factor):
    fabric = ModelledFabric("abcdefghijkl").run(45)
    peer = min(set("bcdefghijkl") - {each.peer for each in fabric.probes["a"]})
    fabric.effects = {("a", peer, None): factor}
    for seconds in [0.01] * 9 + [0.05] * 3:
        fabric.run(1).transfers["a"].append(SentTransfer(peer, "rdma", 1 << 28, seconds))
    assert list_open(fabric.run(15).tracker) == ([("path", "a", peer)] if factor < 1 else [])
    assert peer in {each.peer for each in fabric.probes["a"]}


def test_failed_transfers_do_not_make_the_whole_fleet_probe_one_receiver():
    fabric = ModelledFabric([f"n{index}" for index in range(45)])
    for index in range(1, 45):
        fabric.run(1).transfers[f"n{index}"].append(SentTransfer("n0", "rdma", 0, 0.0, failed=True))
    assert 32 <= len(fabric.run(5).tracker.matrix.list_to("n0")) <= 35


def test_choice_of_peers_to_probe_is_balanced_stable_and_skips_the_same_host():
    hosts = {f"n{index}": f"h{index}" for index in range(200)}
    before = sample_peers(hosts, 4)
    after = sample_peers({**hosts, "new": "new"}, 4)
    assert set(Counter(peer for peers in before.values() for peer in peers).values()) == {4}
    assert sum(before[name] != after[name] for name in hosts) == 4
    assert sample_peers({"a": "x", "b": "x", "c": "y"}, 4)["a"] == ["c"]


@pytest.mark.slow
def test_polling_and_state_are_bounded_at_2000_sidecars():
    fabric = ModelledFabric([f"n{index}" for index in range(2000)])
    fabric.effects = {("n7", None, None): 0.2}
    tracker = fabric.run(110).tracker
    assert (list_open(tracker), tracker.matrix.num_links.total()) == ([("sender", "n7", None)], 8000)
    assert fabric.num_polls.total() <= 82 * 110
