"""The decode sidecar's state machine for receiving KV. Pure (no I/O).

A *fill* is one receive operation. It consists of a *grant*, which permits prefill ranks to write the destination blocks, and of
the requests that ask those ranks for the KV.

A fill succeeds when all pages have arrived and every prefill rank has confirmed that the pages it read were valid. A failure is
reported only once no peer can write the blocks. If a GPU-to-GPU transfer fails, the fill waits for all responses, because
cancelling a request would make its prefill rank free the KV that a retry needs.
"""

from __future__ import annotations

import dataclasses
from enum import IntEnum, auto
from typing import TypeAlias

from msgspec import Struct, field
from msgspec.structs import replace

from kvferry.control import Receive
from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    LayoutMismatchError,
    OverloadedError,
    ProtocolError,
)
from kvferry.handoff import HandoffReport, Ticket
from kvferry.transfer.exchange.messages import Answer, Arrived, Cancel, Decline, Fill, Request, Send
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.sends import Tick
from kvferry.transfer.exchange.unfinished import Unfinished
from kvferry.transfer.invariants import hold_true
from kvferry.types import DevicePath

_MAX_FILLS = 4096
# The prefill sidecar can explain a timeout better than the decode sidecar, so it gets this much longer to answer.
_GRACE_SECONDS = 2.0


class FillState(IntEnum):
    """The state of one operation that receives KV (a fill) on the decode sidecar."""

    OPENING = auto()
    RECEIVING = auto()
    CONFIRMING = auto()
    """Write access to the destination blocks has ended. The decode sidecar still awaits the prefill sidecars' responses."""
    REVOKING = auto()
    """The receive operation has failed. That is not reported yet, because a peer may still write its destination blocks."""
    GONE = auto()


class FillEvent(IntEnum):
    OPENED = auto()
    CLOSED = auto()
    """The senders' permission to write the destination blocks has ended, in success or failure, and no write can still arrive."""
    FAILED = auto()
    CONFIRMED = auto()


_F = FillState
TRANSITIONS: dict[tuple[FillState, FillEvent], FillState] = {
    (_F.OPENING, FillEvent.OPENED): _F.RECEIVING,
    (_F.OPENING, FillEvent.CLOSED): _F.CONFIRMING,
    (_F.OPENING, FillEvent.FAILED): _F.REVOKING,
    (_F.RECEIVING, FillEvent.CLOSED): _F.CONFIRMING,
    (_F.RECEIVING, FillEvent.FAILED): _F.REVOKING,
    (_F.CONFIRMING, FillEvent.CONFIRMED): _F.GONE,
    (_F.CONFIRMING, FillEvent.FAILED): _F.GONE,
    (_F.REVOKING, FillEvent.OPENED): _F.REVOKING,
    (_F.REVOKING, FillEvent.FAILED): _F.REVOKING,
    (_F.REVOKING, FillEvent.CLOSED): _F.GONE,
}


class GrantOpened(Struct, frozen=True):
    fill: int
    ticket: Ticket


class GrantEnded(Struct, frozen=True):
    fill: int
    error: KvferryError | None


class Answered(Struct, frozen=True):
    fill: int
    source: int
    answer: Answer


class OpenGrant(Struct, frozen=True):
    fill: int
    wanted: Receive
    path: DevicePath = DevicePath.STAGED
    reports_progress: bool = False
    view: int = 0


class RevokeGrant(Struct, frozen=True):
    fill: int


class StartCall(Struct, frozen=True):
    fill: int
    source: int
    address: str
    request: Request
    ticket: Ticket | None


class CancelCall(Struct, frozen=True):
    fill: int
    source: int


Command: TypeAlias = OpenGrant | RevokeGrant | StartCall | CancelCall | Arrived | Answer


class _Fill(Struct, eq=False):
    order: Fill
    sends: list[Send]  # The requests for KV, which only a fill with a grant has.
    deadline: float
    state: FillState = FillState.OPENING
    # Maps each prefill rank that has not sent its final response to the number of blocks that it can supply so far in each KV
    # cache group.
    pending: dict[int, tuple[int, ...]] = field(default_factory=dict)
    answers: dict[int, Answer] = field(default_factory=dict)
    promised: tuple[int, ...] = ()
    reported_token: int = 0  # The rank has been told that the KV up to this token has arrived.
    error: KvferryError | None = None
    # The error of a failed GPU-to-GPU transfer. It is reported only after the other prefill ranks have answered, because
    # cancelling their requests would make them free the KV that a retry needs.
    setback: KvferryError | None = None
    may_retry: bool = False
    blames_path: bool = False
    # Whether the decode rank may shorten its later requests for KV, by listing only the blocks to be written instead of all
    # blocks from the start of the prompt. Every prefill rank must permit this in its response.
    allows_offset: bool = True


class FillTable:
    """Tracks one decode rank's receive operations: the blocks that peers may write, and the outstanding requests for KV."""

    def __init__(self) -> None:
        self._fills: dict[int, _Fill] = {}
        self._unfinished = Unfinished[tuple[str, Request]]()
        self._commands: list[Command] = []

    @property
    def is_empty(self) -> bool:
        return not self._fills

    def handle(self, event: object, now: float) -> list[Command]:
        """Apply a decode rank's message, a peer's response or an I/O event, and return the commands to execute.

        Raises ProtocolError if the rank has broken the protocol.
        """
        self._commands = []
        if type(event) is Fill:
            self._start(event, now)
        elif type(event) is GrantOpened:
            self._open(self._fills[event.fill], event.ticket)
        elif type(event) is GrantEnded:
            self._end_grant(self._fills[event.fill], event.error)
        elif type(event) is Answered:
            # Ignore a prefill rank's response, or a cancellation, if the KV transfer that it refers to has already ended.
            if (fill := self._fills.get(event.fill)) and event.source in fill.pending:
                self._take_answer(fill, event.source, event.answer)
        elif type(event) is Arrived:
            if (fill := self._fills.get(event.id)) and fill.state is FillState.RECEIVING:
                self._report_progress(fill, event)
        elif type(event) is Cancel and (fill := self._fills.get(event.id)):
            self._fail(fill, CancelledByCallerError("the load was aborted", where=WHERE))
        elif type(event) is Tick:
            for fill in [fill for fill in self._fills.values() if fill.deadline <= now]:
                self._fail(fill, DeadlineExceededError("the hand-off timed out", where=WHERE, why="a source did not answer"))
        return self._commands

    def close(self, error: KvferryError) -> list[Command]:
        """Fail all of the decode rank's pending receives, because the rank has detached."""
        self._commands = []
        for fill in list(self._fills.values()):
            self._fail(fill, error)
        return self._commands

    def list_declines(self) -> list[tuple[str, Request]]:
        """Return the messages to send if this decode rank exits, so that prefill ranks free the KV that they keep for it.

        A long prompt's KV is fetched with several requests in turn. Between two of them nothing is in flight, so the prefill
        ranks would not otherwise notice the exit.
        """
        return [(address, request.derive(Decline)) for address, request in self._unfinished.list_values()]

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        for fill in self._fills.values():
            hold_true((fill.error is not None) == (fill.state is FillState.REVOKING), "a failed fill only waits for its grant")
            hold_true(not (fill.error and fill.pending), "a failed fill has no calls")
            hold_true(bool(fill.pending) or fill.state is not FillState.CONFIRMING, "a confirmed fill is answered")
        hold_true(len(self._fills) <= _MAX_FILLS, "fills are bounded")

    def _start(self, order: Fill, now: float) -> None:
        if order.id in self._fills or not order.sources:
            raise ProtocolError("the rank sent an invalid fill", where=WHERE)
        if len(self._fills) >= _MAX_FILLS:
            error = OverloadedError(f"{_MAX_FILLS} receives are in flight", where=WHERE, hint="Retry later.")
            self._commands.append(Answer(order.id, error=error))
            return
        sends = [request for _, request in order.sources if type(request) is Send]
        if len(sends) != (0 if order.receive is None else len(order.sources)):
            raise ProtocolError("the rank sent a fill whose requests do not fit its grant", where=WHERE)
        fill = self._fills[order.id] = _Fill(order, sends, now + order.sources[0][1].seconds + _GRACE_SECONDS)
        for address, request in order.sources:
            self._unfinished.note(request, (address, request), address)
        if order.receive is not None:
            self._commands.append(OpenGrant(order.id, order.receive, order.path, order.reports_progress, sends[0].view))
        else:
            self._move(fill, FillEvent.CLOSED)
            self._call(fill, None)

    def _open(self, fill: _Fill, ticket: Ticket) -> None:
        self._move(fill, FillEvent.OPENED)
        if fill.state is FillState.RECEIVING:
            self._call(fill, ticket)

    def _call(self, fill: _Fill, ticket: Ticket | None) -> None:
        for source, (address, request) in enumerate(fill.order.sources):
            # A redundant request asks its prefill rank for no KV, because other ranks supply it. It is still sent, so that the
            # rank can free its blocks, but the transfer does not wait for the response.
            if not (type(request) is Send and request.is_redundant):
                fill.pending[source] = ()
            self._commands.append(StartCall(fill.order.id, source, address, request, ticket))

    def _report_progress(self, fill: _Fill, arrived: Arrived) -> None:
        """Tell the decode rank how much KV has arrived in host memory, so that it can start copying that KV to its GPU.

        Reporting every small write would wake the rank too often. A report therefore needs at least half a segment of new KV,
        where a segment is the number of blocks that the sender stages at a time.
        """
        order = fill.order
        first = max(fill.reported_token, order.receive.cached_tokens if order.receive else 0)
        if 2 * (arrived.end_token - first) >= max([each.segment_blocks * each.block_tokens for each in fill.sends]):
            fill.reported_token = arrived.end_token
            self._commands.append(arrived)

    def _end_grant(self, fill: _Fill, error: KvferryError | None) -> None:
        is_direct = fill.order.path is not DevicePath.STAGED
        # A GPU-to-GPU receive that fails while its destination is being prepared has sent no request yet. The prefill ranks thus
        # still have the KV, and the decode rank may retry on another path.
        fill.may_retry |= is_direct and fill.state is FillState.OPENING
        self._move(fill, FillEvent.CLOSED)
        if fill.state is FillState.GONE:
            self._report_failure(fill, fill.error)
        elif error is not None and is_direct and fill.pending:
            fill.setback = fill.setback or error
        elif error is not None:
            self._fail(fill, error)
        else:
            self._advance(fill)

    def _take_answer(self, fill: _Fill, source: int, answer: Answer) -> None:
        if answer.promised is not None and answer.loan is not None:
            self._commands.append(Answer(fill.order.id, (), loan=replace(answer.loan, source=source)))
            return
        fill.allows_offset &= answer.allows_offset
        if answer.promised is not None:
            fill.pending[source] = answer.promised
        else:
            del fill.pending[source]
            fill.answers[source] = answer
        if answer.error is not None and (answer.may_retry or answer.blames_path):
            fill.setback = answer.error
            fill.blames_path = True
        if answer.error is None or answer.may_retry:
            self._advance(fill)
        else:
            self._fail(fill, fill.setback if fill.setback and fill.blames_path else answer.error)

    def _advance(self, fill: _Fill) -> None:
        order = fill.order
        if fill.pending:
            if (promised := tuple(map(min, zip(*fill.pending.values(), strict=False)))) != fill.promised:
                fill.promised = promised
                self._commands.append(Answer(order.id, promised, allows_offset=fill.allows_offset))
            return
        if fill.setback is not None:
            fill.may_retry = all(answer.may_retry for answer in fill.answers.values())
            self._fail(fill, fill.setback)
            return
        if not (order.num_bytes or fill.state is FillState.CONFIRMING):
            return
        reports: tuple[HandoffReport, ...] = ()
        tokens: tuple[int, ...] = ()
        metadata = b""
        for _, answer in sorted(fill.answers.items()):
            reports = reports + answer.reports
            metadata = metadata or answer.metadata
            tokens = tokens + answer.tokens
        # If the decode rank fell back from GPU-to-GPU transfers to host memory, add its reason to the transfer reports. The
        # prefill sidecar writes those reports, and may have left it out.
        if fill.sends and (detail := fill.sends[0].detail):
            reports = tuple([_explain(report, detail) for report in reports])
        if order.num_bytes and (nbytes := sum([report.bytes for report in reports])) != order.num_bytes:
            what = f"the sources of {order.sources[0][1].name} sent {nbytes} of {order.num_bytes} bytes"
            hint = "List source ranks that together hold each of this rank's layers and KV heads once."
            self._fail(fill, LayoutMismatchError(what, where=WHERE, hint=hint))
        elif fill.state is FillState.CONFIRMING:
            self._move(fill, FillEvent.CONFIRMED)
            self._commands.append(Answer(order.id, None, reports, metadata, tokens=tokens, allows_offset=fill.allows_offset))

    def _fail(self, fill: _Fill, error: KvferryError) -> None:
        self._move(fill, FillEvent.FAILED)
        for address, request in fill.order.sources:
            self._unfinished.forget(request, address)
        self._commands += [CancelCall(fill.order.id, source) for source in fill.pending]
        fill.pending = {}
        if fill.state is FillState.GONE:
            self._report_failure(fill, error)
        elif fill.error is None:
            fill.error = error
            self._commands.append(RevokeGrant(fill.order.id))

    def _report_failure(self, fill: _Fill, error: KvferryError | None) -> None:
        self._commands.append(Answer(fill.order.id, error=error, may_retry=fill.may_retry, blames_path=fill.blames_path))

    def _move(self, fill: _Fill, event: FillEvent) -> None:
        if (target := TRANSITIONS.get((fill.state, event))) is None:
            raise InternalError(f"a fill cannot handle event {event.name} in state {fill.state.name}")
        fill.state = target
        if target is FillState.GONE:
            del self._fills[fill.order.id]


def _explain(report: HandoffReport, detail: str) -> HandoffReport:
    if detail in report.detail:
        return report
    return dataclasses.replace(report, detail=f"{detail}; {report.detail}" if report.detail else detail)
