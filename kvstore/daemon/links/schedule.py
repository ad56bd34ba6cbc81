"""Merges all routers' requests for link probes (orders), so that more routers do not cause more probes. Pure (no I/O)."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from zlib import crc32

from kvferry.common.bounded import BoundedDict
from kvferry.common.protocol.links import MAX_ORDERS, ProbeOrder

_MAX_HISTORY = 1024
# Routers ask the sidecar to probe its links to peers, and those requests expire unless they are renewed. A probe that is still
# waiting for its turn at expiry stays queued for at most this much longer.
_GRACE_SECONDS = 60.0
# The average interval between probes that slow or failed transfers may trigger. A port that has failed or nearly stopped can be
# probed sooner.
_TRIGGER_SECONDS = 3.0
_MAX_BORROWED_SECONDS = 12.0
SEVERE_RATIO = 0.25
# A slow transfer normally triggers a probe of its port, but not within this time after the port's last probe. That avoids
# duplicates while a router is already having the port probed.
_FRESH_SECONDS = 1.0


class ProbeSchedule:
    """Schedules the link probes that routers have requested from the sidecar ``name``.

    Each pair of sidecars is probed at its own offset within the interval, which spreads the probes out.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        # A router must keep renewing its request to have links probed. This maps each such request to its expiry time.
        self._orders: dict[ProbeOrder, float] = {}
        self._probed_at = BoundedDict[tuple[str, str], float](_MAX_HISTORY)
        # The probes that slow transfers have triggered. Each maps to the port's observed rate divided by its usual rate, so that
        # the slowest port is probed first.
        self._triggers: dict[ProbeOrder, float] = {}
        self._next_trigger_at = -math.inf

    def __len__(self) -> int:
        return len(self._orders)

    def add(self, orders: Iterable[ProbeOrder], now: float) -> None:
        for order in orders:
            key = replace(order, lease_seconds=0.0)
            if key in self._orders or len(self._orders) < 2 * MAX_ORDERS:
                self._orders[key] = max(self._orders.get(key, now), now + order.lease_seconds)

    def list_peers(self) -> list[str]:
        return list(dict.fromkeys(order.peer for order in self._orders))

    def trigger(self, peer: str, rail: str, ratio: float) -> bool:
        """Request a network probe from the local port ``rail`` to ``peer``, because transfers have slowed down.

        ``ratio`` is their rate as a fraction of the usual one. Only peers that a router has asked to monitor are probed, and the
        result is False for any other.
        """
        control = next((order.control for order in reversed(self._orders) if order.peer == peer), None)
        if control is None:
            return False
        order = ProbeOrder(peer, control, rail=rail)
        self._triggers[order] = min(ratio, self._triggers.get(order, ratio))
        return True

    def take_next(self, now: float) -> ProbeOrder | None:
        """Return the next probe to run, or None.

        A probe of one suspect port precedes the periodic probes of all ports, unless one of those is overdue.
        """
        due = self.list_due(now)
        if not self._orders:
            self._triggers.clear()
        triggered = [order for order in self._triggers if now - self._get_probed_at(order) >= _FRESH_SECONDS]
        if worst := min(triggered, key=self._triggers.__getitem__, default=None):
            credit = _MAX_BORROWED_SECONDS if self._triggers[worst] < SEVERE_RATIO else 0.0
            if now + credit >= self._next_trigger_at and not any(order.rail for order in due):
                self._next_trigger_at = max(self._next_trigger_at, now) + _TRIGGER_SECONDS
                return worst
        return min(due, key=lambda order: self._can_wait(order, now), default=None)

    def _can_wait(self, order: ProbeOrder, now: float) -> bool:
        return not order.rail and now - self._get_probed_at(order) < 2 * (order.interval_seconds or _MAX_BORROWED_SECONDS)

    def list_due(self, now: float) -> list[ProbeOrder]:
        """Drop the routers' expired requests for probes, and return those that are due, least recently probed first."""
        due = [order for order, until in self._orders.items() if now - until < _GRACE_SECONDS and self._is_due(order, now)]
        self._orders = {order: until for order, until in self._orders.items() if until > now or order in due}
        return sorted(due, key=self._get_probed_at)

    def count_pending(self, now: float) -> int:
        return sum(not order.interval_seconds for order in self.list_due(now))

    def mark_done(self, order: ProbeOrder, now: float) -> None:
        for trigger in list(self._triggers):
            if trigger.peer == order.peer and order.rail in ("", trigger.rail):
                del self._triggers[trigger]
        self._probed_at[order.peer, order.rail] = now

    def _get_probed_at(self, order: ProbeOrder) -> float:
        return max(self._probed_at.get((order.peer, rail), -math.inf) for rail in ("", order.rail))

    def _is_due(self, order: ProbeOrder, now: float) -> bool:
        start = min(now, self._orders[order])
        if interval := order.interval_seconds:
            start -= (start + interval * crc32(f"{self._name} {order.peer}".encode()) / 2**32) % interval
        return self._get_probed_at(order) < start
