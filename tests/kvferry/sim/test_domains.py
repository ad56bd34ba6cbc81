"""Placement among NVLink domains."""

from dataclasses import replace
from statistics import fmean

import pytest

from kvferry.router.fleet.instances import Instance
from kvferry.router.links.health import LinkHealth
from kvferry.router.scheduling.flight import Flight
from kvferry.router.scheduling.network import Network
from kvferry.sim import router
from kvferry.sim.config import CompareConfig
from kvferry.sim.inputs import build_cluster, build_routing
from kvferry.sim.model.spec import Request
from kvferry.types import Role

REQUESTS = [Request(number, 0.25 * number, 8000, 20) for number in range(200)]


def simulate(num_gpus, **changes):
    """Return the share of hand-offs within a domain and the mean TTFT, after a warm-up."""
    config = CompareConfig(nvlink_gpus=num_gpus, rack_size=16)
    spec = replace(build_cluster(config, 8, 8, 0), **changes)
    domains = spec.assign_domains()
    simulation = router.Simulation(spec, build_routing(config, "auto-remote", 0))
    fabric = simulation.cluster._fabric
    are_near = []

    def hand_off(source, target, num_bytes, original=fabric.hand_off):
        are_near.append(domains[source] == domains[target])
        return original(source, target, num_bytes)

    fabric.hand_off = hand_off
    outcomes = simulation.run(REQUESTS)
    return fmean(are_near[100:]), fmean(each.ttft for each in outcomes[100:])


@pytest.mark.parametrize("num_gpus", [8, 32])
def test_placement_keeps_handoffs_within_a_domain(num_gpus, monkeypatch):
    share, ttft = simulate(num_gpus)
    describe = router._describe_instances
    monkeypatch.setattr(router, "_describe_instances", lambda spec, *rest: describe(replace(spec, domain_size=0), *rest))
    blind_share, blind_ttft = simulate(num_gpus)
    assert blind_share < 0.75 < 0.9 < share
    assert ttft < blind_ttft


def test_domain_that_is_slower_than_the_network_is_avoided():
    share, _ = simulate(32, nvlink_bandwidth=2e9)
    assert share < 0.2


def test_domains_count_without_handoff_reports(monkeypatch):
    monkeypatch.setattr(Flight, "transfer_done", lambda *_: None)
    share, _ = simulate(32)
    assert share > 0.75


def test_nvlink_says_nothing_about_nics_and_fetches():
    sender = Instance("p", Role.PREFILL, nvlink_domain="a")
    near = Instance("near", Role.DECODE, nvlink_domain="a")
    far = Instance("far", Role.DECODE, nvlink_domain="b")
    network = Network()
    over_nic = network.predict_seconds(sender, far, 1e9, 0, 0)
    for now in range(1, 5):
        transfer = network.open(sender, near, now, now)
        network.close(transfer)
        network.learn(transfer, 10**9, 0.001, now)
    network.health = LinkHealth(senders={"p": 0.5})
    assert network.predict_seconds(sender, near, 1e9, 5, 5) == pytest.approx(0.001)
    assert network.predict_typical_seconds(1e9) == pytest.approx(0.001)
    assert network.predict_seconds(sender, far, 1e9, 5, 5) == 2 * over_nic
    assert network.predict_seconds(sender, near, 1e9, 5, 5, is_fetch=True) == 2 * over_nic
