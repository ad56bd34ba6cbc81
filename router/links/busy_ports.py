"""Predicts what a link should get from a busy RDMA port, from the KV transfers that share it. Pure.

A saturated port slows all its queue pairs alike. A link whose probe and transfers both get far less than the port's other
transfers is therefore held back by something else.
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low
from typing import NamedTuple

from kvferry.common.protocol.links import RailTraffic
from kvferry.router.links.polish import End

BUSY_FRACTION = 0.5
"""From this load on, the bandwidth that is left no longer predicts a probe's rate."""

# A port's capacity is an estimate. From this load on, a probe need not get more than the port's other queue pairs.
_MAYBE_BUSY_FRACTION = 0.35

LOSS_FRACTION = 0.001

FRESH_SECONDS = 3.0
# Queue pairs are not served exactly alike, and the load changes between the transfers and the probe.
_FAIRNESS = 0.6
# What a link should still get from a port that is busy only with retransmissions, or only in the other direction.
_MIN_SHARE = 0.4


class PortUse(NamedTuple):
    """What one direction of a port carries, in bytes per second.

    Attributes:
        delivered: The sum of all KV transfers.
        typical: The rate of a queue pair of the other links, or 0 if they are idle.
    """

    delivered: float = 0.0
    typical: float = 0.0


class Transfers(NamedTuple):
    """The KV traffic around a link. Each end is (forward, reverse).

    ``own_rate`` is that of the link's own transfers, and ``queue_pair_rate`` that of one of their queue pairs.
    """

    own_rate: float = 0.0
    sender: tuple[PortUse, PortUse] = PortUse(), PortUse()
    receiver: tuple[PortUse, PortUse] = PortUse(), PortUse()
    queue_pair_rate: float = 0.0


class EndLoad(NamedTuple):
    """A port's counted bytes per second in the link's direction and in the other one, and how much it can carry."""

    forward: float
    reverse: float
    capacity: float
    loss_fraction: float

    @property
    def is_busy(self) -> bool:
        return max(self.forward, self.reverse) >= BUSY_FRACTION * self.capacity


def predict_rate(load: EndLoad, uses: tuple[PortUse, PortUse], idle_rate: float, *, are_acks_delayed: bool) -> float:
    """Return the bytes per second that a queue pair should get from one port, or 0 if nothing predicts that."""
    forward, reverse = uses
    if not load.is_busy:
        remainder = idle_rate * (1 - max(load.forward, load.reverse) / load.capacity)
        may_be_full = load.forward >= _MAYBE_BUSY_FRACTION * load.capacity
        return min(remainder, forward.typical) if may_be_full and forward.typical else remainder
    is_useful = max(forward.delivered, reverse.delivered) >= BUSY_FRACTION * load.capacity / 2
    if load.loss_fraction >= LOSS_FRACTION and not is_useful:  # Go-back-N fills a lossy port with copies.
        return _MIN_SHARE * idle_rate
    if load.forward >= BUSY_FRACTION * load.capacity:
        return _FAIRNESS * min(forward.typical, idle_rate)
    return min(_MIN_SHARE * idle_rate, _FAIRNESS * reverse.typical) if are_acks_delayed else _MIN_SHARE * idle_rate


_Routes = dict[End, tuple[float, RailTraffic]]


class RecentTraffic:
    """The sidecars' latest reports of their rails' traffic, indexed by both ends."""

    def __init__(self) -> None:
        self._sent: dict[End, _Routes] = {}
        self._received: dict[End, _Routes] = {}

    def add(self, sidecar: str, traffic: Iterable[RailTraffic], now: float) -> None:
        for route in traffic:
            sender = End(sidecar, "rdma", route.rail)
            receiver = End(route.peer, "rdma", route.peer_rail)
            self._sent.setdefault(sender, {})[receiver] = now, route
            self._received.setdefault(receiver, {})[sender] = now, route

    def expire(self, now: float) -> None:
        for table in (self._sent, self._received):
            for end, routes in list(table.items()):
                table[end] = {other: entry for other, entry in routes.items() if now - entry[0] <= FRESH_SECONDS}
                if not table[end]:
                    del table[end]

    def describe(self, sender: End, receiver: End, at: float) -> Transfers:
        """Return the traffic around a link at about the time ``at``."""

        def select(table: dict[End, _Routes], end: End) -> dict[End, RailTraffic]:
            return {other: route for other, (when, route) in table.get(end, {}).items() if abs(when - at) <= FRESH_SECONDS}

        own = select(self._sent, sender).get(receiver)

        def summarize(table: dict[End, _Routes], end: End) -> PortUse:
            routes = select(table, end).values()
            rates = [route.active_bytes_per_second for route in routes if route is not own]
            return PortUse(sum(route.bytes_per_second for route in routes), median_low(rates or [0.0]))

        return Transfers(
            max(own.bytes_per_second, own.active_bytes_per_second) if own else 0.0,
            (summarize(self._sent, sender), summarize(self._received, sender)),
            (summarize(self._received, receiver), summarize(self._sent, receiver)),
            own.active_bytes_per_second if own else 0.0,
        )
