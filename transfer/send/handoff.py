"""The caller's handle for one outgoing KV transfer. It delegates all work to the connection to the peer (``Link``)."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Protocol

from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport, PagesReady, Ticket
from kvferry.keys import Namespace
from kvferry.transfer.integrity.checksummer import ChecksumCallback, RunningChecksums
from kvferry.transfer.plan import Plans
from kvferry.transfer.send.session import Session
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Path

StartChecksums = Callable[[ChecksumCallback], None]
"""A function that starts computing the KV checksums that the receiver has requested, and passes them to a callback."""


OnEnd = Callable[[HandoffReport, KvferryError | None], None]
"""Called outside the link's lock, on any thread, when a hand-off has ended and its source blocks may be reused.

It must not block, because the thread may also serve other links.
"""


class HandoffLink(Protocol):
    """The operations that a :class:`Handoff` delegates to its link. The methods of that class document them."""

    path: Path

    def ready(self, handoff: Handoff, span: PagesReady) -> bool: ...

    def send_all(self, handoff: Handoff) -> None: ...

    def wait_for_room(self, handoff: Handoff, seconds: float) -> bool: ...

    def finish(self, handoff: Handoff) -> None: ...

    def fail(self, handoff: Handoff, error: KvferryError) -> None: ...

    def report(self, handoff: Handoff) -> HandoffReport: ...


class _UncancellableFuture(Future[HandoffReport]):
    def cancel(self) -> bool:
        """Ignore cancellation, so that one cancelled waiter does not affect the others."""
        return False


_UNUSED_FUTURE = _UncancellableFuture()


class Handoff:
    """Thread-safe handle for sending one request's KV pages to blocks that the receiver has reserved for them.

    ``Engine.open`` creates it. If the callback ``on_end`` is given, it receives the outcome. That is cheaper than :attr:`future`,
    which then never completes.
    """

    failing = False
    is_whole = False
    has_claimed_checksums = False
    # The batch ID of this hand-off's oversized write in flight, or 0 if there is none. A hand-off may exceed the usual write
    # size, one write at a time, if no other traffic competes for the link.
    oversized = 0
    running_checksums: RunningChecksums | None = None

    def __init__(
        self,
        link: HandoffLink,
        session: Session,
        ticket: Ticket,
        plans: Plans,
        opened_at: float,
        deadline: float,
        traffic: TrafficClass,
        namespace: Namespace,
        summing: StartChecksums | None,
        on_end: OnEnd | None = None,
    ) -> None:
        self._link = link
        self._on_end = on_end
        self._future = _UNUSED_FUTURE if on_end else _UncancellableFuture()
        self.session = session
        self.ticket = ticket
        self.plans = plans
        self.opened_at = opened_at
        self.deadline = deadline
        self.summing = summing
        self.traffic = traffic
        self.namespace = namespace

    @property
    def path(self) -> Path:
        return self._link.path

    @property
    def future(self) -> Future[HandoffReport]:
        """The hand-off's result, as :meth:`finish` returns it. Use it to detect a failure while still submitting pages."""
        return self._future

    def ready(self, span: PagesReady) -> bool:
        """Send or queue the KV pages of ``span``, a range of layers and tokens that the engine has finished writing.

        Returns:
            False if the queue is full and nothing was accepted. Call :meth:`wait_for_room` and retry.

        Raises:
            ProtocolError: The span is outside the range that the receiver allowed, is a duplicate, or follows :meth:`finish`.
            KvferryError: The hand-off has already failed with this error.
        """
        return self._link.ready(self, span)

    def send_all(self) -> None:
        """Send all of the hand-off's pages at once, and mark it as finished.

        Do not call this if some pages have already been submitted with :meth:`ready`.
        """
        self._link.send_all(self)

    def wait_for_room(self, seconds: float) -> bool:
        """Block until :meth:`ready` can accept more pages or the hand-off fails. Return False after ``seconds``."""
        return self._link.wait_for_room(self, seconds)

    def finish(self) -> Future[HandoffReport]:
        """Declare that all pages have been passed to :meth:`ready`, and return a future for the hand-off's report or error.

        The source blocks may be reused once the future is done, whether it succeeded or failed.
        """
        self._link.finish(self)
        return self._future

    def abort(self, error: KvferryError) -> Future[HandoffReport]:
        """Abort the hand-off, notify the peer and return the hand-off's future.

        Unless the hand-off has already ended, the future fails promptly with ``error``, even if the peer is stalled. The source
        blocks may be reused once it is done.
        """
        self._link.fail(self, error)
        return self._future

    def report(self) -> HandoffReport:
        """Return the transfer statistics so far."""
        return self._link.report(self)

    def resolve(self) -> None:
        """Deliver an ended hand-off's outcome. This runs callbacks, so the caller must not hold the link's lock."""
        if self._on_end is not None:
            on_end = self._on_end
            self._on_end = None  # Drop the callback, which usually refers back to this hand-off, to break the reference cycle.
            on_end(self.session.report(), self.session.error)
        elif self.session.error is not None:
            self._future.set_exception(self.session.error)
        else:
            self._future.set_result(self.session.report())
