"""Lets waiting requests run, one at a time, as the controller finds room. The router and the simulator supply the timers."""

from __future__ import annotations

from collections.abc import Callable

from kvferry.router.admission.controller import Controller, Rejection
from kvferry.router.admission.queue import Entry

# Backlogs shrink with time and instances join without an event, so a non-empty queue is also polled.
_POLL_SECONDS = 0.02
# While the queue stands still, the interval grows to this fraction of that time.
_POLL_FRACTION = 0.02
_MAX_POLL_SECONDS = 0.25


class Waiters:
    """The requests that wait for a decision.

    Args:
        set_timer: Arranges for :meth:`poll` to be called after some seconds, in place of any call that it has arranged before.
    """

    def __init__(self, controller: Controller, now: Callable[[], float], set_timer: Callable[[float], None]) -> None:
        self._controller = controller
        self._now = now
        self._set_timer = set_timer
        self._on_decided: dict[Entry, Callable[[Rejection | None], object]] = {}
        self._on_upcoming: dict[Entry, Callable[[], None]] = {}
        self._is_poll_due = False
        self._changed_at = now()
        self._unplaced: Entry | None = None  # It has been admitted, but does not count on any instance yet.

    def __len__(self) -> int:
        return len(self._on_decided)

    def submit(self, entry: Entry) -> Rejection | None:
        """Return the rejection of a new request, if any, and notify the requests that it displaces."""
        now = self._now()
        own = None
        rejection = self._controller.submit(entry, now) or self._controller.shed(now)
        while rejection:
            if rejection.entry is entry:
                own = rejection
            else:
                self._on_decided.pop(rejection.entry)(rejection)
            rejection = self._controller.shed(now)
        return own

    def add(
        self, entry: Entry, on_decided: Callable[[Rejection | None], object], on_upcoming: Callable[[], None] | None = None
    ) -> None:
        """Follow a request that must wait. Call :meth:`end_wait` and :meth:`wake` when it resumes, and place it at once."""
        self._on_decided[entry] = on_decided
        if on_upcoming:
            self._on_upcoming[entry] = on_upcoming
        self.wake()

    def end_wait(self, entry: Entry) -> None:
        """Forget the ``on_upcoming`` of a request that no longer waits, and allow the next admission."""
        self._on_upcoming.pop(entry, None)
        if entry is self._unplaced:
            self._unplaced = None

    def expire(self, entry: Entry) -> bool:
        """Reject a request for having waited too long. Return False if it is not waiting."""
        if entry not in self._controller.waiting:
            return False
        rejection = self._controller.expire(entry, self._now())
        self._on_decided.pop(entry)(rejection)
        return True

    def leave(self, entry: Entry) -> None:
        self._on_decided.pop(entry, None)
        self.end_wait(entry)
        self._controller.release(entry, self._now())
        self.wake()

    def wake(self) -> None:
        """Check the queue now, because an instance may have room."""
        if self._is_poll_due:  # If each arrival replaced that poll, a flood would keep it from running.
            return
        self._changed_at = self._now()
        if self._controller.waiting:
            self._is_poll_due = True
            self._set_timer(0.0)

    def poll(self) -> None:
        self._is_poll_due = False
        if not self._controller.waiting:
            return
        seconds = _POLL_FRACTION * (self._now() - self._changed_at)
        self._set_timer(max(_POLL_SECONDS, min(seconds, _MAX_POLL_SECONDS)))
        if self._unplaced is not None:  # Its slot would be given away twice.
            return
        if entry := self._controller.admit_next(self._now(), on_deferred=self.wake):
            self._unplaced = entry
            self._on_decided.pop(entry)(None)
        elif self._on_upcoming and not self._is_poll_due:  # Otherwise the next requests may yet be deferred.
            for each in self._controller.list_upcoming():
                if notify := self._on_upcoming.pop(each, None):
                    notify()
