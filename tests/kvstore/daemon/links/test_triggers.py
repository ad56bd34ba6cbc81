"""What a sidecar decides about its links without a router: starvation, slow rails, triggered probes and unwired rails."""

import time
from itertools import count
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.links import Probe, ProbeOrder, RailTraffic
from kvferry.kvstore.daemon.links import starvation
from kvferry.kvstore.daemon.links.pairings import Pairings
from kvferry.kvstore.daemon.links.schedule import ProbeSchedule
from kvferry.kvstore.daemon.links.traffic import Totals, TrafficWatch


@pytest.mark.parametrize(
    ("membership", "folder", "line"),
    [
        ("0::/", "", "throttled_usec 6000"),
        ("0::/pod/container", "pod", "throttled_usec 6000"),
        ("3:cpuset:/\n2:cpu,cpuacct:/not/mounted", "cpu", "throttled_time 6000000"),
    ],
)
def test_cgroup_throttling_counts_as_cpu_starvation(membership, folder, line, tmp_path, monkeypatch):
    stat = tmp_path / "sys/fs/cgroup" / folder / "cpu.stat"
    for file, text in ((tmp_path / "proc/self/cgroup", membership), (stat, "nr_periods 1")):
        file.parent.mkdir(parents=True)
        file.write_text(text)
    monkeypatch.setattr(starvation, "time", SimpleNamespace(monotonic=count(0, 0.01).__next__))
    read = starvation.StarvationMeter(tmp_path).start_interval()
    stat.write_text(f"nr_periods 2\n{line}\n")
    assert read().stalled == pytest.approx(0.6)


def test_late_thread_wake_up_counts_as_cpu_starvation(tmp_path, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=time.sleep)
    monkeypatch.setattr(starvation, "time", clock)
    with starvation.StarvationMeter(tmp_path).watch() as read:
        clock.monotonic = lambda: 0.01
        assert read().total == 0
        clock.monotonic = lambda: 1.0
        assert read().stalled > 0.9


def test_traffic_counter_reset_is_not_mistaken_for_a_slow_link():
    watch = TrafficWatch()

    def sample(now, nbytes, seconds):
        return watch.sample([Totals({(pool, "a", "b"): (nbytes, seconds)}, {}) for pool in ("d.rank1", "d.store0")], now)

    assert not any(sample(now, now * 10**6, now / 4) for now in range(6))
    assert watch.list_recent() == (RailTraffic("d", "a", "b", 2e6, 4e6),)
    assert not sample(6, 10**6, 2.0)
    assert sample(7, 2 * 10**6, 4.5) == {("d", "a", "b"): pytest.approx(0.1)}


def test_slow_transfers_trigger_a_bounded_number_of_probes_of_monitored_peers_only():
    schedule = ProbeSchedule("p")
    assert not schedule.trigger("d", "a", 0.0)
    schedule.add([ProbeOrder("d", "d:1", 15, 600)], 0)
    rails = []
    for step in range(600):
        schedule.trigger("d", f"rail {step % 8}", 0.0)
        if order := schedule.take_next(step / 10):
            schedule.mark_done(order, step / 10)
            rails.append(order.rail)
    assert rails.count("") >= 4
    assert 20 <= len(rails) - rails.count("") <= 25


def test_rdma_port_is_reported_as_faulty_only_while_it_is_expected_to_reach_the_peer():
    pairings = Pairings()
    assert pairings.list_rails("d", ["a", "b", "c"], ["a", "b"], 0) == ["a", "b", "c"]
    pairings.record("d", "a", "a", 0)
    failures = [Probe("d", "rdma", rail, error="timed out") for rail in "bc"]
    assert [probe.rail for probe in pairings.select_faults("d", failures, 0)] == ["b"]
    assert pairings.list_rails("d", ["b", "c"], ["a", "b"], 1) == ["a", "b"], "a is down, and c leads nowhere"
    assert pairings.list_rails("d", ["b", "c"], ["a", "b", "c"], 2) == ["a", "b", "c"]
    assert pairings.list_rails("d", ["b", "c"], ["a", "b", "c"], 700) == ["b", "c"]


def test_rdma_paths_to_a_peer_are_forgotten_when_it_restarts_without_rdma():
    pairings = Pairings()
    pairings.record("d", "a", "a", 0)
    for incarnation, rails in (("1", ["a"]), ("2", [])):
        pairings.set_incarnation("d", incarnation)
        assert pairings.list_rails("d", ["a"], [], 1) == rails
