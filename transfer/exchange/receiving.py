"""The decode sidecar's half of a hand-off. :meth:`Receiving._receive` has its steps, and ``fills`` decides the outcome."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Protocol

from kvferry.errors import CancelledByCallerError, DeadlineExceededError, KvferryError, OverloadedError, ProtocolError
from kvferry.handoff import Ticket
from kvferry.transfer.exchange.fills import Answered, Event, FillProgress, FillState, GrantEnded
from kvferry.transfer.exchange.loans import Loans
from kvferry.transfer.exchange.messages import Answer, Arrived, Decline, Fill, Reply, Request, ToRank
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.serial import Run
from kvferry.transfer.exchange.unfinished import Unfinished
from kvferry.types import DevicePath

_MAX_FILLS = 4096


class ReceivePlane(Protocol):
    """The I/O that receiving KV needs. No method blocks, and callbacks may run on any thread."""

    def open_grant(
        self, order: Fill, on_end: Callable[[KvferryError | None], None], on_progress: Callable[[int], None] | None
    ) -> tuple[Ticket, Callable[[], object]]:
        """Let peers write a fill's blocks. Return their ticket and the function that revokes it, or raise KvferryError.

        Args:
            on_end: Called once, when no write can reach the blocks any more.
            on_progress: May be called with the token index up to which all KV has arrived.
        """

    def call(self, address: str, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        """Send a request to the sidecar at HOST:PORT, and return the function that cancels it. Event loop only."""


class Receiving:
    """Runs one decode rank's fills, and passes the messages for that rank to ``post``. Call every method through ``run``."""

    def __init__(self, plane: ReceivePlane, loans: Loans, run: Run, post: Callable[[ToRank], None]) -> None:
        self._plane = plane
        self._loans = loans
        self._run = run
        self._post = post
        self._fills: dict[int, tuple[FillProgress, Iterator[bool]]] = {}
        self._unfinished = Unfinished[tuple[str, Request]]()

    @property
    def is_empty(self) -> bool:
        return not self._fills

    def start(self, order: Fill, now: float) -> None:
        """Begin a fill. Raises ProtocolError if it is invalid."""
        if order.id in self._fills:
            raise ProtocolError("the rank sent an invalid fill", where=WHERE)
        fill = FillProgress(order, now)
        if len(self._fills) >= _MAX_FILLS:
            error = OverloadedError(f"{_MAX_FILLS} receives are in flight", where=WHERE, hint="Retry later.")
            self._post(Answer(order.id, error=error))
            return
        steps = self._receive(fill)
        if next(steps, False):
            self._fills[order.id] = fill, steps

    def _receive(self, fill: FillProgress) -> Iterator[bool]:
        """Take a fill from its grant to its response. Each ``yield`` waits until ``fill`` has handled another event."""
        order = fill.order
        try:
            ticket, revoke = self._open_grant(order)
        except KvferryError as error:
            # No request has been sent, so the prefill ranks still have the KV for another path.
            self._forget(order)
            self._post(Answer(order.id, error=error, may_retry=order.path is not DevicePath.STAGED))
            return

        cancellers = []
        for source, (address, request) in enumerate(order.sources):
            self._unfinished.note(request, (address, request), address)
            reply = partial(self._run, self._take_answer, order.id, source)
            cancellers.append(self._plane.call(address, request, ticket, reply))

        while fill.state is not FillState.GONE and fill.error is None:
            yield True

        if fill.error is not None:
            self._forget(order)
            for source in fill.pending:
                cancellers[source]()
            if fill.state is FillState.REVOKING:
                revoke()
            while fill.state is FillState.REVOKING:
                yield True

        self._post(fill.build_answer())

    def cancel(self, number: int) -> None:
        self._step(number, CancelledByCallerError("the load was aborted", where=WHERE))

    def expire(self, now: float) -> None:
        overdue = [number for number, (fill, _) in self._fills.items() if fill.deadline <= now]
        for number in overdue:
            self._step(number, DeadlineExceededError("the hand-off timed out", where=WHERE, why="a source did not answer"))

    def close(self, error: KvferryError) -> None:
        """Fail all fills, because the rank has detached."""
        for number in list(self._fills):
            self._step(number, error)

    def decline_unfinished(self) -> None:
        """Let the prefill ranks free the KV that they keep for this rank, which has exited.

        A long prompt's KV is fetched with several requests in turn. Between two of them nothing is in flight, so the prefill
        ranks would not otherwise notice the exit.
        """
        for address, request in self._unfinished.list_values():
            self._plane.call(address, request.derive(Decline), None, lambda _: None)

    def _open_grant(self, order: Fill) -> tuple[Ticket | None, Callable[[], object]]:
        on_end = partial(self._run, self._end_grant, order.id)
        if order.receive is not None and order.path is not DevicePath.NIXL:
            on_progress = partial(self._run, self._take_progress, order.id) if order.reports_progress else None
            return self._plane.open_grant(order, on_end, on_progress)
        on_end(None)  # No peer writes the blocks: the rank wants no KV, or reads it itself.
        ticket = None if order.receive is None else self._loans.describe_blocks(order.receive, order.view)
        return ticket, lambda: None

    def _forget(self, order: Fill) -> None:
        for address, request in order.sources:
            self._unfinished.forget(request, address)

    def _take_answer(self, number: int, source: int, answer: Answer) -> None:
        self._step(number, Answered(source, answer))

    def _take_progress(self, number: int, end_token: int) -> None:
        self._step(number, Arrived(number, end_token))

    def _end_grant(self, number: int, error: KvferryError | None) -> None:
        self._step(number, GrantEnded(error))

    def _step(self, number: int, event: Event) -> None:
        """Apply an event to a fill, unless that has ended, and continue its steps."""
        if (running := self._fills.get(number)) is None:
            return
        fill, steps = running
        if (update := fill.handle(event)) is not None:
            self._post(update)
        if not next(steps, False):
            del self._fills[number]
