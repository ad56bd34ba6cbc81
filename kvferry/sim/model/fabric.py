"""A flow-level network: full-duplex NICs, NVLink ports and rack uplinks under a non-blocking spine, with max-min fairness."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from simpy import Environment, Event

from kvferry.sim.model.alarm import Alarm
from kvferry.sim.model.spec import ClusterSpec

_Route = tuple[int, ...]

_RESOLUTION_SECONDS = 1e-6  # Flows this close to their end are complete, so that rounding cannot stall the clock.


def share_links(capacities: Sequence[float], num_flows: Mapping[_Route, int]) -> dict[_Route, float]:
    """Return the max-min fair rate of one flow on each route. A route lists indices into ``capacities``."""
    spare = list(capacities)
    users = dict[int, int]()
    rates = dict[_Route, float]()
    routes: dict[int, list[_Route]] = {}
    for route, count in num_flows.items():
        for link in route:
            users[link] = users.get(link, 0) + count
            routes.setdefault(link, []).append(route)
    shares = {link: spare[link] / count for link, count in users.items()}
    while shares:
        bottleneck = min(shares, key=shares.__getitem__)
        rate = shares[bottleneck]
        for route in routes[bottleneck]:
            if route in rates:
                continue
            rates[route] = rate
            count = num_flows[route]
            for link in route:
                users[link] -= count
                if users[link]:
                    spare[link] -= count * rate
                    shares[link] = spare[link] / users[link]
                else:
                    del shares[link]
    return rates


@dataclass(slots=True)
class _Flow:
    route: _Route
    remaining_bytes: float
    deadline: float
    ended: Event
    rate: float = 0.0


class Fabric:
    """The links of a cluster. Rates change only when a flow starts or ends."""

    def __init__(self, env: Environment, spec: ClusterSpec) -> None:
        self._env = env
        self._racks = spec.assign_racks()
        slow = dict(spec.slow_nics)
        ports = {name: spec.nic_bandwidth * slow.get(name, 1.0) for name in self._racks}
        ports |= dict.fromkeys(self._racks.values(), spec.nic_bandwidth * spec.rack_size / spec.oversubscription)
        self._domains = spec.assign_domains()
        ports |= {f"{name}/nvlink": spec.nvlink_bandwidth for name, domain in self._domains.items() if domain}
        self._egress = {name: 2 * index for index, name in enumerate(ports)}  # The next link is the port's ingress.
        self._capacities = [capacity for capacity in ports.values() for _ in range(2)]
        self._is_blocking = spec.oversubscription > 1
        self._flows: list[_Flow] = []
        self._updated_at = 0.0
        self._alarm = Alarm(env, self._update)

    def transfer(self, source: str, target: str, nbytes: float, timeout: float = math.inf) -> Event:
        """Start a flow between two instances. The event's value is the number of bytes that the timeout left unsent."""
        route: _Route = (self._egress[source], self._egress[target] + 1)
        if self._is_blocking and self._racks[source] != self._racks[target]:
            route += (self._egress[self._racks[source]], self._egress[self._racks[target]] + 1)
        return self._start(route, nbytes, timeout)

    def hand_off(self, source: str, target: str, nbytes: float, timeout: float = math.inf) -> Event:
        """Start a flow between the GPUs of two instances, which takes NVLink if they share a domain."""
        if not self._domains[source] or self._domains[source] != self._domains[target]:
            return self.transfer(source, target, nbytes, timeout)
        route = (self._egress[f"{source}/nvlink"], self._egress[f"{target}/nvlink"] + 1)
        return self._start(route, nbytes, timeout)

    def _start(self, route: _Route, nbytes: float, timeout: float) -> Event:
        flow = _Flow(route, nbytes, self._env.now + timeout, self._env.event())
        self._flows.append(flow)
        self._update()
        return flow.ended

    def _update(self) -> None:
        now = self._env.now
        active = []
        for flow in self._flows:
            flow.remaining_bytes -= flow.rate * (now - self._updated_at)
            if flow.remaining_bytes <= flow.rate * _RESOLUTION_SECONDS:
                flow.ended.succeed(0.0)
            elif flow.deadline <= now + _RESOLUTION_SECONDS:
                flow.ended.succeed(flow.remaining_bytes)
            else:
                active.append(flow)
        self._flows = active
        self._updated_at = now
        if active:
            rates = share_links(self._capacities, Counter([flow.route for flow in active]))
            delay = math.inf
            for flow in active:
                flow.rate = rates[flow.route]
                delay = min(delay, flow.remaining_bytes / flow.rate, flow.deadline - now)
            self._alarm.set(delay)
