"""One request's passage through admission control."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Protocol

from kvferry.router.admission.gate import Gate
from kvferry.router.admission.queue import Entry
from kvferry.router.scheduling.demand import Demand

# Leaving the queue before the request's own timeout yields a 429, which clients retry, instead of a 504.
_MAX_WAIT_FRACTION = 0.95

OVERHEAD_BYTES = 48 << 10
"""The memory that an open request takes besides its body: its connection, headers, tasks and state."""


class Lookahead(Protocol):
    """Background work for a request that is waiting for admission."""

    def start(self) -> None:
        """Start the work, because the request's turn is near."""

    def finish(self) -> Demand | None:
        """Stop the work if it has started, and return the request's demand if that has changed."""


class Permit:
    """A request's right to run. It covers all attempts, so retries and failovers do not queue again.

    Attributes:
        priority: A lower value is more urgent.
        admitted_at: When it was admitted. That is minus infinity at first, and infinity while it waits.
        retry_after: Seconds for the Retry-After header, once the request has been rejected.
        excess: The request as admission saw it, if :meth:`check_room` has rejected it.
        lookahead: Work that the next :meth:`acquire` starts if the request has to wait.
        precheck: Runs before the request enters admission, and raises KvferryError if no instance would serve it.
    """

    def __init__(self, gate: Gate, now: Callable[[], float], arrived: float) -> None:
        self.tenant = ""
        self.priority = 0
        self.num_body_bytes = 0
        self.admitted_at = -math.inf
        self.retry_after: int | None = None
        self.excess: Entry | None = None
        self.lookahead: Lookahead | None = None
        self.precheck: Callable[[Demand], Awaitable[None]] | None = None
        self._gate = gate
        self._now = now
        self._arrived = arrived
        self._entry: Entry | None = None

    def check_room(self, model: str) -> None:
        """Raise OverloadedError if the queue has no memory for the request. This spares hashing and looking up its prompt."""
        if not self._gate.controller.waiting:
            return
        entry = self._create_entry(Demand(model))
        if rejection := self._gate.reject_if_excess(entry):
            self.excess = entry
            error, self.retry_after = rejection
            raise error

    async def acquire(self, demand: Demand, seconds_left: float, patience: float = math.inf) -> Demand:
        """Wait until the request may be placed, and return the demand to place. Raises OverloadedError if it is rejected.

        It waits for at most ``seconds_left``, and for at most ``patience`` seconds in which its instances do no work.
        """
        lookahead = self.lookahead
        self.lookahead = None
        if self._entry is not None:
            return demand
        deadline = self._now() + _MAX_WAIT_FRACTION * seconds_left
        if self.precheck:
            await self.precheck(demand)
        self._entry = self._create_entry(demand)
        self._entry.deadline = deadline
        self._entry.patience = patience
        self.admitted_at = math.inf
        try:
            rejection = await self._gate.enter(self._entry, lookahead.start if lookahead else None)
        finally:
            self.admitted_at = self._now()
            changed = lookahead.finish() if lookahead else None
        if rejection:
            error, self.retry_after = rejection
            raise error
        if changed:
            demand = replace(changed, too_short=demand.too_short, without_rank=demand.without_rank)
        return self._entry.complete(demand)

    def expire(self) -> bool:
        """Make :meth:`acquire` raise now, because the request's time is up. Return False if the request is not waiting."""
        return self._entry is not None and self._gate.expire(self._entry)

    def release(self) -> None:
        if self._entry:
            self._gate.leave(self._entry)

    def _create_entry(self, demand: Demand) -> Entry:
        return Entry(demand, self.tenant, self._arrived, priority=self.priority, num_bytes=OVERHEAD_BYTES + self.num_body_bytes)
