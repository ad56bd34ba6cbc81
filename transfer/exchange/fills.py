"""Decides the outcome of one fill on the decode sidecar. Pure (no I/O).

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

from msgspec import Struct
from msgspec.structs import replace

from kvferry.errors import InternalError, KvferryError, LayoutMismatchError, ProtocolError
from kvferry.handoff import HandoffReport
from kvferry.transfer.exchange.messages import Answer, Arrived, Fill, Send
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.invariants import hold_true
from kvferry.types import DevicePath

# The prefill sidecar can explain a timeout better than the decode sidecar, so it gets this much longer to answer.
_GRACE_SECONDS = 2.0


class FillState(IntEnum):
    """The state of one operation that receives KV (a fill) on the decode sidecar."""

    RECEIVING = auto()
    CONFIRMING = auto()
    """Write access to the destination blocks has ended. The decode sidecar still awaits the prefill sidecars' responses."""
    REVOKING = auto()
    """The receive operation has failed. That is not reported yet, because a peer may still write its destination blocks."""
    GONE = auto()


class FillEvent(IntEnum):
    CLOSED = auto()
    """The senders' permission to write the destination blocks has ended, in success or failure, and no write can still arrive."""
    FAILED = auto()
    CONFIRMED = auto()


_F = FillState
TRANSITIONS: dict[tuple[FillState, FillEvent], FillState] = {
    (_F.RECEIVING, FillEvent.CLOSED): _F.CONFIRMING,
    (_F.RECEIVING, FillEvent.FAILED): _F.REVOKING,
    (_F.CONFIRMING, FillEvent.CONFIRMED): _F.GONE,
    (_F.CONFIRMING, FillEvent.FAILED): _F.GONE,
    (_F.REVOKING, FillEvent.FAILED): _F.REVOKING,
    (_F.REVOKING, FillEvent.CLOSED): _F.GONE,
}


class GrantEnded(Struct, frozen=True):
    error: KvferryError | None


class Answered(Struct, frozen=True):
    source: int
    answer: Answer


Event: TypeAlias = GrantEnded | Answered | Arrived | KvferryError
"""What can happen to a fill. An error fails it."""


class FillProgress:
    """Joins the end of a fill's grant with the responses of its prefill ranks. Raises ProtocolError if ``order`` is invalid.

    Attributes:
        pending: The prefill ranks whose final responses are awaited, each with the number of blocks that it can supply so far in
            each KV cache group. A redundant request only lets its rank free its blocks, so its response is not awaited.
    """

    def __init__(self, order: Fill, now: float) -> None:
        self._sends: list[Send] = []
        self.pending: dict[int, tuple[int, ...]] = {}
        for source, (_, request) in enumerate(order.sources):
            if type(request) is Send:
                self._sends.append(request)
            if not (type(request) is Send and request.is_redundant):
                self.pending[source] = ()
        if not order.sources or len(self._sends) != (0 if order.receive is None else len(order.sources)):
            raise ProtocolError("the rank sent a fill whose requests do not fit its grant", where=WHERE)
        self.order = order
        self.deadline = now + order.sources[0][1].seconds + _GRACE_SECONDS
        self.state = FillState.RECEIVING
        self.error: KvferryError | None = None
        self._answers: dict[int, Answer] = {}
        self._promised: tuple[int, ...] = ()
        self._reported_token = 0  # The rank has been told that the KV up to this token has arrived.
        self._setback: KvferryError | None = None  # The error of a GPU-to-GPU transfer, until all responses have arrived.
        self._may_retry = False
        self._blames_path = False
        self._allows_offset = True  # Every prefill rank must permit it.

    def handle(self, event: Event) -> Answer | Arrived | None:
        """Apply an event, and return the progress to report to the decode rank, if any."""
        if type(event) is GrantEnded:
            return self._end_grant(event.error)
        if type(event) is Answered:
            is_awaited = self.error is None and event.source in self.pending
            return self._take_answer(event.source, event.answer) if is_awaited else None
        if type(event) is Arrived:
            return self._report_progress(event) if self.state is FillState.RECEIVING else None
        if isinstance(event, KvferryError):
            self._fail(event)
        return None

    def build_answer(self) -> Answer:
        """Return the final response to the decode rank."""
        if self.error is not None:
            return Answer(self.order.id, error=self.error, may_retry=self._may_retry, blames_path=self._blames_path)
        reports: tuple[HandoffReport, ...] = ()
        tokens: tuple[int, ...] = ()
        metadata = b""
        for _, answer in sorted(self._answers.items()):
            reports += answer.reports
            tokens += answer.tokens
            metadata = metadata or answer.metadata
        # If the decode rank fell back from GPU-to-GPU transfers to host memory, add its reason to the transfer reports. The
        # prefill sidecar writes those reports, and may have left it out.
        if self._sends and (detail := self._sends[0].detail):
            reports = tuple([_explain(report, detail) for report in reports])
        return Answer(self.order.id, None, reports, metadata, tokens=tokens, allows_offset=self._allows_offset)

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        if self.state is not FillState.GONE:
            hold_true((self.error is not None) == (self.state is FillState.REVOKING), "a failed fill only waits for its grant")
        hold_true(bool(self.pending) or self.state is not FillState.CONFIRMING, "a confirmed fill is answered")

    def _report_progress(self, arrived: Arrived) -> Arrived | None:
        """Tell the decode rank how much KV has arrived in host memory, so that it can start copying that KV to its GPU.

        Reporting every small write would wake the rank too often. A report therefore needs at least half a segment of new KV,
        where a segment is the number of blocks that the sender stages at a time.
        """
        receive = self.order.receive
        first = max(self._reported_token, receive.cached_tokens if receive else 0)
        if 2 * (arrived.end_token - first) < max([each.segment_blocks * each.block_tokens for each in self._sends]):
            return None
        self._reported_token = arrived.end_token
        return arrived

    def _end_grant(self, error: KvferryError | None) -> Answer | None:
        self._move(FillEvent.CLOSED)
        if self.error is not None:
            return None
        if error is None:
            return self._advance()
        if self.order.path is not DevicePath.STAGED and self.pending:
            self._setback = self._setback or error
        else:
            self._fail(error)
        return None

    def _take_answer(self, source: int, answer: Answer) -> Answer | None:
        if answer.promised is not None and answer.loan is not None:
            return Answer(self.order.id, (), loan=replace(answer.loan, source=source))
        self._allows_offset &= answer.allows_offset
        if answer.promised is not None:
            self.pending[source] = answer.promised
        else:
            del self.pending[source]
            self._answers[source] = answer
        if answer.error is not None and (answer.may_retry or answer.blames_path):
            self._setback = answer.error
            self._blames_path = True
        if answer.error is None or answer.may_retry:
            return self._advance()
        self._fail(self._setback if self._setback and self._blames_path else answer.error)
        return None

    def _advance(self) -> Answer | None:
        """Report what all prefill ranks can supply. Once all have responded, decide the outcome."""
        if self.pending:
            promised = tuple(map(min, zip(*self.pending.values(), strict=False)))
            if promised == self._promised:
                return None
            self._promised = promised
            return Answer(self.order.id, promised, allows_offset=self._allows_offset)
        if self._setback is not None:
            self._may_retry = all(answer.may_retry for answer in self._answers.values())
            self._fail(self._setback)
        elif self.order.num_bytes and (error := self._find_size_error()):
            self._fail(error)
        elif self.state is FillState.CONFIRMING:
            self._move(FillEvent.CONFIRMED)
        return None

    def _find_size_error(self) -> KvferryError | None:
        order = self.order
        num_bytes = 0
        for answer in self._answers.values():
            num_bytes += sum([report.bytes for report in answer.reports])
        if num_bytes == order.num_bytes:
            return None
        what = f"the sources of {order.sources[0][1].name} sent {num_bytes} of {order.num_bytes} bytes"
        hint = "List source ranks that together hold each of this rank's layers and KV heads once."
        return LayoutMismatchError(what, where=WHERE, hint=hint)

    def _fail(self, error: KvferryError) -> None:
        self._move(FillEvent.FAILED)
        self.error = self.error or error

    def _move(self, event: FillEvent) -> None:
        if (target := TRANSITIONS.get((self.state, event))) is None:
            raise InternalError(f"a fill cannot handle event {event.name} in state {self.state.name}")
        self.state = target


def _explain(report: HandoffReport, detail: str) -> HandoffReport:
    if detail in report.detail:
        return report
    return dataclasses.replace(report, detail=f"{detail}; {report.detail}" if report.detail else detail)
