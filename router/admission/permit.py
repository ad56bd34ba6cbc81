"""One request's passage through admission control."""

from __future__ import annotations

from collections.abc import Callable

from kvferry.errors import Reason
from kvferry.router import steps
from kvferry.router.admission.gate import Entry, Gate
from kvferry.router.scheduling.demand import Demand

__all__ = ["Permit"]

# Leaving the queue before the request's own timeout yields a 429, which clients retry, instead of a 504.
_MAX_WAIT_FRACTION = 0.95


class Permit:
    """A request's right to run. It covers all attempts, so retries and failovers do not queue again.

    Attributes:
        retry_after: Seconds for the Retry-After header, once the request has been rejected.
    """

    def __init__(self, gate: Gate, now: Callable[[], float], arrived: float) -> None:
        self.tenant = ""
        self.retry_after: int | None = None
        self._gate, self._now, self._arrived = gate, now, arrived
        self._entry: Entry | None = None

    async def acquire(self, demand: Demand, seconds_left: float) -> None:
        """Wait until the request may be placed. Raises OverloadedError if it is rejected."""
        if self._entry is None:
            self._entry = Entry(demand, self.tenant, self._arrived, self._now() + _MAX_WAIT_FRACTION * seconds_left)
            if rejection := await self._gate.enter(self._entry):
                error, self.retry_after = rejection
                raise error

    def note_event(self, event: steps.Event) -> None:
        """Track whether the request is waiting for a sidecar's KV blocks. Engines that allocate their own do so in order."""
        if self._entry and isinstance(event, steps.Failed) and event.error.reason is Reason.OUT_OF_BLOCKS:
            self._gate.controller.note_pool_full(self._entry, self._now())
        elif self._entry and isinstance(event, steps.FirstToken):
            self._gate.controller.note_allocated(self._entry)

    def release(self) -> None:
        if self._entry:
            self._gate.leave(self._entry)
