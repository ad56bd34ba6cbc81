"""Queues a worker's notifications that KV pages are ready to send, per outgoing transfer (*push*). Pure (no I/O).

An invalid notification fails only its own transfer. A notification can arrive before the RPC that opens its transfer, so it is
buffered briefly. If that RPC does not come, the notification is dropped, and the drop is counted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from kvferry.errors import ProtocolError, Stage, Where
from kvferry.handoff import Grant, PagesReady
from kvferry.transfer.send.doorbell import Announcement, Kind

EARLY_SECONDS = 5.0
"""A worker may report KV pages as ready before its RPC to start their transfer arrives. Such reports are kept this long."""

MAX_EARLY = 1 << 14
"""The maximum total number of the worker's "pages written" reports that are buffered because they arrived early.

A report is early if it overtakes the RPC that opens its transfer.
"""

MAX_WAITING = 1 << 16
"""The maximum number of "KV pages are ready to send" messages from the worker that one outgoing transfer queues.

With one message per layer and chunk, a 128k-token prompt in 256-token chunks over 80 layers produces 40,000.
"""

_MAX_ENDED = 1 << 12


@dataclass(slots=True)
class _Push:
    """The queue of KV pages that the worker has written and one outgoing transfer has yet to send.

    Once the transfer has an ``error``, no more pages are queued.
    """

    grant: Grant
    waiting: deque[PagesReady] = field(default_factory=deque)
    whole: bool = False
    error: ProtocolError | None = None


@dataclass(slots=True)
class _Early:
    since: float
    records: list[Announcement] = field(default_factory=list)


class PushQueues:
    """Queues a worker's notifications that KV pages are ready to send, with one queue per outgoing transfer.

    ``layers`` is the number of model layers in the pool. The attribute ``dropped`` counts the discarded notifications.
    """

    def __init__(self, layers: int) -> None:
        self._layers = layers
        self._pushes: dict[int, _Push] = {}
        self._early: dict[int, _Early] = {}
        self._early_records = 0
        # The IDs of recently ended transfers, oldest first. They are kept to reject late reports and reuse of an ID.
        self._ended: dict[int, None] = {}
        self.dropped = 0

    def expect(self, push: int, grant: Grant) -> None:
        """Create the queue of an outgoing transfer, including any pages that the worker has already reported for it.

        Raises ProtocolError if the transfer's ID was used before.
        """
        if push in self._pushes or push in self._ended:
            raise ProtocolError(
                f"push {push} cannot be opened",
                where=Where(stage=Stage.HANDOFF),
                why="its ID was already used, or its buffered doorbell records have expired",
            )
        self._pushes[push] = _Push(grant)
        early = self._early.pop(push, None)
        if early is not None:
            self._early_records -= len(early.records)
            for record in early.records:
                self._enqueue(self._pushes[push], record)

    def take(self, records: Iterable[Announcement], now: float) -> None:
        for record in records:
            push = self._pushes.get(record.push)
            if push is not None:
                self._enqueue(push, record)
            else:
                self._buffer(record, now)

    def first(self, push: int) -> PagesReady | None:
        """Return the oldest range of KV pages that waits to be sent in the outgoing transfer ``push``, or None.

        The engine's worker reports these ranges as it writes them. Raises ProtocolError if one of its reports for this transfer
        was invalid.
        """
        found = self._pushes.get(push)
        if found is None:
            return None
        if found.error is not None:
            raise found.error
        return found.waiting[0] if found.waiting else None

    def taken(self, push: int) -> None:
        """Dequeue an outgoing transfer's oldest range of KV pages, after the caller has peeked at it and begun to send it.

        Do not enqueue pages between the peek and this call. They may be merged into that range, and would then be dequeued
        without being sent.
        """
        found = self._pushes.get(push)
        if found is not None and found.waiting:
            found.waiting.popleft()

    def is_whole(self, push: int) -> bool:
        """Return whether the worker has reported all KV pages of outgoing transfer ``push`` as ready, and none is queued."""
        found = self._pushes.get(push)
        return found is not None and found.whole and not found.waiting

    def forget(self, push: int) -> None:
        """Remove the queue of an outgoing transfer. Pages that the worker reports for it later are dropped."""
        if self._pushes.pop(push, None) is not None:
            self._end(push)

    def expire(self, now: float) -> None:
        """Drop a worker's reports of written KV pages if the RPC that starts their transfer has not arrived in time.

        Reports can arrive before that RPC. They are buffered for EARLY_SECONDS, counted from the transfer's first report.
        """
        for push in [push for push, early in self._early.items() if now - early.since >= EARLY_SECONDS]:
            self._drop_early(push)

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent or exceeds a bound."""
        assert self._early_records == sum(len(early.records) for early in self._early.values())  # noqa: S101
        assert self._early_records <= MAX_EARLY  # noqa: S101
        assert all(len(push.waiting) <= MAX_WAITING for push in self._pushes.values())  # noqa: S101
        assert len(self._ended) <= _MAX_ENDED  # noqa: S101
        numbers = [*self._pushes, *self._early, *self._ended]
        assert len(numbers) == len(set(numbers)), "a push is in more than one state"  # noqa: S101

    def _enqueue(self, push: _Push, record: Announcement) -> None:
        if push.error is not None:
            self.dropped += 1
            return
        problem = next(_find_problems(record, self._layers, push), None)
        if problem is not None:
            push.error = ProtocolError("invalid doorbell record", where=Where(stage=Stage.HANDOFF), why=f"{problem}: {record}")
            push.waiting.clear()
            self.dropped += 1
        elif record.kind == Kind.LAST:
            push.whole = True
        else:
            span = PagesReady(record.first_layer, record.layers, record.first_token, record.tokens)
            owed = clip_span(span, push.grant)
            if owed is not None:
                _append(push.waiting, owed)

    def _buffer(self, record: Announcement, now: float) -> None:
        if self._early_records >= MAX_EARLY and record.push not in self._ended:
            self._drop_early(next(iter(self._early)))
        # Ignore this report of written pages if its transfer has ended. Check only now, because the code above makes room in a
        # full buffer by ending the oldest waiting transfer, which may be this one.
        if record.push in self._ended:
            self.dropped += 1
            return
        early = self._early.setdefault(record.push, _Early(now))
        early.records.append(record)
        self._early_records += 1

    def _drop_early(self, push: int) -> None:
        """Drop the reports of written KV pages that a worker sent ahead of the RPC that starts the transfer ``push``.

        The transfer could never complete without them, so that RPC is refused if it still arrives.
        """
        count = len(self._early.pop(push).records)
        self._early_records -= count
        self.dropped += count
        self._end(push)

    def _end(self, push: int) -> None:
        self._ended[push] = None
        if len(self._ended) > _MAX_ENDED:
            del self._ended[next(iter(self._ended))]


def clip_span(span: PagesReady, grant: Grant) -> PagesReady | None:
    """Clip a range of computed KV pages to the tokens that the receiver lacks. Return None if nothing remains.

    ``grant`` is the receiver's permission to write. It covers the tokens from ``grant.cached_tokens`` up to ``grant.tokens``.
    """
    first = max(span.first_token, grant.cached_tokens)
    end = min(span.first_token + span.tokens, grant.tokens)
    if end <= first or not span.layers:
        return None
    return PagesReady(span.first_layer, span.layers, first, end - first)


def _append(waiting: deque[PagesReady], span: PagesReady) -> None:
    """Queue a range of pages, merging it into the last queued range if it has the next layers of the same tokens.

    A sidecar that falls behind the worker then sends fewer frames.
    """
    last = waiting[-1] if waiting else None
    if last and (last.first_layer + last.layers, last.first_token, last.tokens) == (
        span.first_layer,
        span.first_token,
        span.tokens,
    ):
        waiting[-1] = PagesReady(last.first_layer, last.layers + span.layers, last.first_token, last.tokens)
    else:
        waiting.append(span)


def _find_problems(record: Announcement, layers: int, push: _Push) -> Iterator[str]:
    if push.whole:
        yield "it follows the final record"
    if record.reserved:
        yield "the reserved field is not 0"
    if record.kind == Kind.PAGES:
        if not record.tokens or not record.layers:
            yield "it covers no page"
        if record.first_layer + record.layers > layers:
            yield f"the pool has only {layers} layers"
        if len(push.waiting) >= MAX_WAITING:
            yield f"{MAX_WAITING} records are already queued"
    elif record.kind != Kind.LAST:
        yield "its kind is unknown"
