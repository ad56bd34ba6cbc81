"""The conditions under which policies are compared. They depend on the workload and the hardware, but not on any policy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from kvferry.sim.config import Scenario
from kvferry.sim.model.spec import ClusterSpec, RackLayout, Request
from kvferry.sim.workload import find_prefill_capacity, set_rate

# Relative to the capacity of the prefill pool.
_LOAD = 0.8
_OVERLOAD = 1.1

DESCRIPTIONS = {
    Scenario.GOOD: "non-blocking fabric",
    Scenario.RACKS: "3:1 uplinks, both roles in each rack",
    Scenario.SPLIT_RACKS: "3:1 uplinks, each role in its own racks",
    Scenario.SLOW_NIC: "one prefill NIC at a quarter of its speed",
    Scenario.OVERLOAD: f"{_OVERLOAD:.0%} of the prefill instances' capacity",
    Scenario.GROWTH: "the instances and the load double after a third of the requests",
}


def apply_scenario(scenario: Scenario, spec: ClusterSpec, requests: Sequence[Request]) -> tuple[ClusterSpec, list[Request]]:
    """Return the cluster with the scenario's fabric, and the requests at the scenario's rate."""
    fabrics = {
        Scenario.RACKS: replace(spec, oversubscription=3.0),
        Scenario.SPLIT_RACKS: replace(spec, oversubscription=3.0, rack_layout=RackLayout.SPLIT),
        Scenario.SLOW_NIC: replace(spec, slow_nics=((spec.prefills[0], 0.25),)),
    }
    load = _OVERLOAD if scenario is Scenario.OVERLOAD else _LOAD
    paced = set_rate(requests, load * find_prefill_capacity(requests, spec))
    if scenario is Scenario.GROWTH:
        return _start_with_half(spec, paced)
    return fabrics.get(scenario, spec), paced


def _start_with_half(spec: ClusterSpec, requests: Sequence[Request]) -> tuple[ClusterSpec, list[Request]]:
    """Serve the first third of the requests at half the rate, with half of each pool rounded up."""
    late = spec.prefills[math.ceil(spec.num_prefills / 2) :] + spec.decodes[math.ceil(spec.num_decodes / 2) :]
    delay = requests[len(requests) // 3].seconds
    slowed = [replace(each, seconds=each.seconds + min(each.seconds, delay)) for each in requests]
    return replace(spec, late_instances=tuple(late), grows_at=2 * delay), slowed
