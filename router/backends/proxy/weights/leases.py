"""Lets one router at a time update a model's instances.

The lease is part of the order, so it also works between routers that share only the instances. Its holder renews it by editing
the order, and another router takes it once the order has stood still for too long.
"""

from __future__ import annotations

import asyncio
import zlib

from kvferry.clock import Clock
from kvferry.errors import CancelledByCallerError
from kvferry.router.backends.proxy.weights.orders import WeightOrders
from kvferry.router.backends.proxy.weights.plan import WeightOrder
from kvferry.router.shared.state import SharedState

_RENEW_SECONDS = 1.0
# Without a directory, a renewal takes one health check to reach an instance, and another to reach the next router.
_LEASE_SECONDS = 10.0
_POLL_SECONDS = 0.1
# Routers that take a lease at the same time add different numbers to the order's revision, so that one of them wins everywhere.
_MAX_TIE_BREAK = 1000


class Leases:
    def __init__(self, orders: WeightOrders, *, clock: Clock, shared: SharedState) -> None:
        self._orders = orders
        self._clock = clock
        self._shared = shared
        self._renewed_at: dict[str, float] = {}

    def is_own(self, order: WeightOrder) -> bool:
        return order.routers[:1] == (self._shared.router_id,)

    def is_free(self, order: WeightOrder) -> bool:
        return not order.routers or self._orders.count_unchanged_seconds(order.model) >= _LEASE_SECONDS

    def list_queue(self, previous: WeightOrder | None) -> tuple[str, ...]:
        """Return the ``routers`` of an order that replaces ``previous``, whose holder may be in the middle of an update."""
        own = (self._shared.router_id,)
        if previous is None or self.is_free(previous) or self.is_own(previous):
            return own
        return previous.routers[:1] + own

    async def acquire(self, order: WeightOrder) -> None:
        """Wait for the lease. Raises CancelledByCallerError if a newer order replaces this one."""
        own_id = self._shared.router_id
        while not self.is_own(current := self.require_current(order)):
            if self.is_free(current):
                tie_break = zlib.crc32(own_id.encode()) % _MAX_TIE_BREAK
                self._orders.edit(order.model, num_edits=1 + tie_break, routers=(own_id,))
            else:
                await asyncio.sleep(_POLL_SECONDS)

    def renew(self, order: WeightOrder) -> bool:
        """Keep the lease, and return False if it is lost. Raises CancelledByCallerError if a newer order replaces this one."""
        if not self.is_own(self.require_current(order)):
            return False
        now = self._clock.now()
        if now - self._renewed_at.setdefault(order.model, now) >= _RENEW_SECONDS:
            self._renewed_at[order.model] = now
            self._orders.edit(order.model)
        return True

    def release(self, model: str) -> None:
        """Pass the lease on if this router has it, also if it is that of a newer order by now."""
        self._renewed_at.pop(model, None)
        order = self._orders.get(model)
        if order and self.is_own(order):
            self._orders.edit(model, routers=order.routers[1:])

    def require_current(self, order: WeightOrder) -> WeightOrder:
        """Return an order with its latest edits. Raises CancelledByCallerError if a newer order has replaced it."""
        current = self._orders.get(order.model)
        if current is None or current.stamp != order.stamp:
            raise CancelledByCallerError("a later update has replaced this one")
        return current
