"""Merges the probe orders of all routers, so that more routers do not cause more probes. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from zlib import crc32

from kvferry.common.protocol.links import MAX_ORDERS, ProbeOrder

__all__ = ["ProbeSchedule"]

_MAX_HISTORY = 1024
# An order that could not be carried out for this long after its lease is dropped.
_GRACE_SECONDS = 60.0


class ProbeSchedule:
    """The standing orders of the sidecar ``name``. Each pair has its own phase, which spreads probes over the interval."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._orders: dict[ProbeOrder, float] = {}  # The values are the ends of the leases.
        self._probed_at: dict[tuple[str, str], float] = {}

    def __len__(self) -> int:
        return len(self._orders)

    def add(self, orders: Iterable[ProbeOrder], now: float) -> None:
        for order in orders:
            key = replace(order, lease_seconds=0.0)
            if key in self._orders or len(self._orders) < 2 * MAX_ORDERS:
                self._orders[key] = max(self._orders.get(key, now), now + order.lease_seconds)

    def list_due(self, now: float) -> list[ProbeOrder]:
        """Drop finished orders and return those that are due, least recently probed first."""
        due = [order for order, until in self._orders.items() if now - until < _GRACE_SECONDS and self._is_due(order, now)]
        self._orders = {order: until for order, until in self._orders.items() if until > now or order in due}
        return sorted(due, key=self._get_probed_at)

    def count_pending(self, now: float) -> int:
        return sum(not order.interval_seconds for order in self.list_due(now))

    def mark_done(self, order: ProbeOrder, now: float) -> None:
        self._probed_at.pop((order.peer, order.rail), None)
        self._probed_at[order.peer, order.rail] = now
        if len(self._probed_at) > _MAX_HISTORY:
            del self._probed_at[next(iter(self._probed_at))]

    def _get_probed_at(self, order: ProbeOrder) -> float:
        return max(self._probed_at.get((order.peer, rail), -math.inf) for rail in ("", order.rail))

    def _is_due(self, order: ProbeOrder, now: float) -> bool:
        start = min(now, self._orders[order])
        if interval := order.interval_seconds:
            start -= (start + interval * crc32(f"{self._name} {order.peer}".encode()) / 2**32) % interval
        return self._get_probed_at(order) < start
