"""State machine for one outgoing hand-off. Pure module: ``now`` is an argument.

A session is OPEN while the engine announces pages, and CLOSING after the last announcement. It becomes DONE when all pages have
arrived and the required checksums have been sent. After an error it stays FAILING while frames are in flight, because the source
pages may still be read, and then becomes FAILED. :data:`TRANSITIONS` lists all transitions.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from enum import Enum, auto
from itertools import islice

from kvferry.errors import DeadlineExceededError, InternalError, KvferryError, ProtocolError, Where
from kvferry.handoff import HandoffReport, PagesReady, Ticket
from kvferry.layout import Layout
from kvferry.transfer.integrity.checksums import checked_blocks
from kvferry.transfer.integrity.coverage import Coverage
from kvferry.transfer.invariants import hold_true
from kvferry.transfer.plan import cut_blocks, find_overlap, require_span, span_bytes, split
from kvferry.types import NodeAddress, Path

FRAME_BYTES = 4 << 20
"""The initial size limit of a frame, which is one of the writes into which a hand-off is split. Fast links raise the limit."""

BACKGROUND_FRAME_BYTES = 1 << 20
"""Maximum payload of a background frame.

It equals the smallest unit that the native transport schedules (a slice), which bounds how long it delays higher-priority frames.
"""

MAX_WAITING_FRAMES = 1024
"""Maximum number of queued frames per hand-off before backpressure applies."""


class SessionState(Enum):
    OPEN = auto()
    CLOSING = auto()
    FAILING = auto()
    DONE = auto()
    FAILED = auto()

    __hash__ = object.__hash__  # The identity hash is faster than Enum.__hash__, which runs in Python.

    @property
    def ended(self) -> bool:
        return self in _ENDED


_ENDED = (SessionState.DONE, SessionState.FAILED)


class SessionEvent(Enum):
    ANNOUNCED_ALL = auto()
    ALL_ARRIVED = auto()
    """All pages have arrived and any required checksums have been sent."""
    FAILED_IN_FLIGHT = auto()
    """The hand-off failed with frames still in flight."""
    FAILED_IDLE = auto()
    """The hand-off failed and no frame is in flight."""

    __hash__ = object.__hash__


_S = SessionState
TRANSITIONS: dict[tuple[SessionState, SessionEvent], SessionState] = {
    (_S.OPEN, SessionEvent.ANNOUNCED_ALL): _S.CLOSING,
    (_S.OPEN, SessionEvent.FAILED_IN_FLIGHT): _S.FAILING,
    (_S.OPEN, SessionEvent.FAILED_IDLE): _S.FAILED,
    (_S.CLOSING, SessionEvent.ALL_ARRIVED): _S.DONE,
    (_S.CLOSING, SessionEvent.FAILED_IN_FLIGHT): _S.FAILING,
    (_S.CLOSING, SessionEvent.FAILED_IDLE): _S.FAILED,
    (_S.FAILING, SessionEvent.FAILED_IN_FLIGHT): _S.FAILING,
    (_S.FAILING, SessionEvent.FAILED_IDLE): _S.FAILED,
}


class Session:
    """Tracks the queued, in-flight and acknowledged KV pages of one hand-off. Times are seconds on a monotonic clock.

    Args:
        layout: Layout of the source pool.
        detail: Why the connection to the receiver is slower than expected, if it is. It is copied into the hand-off's final
            report.
        frame_bytes: Maximum number of KV bytes in one write to the receiver (a frame).
    """

    # Initial values are class attributes, which makes a session cheaper to create.
    _state = SessionState.OPEN
    _error: KvferryError | None = None
    # Tracks which layers and tokens the engine has reported as ready. It is None until the first call to ready().
    _announced: Coverage | None = None
    _num_announced_cells = _arrived_cells = _bytes = _num_pages = 0
    _num_queued = 0  # How much KV waits to be sent, as a number of writes (frames). At MAX_WAITING_FRAMES, ready() refuses more.
    _next: tuple[PagesReady, int, int] | None = None
    _busy_since = 0.0
    _transfer_seconds = 0.0
    _last_ready: float | None = None
    _last_ack: float | None = None

    def __init__(
        self,
        layout: Layout,
        ticket: Ticket,
        source: NodeAddress,
        path: Path,
        detail: str = "",
        frame_bytes: int = FRAME_BYTES,
    ) -> None:
        grant = ticket.grant
        self._layout = layout
        self._ticket = ticket
        self._source = source
        self._path = path
        self._detail = detail
        self._base_frame_bytes = self._frame_bytes = frame_bytes
        (self._layers, _), self._cell_bytes, self._is_block_major = find_overlap(layout, ticket.layout)
        self._num_expected_cells = len(self._layers) * (grant.tokens - grant.cached_tokens)
        self._checksums_pending = bool(checked_blocks(ticket.layout, grant))
        # The ranges of layers and tokens that are ready but unsent. They are split into writes (frames) only when they are
        # dequeued.
        self._queued: deque[PagesReady] = deque()
        # Maps the ID of each write (frame) in flight to the layers and tokens that it carries, and to its size in bytes.
        self._in_flight: dict[int, tuple[PagesReady, int]] = {}

    @property
    def state(self) -> SessionState:
        return self._state

    @property
    def error(self) -> KvferryError | None:
        """The first error that the session encountered, or None."""
        return self._error

    def late(self, where: Where) -> DeadlineExceededError:
        """Build a timeout error that explains what the session was waiting for."""
        if self._in_flight or self._queued:
            why = f"{len(self._in_flight)} frames were in flight and {self._num_queued} were queued"
            hint = "Check whether the peer is stalled or overloaded, or increase the timeout."
        else:
            num_missing = self._num_expected_cells - self._num_announced_cells
            why = (
                f"{num_missing} of {self._num_expected_cells} (layer, token) pairs were not computed yet"
                if num_missing
                else "the worker never marked the hand-off as finished"
            )
            if self.needs_checksums:
                why = "the checksums of its blocks were not computed yet"
            hint = "Check the prefill worker, or increase the timeout."
        return DeadlineExceededError("the hand-off timed out", where=where, why=why, hint=hint)

    @property
    def has_frames(self) -> bool:
        """Whether this hand-off has a write of KV pages (a frame) waiting to be sent."""
        return bool(self._queued)

    @property
    def is_sending(self) -> bool:
        """Whether a frame is queued or in flight."""
        return bool(self._queued or self._in_flight)

    @property
    def has_room(self) -> bool:
        """Whether the send queue has room for more KV data."""
        return self._num_queued < MAX_WAITING_FRAMES

    @property
    def on_way(self) -> tuple[int, ...]:
        """The IDs of the batches of KV writes (frames) that are still in flight."""
        return tuple(self._in_flight)

    def ready(self, span: PagesReady, now: float) -> bool:
        """Queue the computed KV of the layers and tokens in ``span`` for sending. If the queue is full, only return False.

        The layer indices are local to this rank. Layers that the receiver does not have are skipped.

        Raises:
            ProtocolError: The span is outside the range that the receiver expects, is a duplicate, or follows :meth:`finish`.
            KvferryError: The session has already failed with this error.
        """
        if self._error is not None:
            raise self._error
        if self._state is not SessionState.OPEN:
            raise ProtocolError("cannot announce more pages", why="the worker has already marked the hand-off as finished")
        grant = self._ticket.grant
        require_span(span, self._layout.layers, grant.cached_tokens, grant.tokens)
        # Convert this pipeline stage's layer indices to the model-wide ones that frames use, and drop layers that the receiver
        # lacks.
        if len(self._layers) < self._layout.total_layers:
            start = self._layout.first_layer + span.first_layer
            first = max(start, self._layers.start)
            end = min(start + span.layers, self._layers.stop)
            if first >= end:
                return True
            span = PagesReady(first, end - first, span.first_token, span.tokens)
        num_frames = self._count_frames(span)
        # The limit on queued data does not apply to an empty queue. Otherwise a range of pages above the limit could never be
        # sent.
        if self._queued and self._num_queued + num_frames > MAX_WAITING_FRAMES:
            return False
        self._announced = self._announced or Coverage(len(self._layers))
        self._announced.claim(replace(span, first_layer=span.first_layer - self._layers.start) if self._layers.start else span)
        self._num_announced_cells = self._announced.cells
        self._queued.append(span)
        self._num_queued += num_frames
        self._next = None
        self._last_ready = now
        return True

    def ready_all(self, now: float) -> None:
        """Queue all of the hand-off's pages for sending, and record that no more will follow. Do nothing if it has failed.

        Raises InternalError if :meth:`ready` has already queued any page.
        """
        if self._error is not None:
            return
        if self._announced is not None:
            raise InternalError("some pages of the hand-off have already been announced")
        self._transition(SessionEvent.ANNOUNCED_ALL)
        if not self._num_expected_cells:
            self._advance()
            return
        grant = self._ticket.grant
        layers = self._layers
        self._queued.append(
            span := PagesReady(layers.start, len(layers), grant.cached_tokens, grant.tokens - grant.cached_tokens)
        )
        self._num_queued = self._count_frames(span)
        self._num_announced_cells = self._num_expected_cells
        self._last_ready = now

    def count_ready_layers(self) -> int:
        """Return how many leading layers, of those that the receiver holds, the engine has reported as ready for all tokens."""
        if self._announced is None:
            return len(self._layers) if self._num_announced_cells else 0
        return self._announced.whole_layers(self._ticket.grant.cached_tokens, self._ticket.grant.tokens)

    def count_queued_frames(self) -> int:
        """Return how many network writes (frames) the unsent KV would need at the write size that the hand-off started with."""
        return self._num_queued

    def scale_frames(self, scale: int) -> None:
        """Set the maximum size of this hand-off's following frames to ``scale`` times its initial frame size."""
        if self._frame_bytes != scale * self._base_frame_bytes:
            self._frame_bytes = scale * self._base_frame_bytes
            self._next = None

    @property
    def next_bytes(self) -> int:
        """The size in bytes of the frame that :meth:`take` would return."""
        return (self._next or self._choose_frame())[1]

    def take(self, frame_id: int, now: float) -> PagesReady:
        """Dequeue and return the range of layers and tokens whose KV the next write to the peer will carry.

        The write is recorded as in flight under ``frame_id``. It may combine the queued ranges of adjacent layers.
        """
        frame, nbytes, count = self._next or self._choose_frame()
        span = self._queued[0]
        if count == len(self._queued):
            self._queued.clear()
            self._num_queued = 0
        else:
            for _ in range(count):
                self._num_queued -= self._count_frames(self._queued.popleft())
        if count == 1 and frame is not span:
            for rest in reversed(_subtract(span, frame, by_tokens=self._is_block_major)):
                self._queued.appendleft(rest)
                self._num_queued += self._count_frames(rest)
        self._next = None
        if not self._in_flight:
            self._busy_since = now
        self._in_flight[frame_id] = frame, nbytes
        return frame

    def landed(self, frame_id: int, error: KvferryError | None, now: float) -> None:
        """Record a frame's completion, with ``error`` if it failed. Raises InternalError if the frame is not in flight."""
        if frame_id not in self._in_flight:
            raise InternalError(f"received a completion for hand-off frame {frame_id}, which is not in flight")
        frame, nbytes = self._in_flight.pop(frame_id)
        if not self._in_flight:
            self._transfer_seconds += now - self._busy_since
        if error is None:
            self._bytes += nbytes
            self._num_pages += self._count_pages(frame)
            self._arrived_cells += frame.layers * frame.tokens
            self._last_ack = now
        else:
            self._record_error(error)
        self._advance()

    def finish(self) -> None:
        """Record that the engine will report no more ready pages. If any is missing, the hand-off fails with ProtocolError."""
        if self._error is not None:
            return
        self._transition(SessionEvent.ANNOUNCED_ALL)
        if self._num_announced_cells != self._num_expected_cells:
            num_missing = self._num_expected_cells - self._num_announced_cells
            what = f"{num_missing} of {self._num_expected_cells} (layer, token) pairs were never announced"
            self._record_error(ProtocolError(what, why="the worker has already marked the hand-off as finished"))
        self._advance()

    @property
    def needs_checksums(self) -> bool:
        """Whether the engine has reported all pages as ready, and their checksums still have to be sent to the receiver."""
        return self._state is SessionState.CLOSING and self._checksums_pending

    def vouched(self) -> None:
        """Record that the checksums have been sent to the target."""
        self._checksums_pending = False
        self._advance()

    def fail(self, error: KvferryError) -> None:
        """Fail this outgoing hand-off unless it has ended. Queued writes are dropped, but those in flight must complete."""
        if not self._state.ended:
            self._record_error(error)
            self._advance()

    def lose(self, error: KvferryError, now: float) -> None:
        """Fail this outgoing hand-off because the connection to the peer has closed. Do not wait for writes in flight."""
        if self._in_flight:
            self._transfer_seconds += now - self._busy_since
            self._in_flight.clear()
        self.fail(error)

    def report(self) -> HandoffReport:
        """Return the transfer statistics so far."""
        tail = 0.0
        if self._last_ready is not None and self._last_ack is not None:
            tail = max(0.0, self._last_ack - self._last_ready)
        grant = self._ticket.grant
        request = grant.request
        target = self._ticket.target
        nbytes = self._bytes
        seconds = self._transfer_seconds
        return HandoffReport(
            request, self._source, target, self._path, grant.tokens, nbytes, self._num_pages, seconds, tail, self._detail
        )

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        if self._announced is not None:
            self._announced.check_invariants()
        pending = sum(frame.layers * frame.tokens for frame in self._queued)
        pending += sum(frame.layers * frame.tokens for frame, _ in self._in_flight.values())
        hold_true(self._num_queued == sum(map(self._count_frames, self._queued)), "the frame count matches the queue")
        failing = self._state in (SessionState.FAILING, SessionState.FAILED)
        hold_true((self._error is not None) == failing, "an error is set exactly in FAILING and FAILED")
        if failing:
            hold_true(not self._queued, "a failed session has no queued frames")
        else:
            hold_true(self._num_announced_cells == self._arrived_cells + pending, "announced pages have arrived or are pending")
        hold_true(bool(self._in_flight) or self._state is not SessionState.FAILING, "FAILING has frames in flight")
        hold_true(not (self._state.ended and pending), "an ended session has no pending frames")
        all_arrived = self._arrived_cells == self._num_expected_cells
        done = all_arrived and not self._checksums_pending
        hold_true(done or self._state is not SessionState.DONE, "DONE implies that all pages and checksums were sent")

    def _choose_frame(self) -> tuple[PagesReady, int, int]:
        """Plan the next write (frame), by splitting the first queued range of KV or merging it with those that follow.

        Return the write's layers and tokens, its size in bytes, and the number of queued ranges that it covers wholly or in part.
        """
        frame = self._queued[0]
        count = 1
        nbytes = self._size(frame)
        if nbytes > self._frame_bytes:
            if self._is_block_major:
                frame = cut_blocks(self._layout, frame, self._cell_bytes, self._frame_bytes)
            else:
                frame = next(split(self._layout, frame, self._frame_bytes))
            nbytes = self._size(frame)
        elif len(self._queued) > 1:
            layers = frame.layers
            for span in islice(self._queued, 1, None):
                follows = (span.first_layer, span.first_token, span.tokens) == (
                    frame.first_layer + layers,
                    frame.first_token,
                    frame.tokens,
                )
                if not follows or nbytes + (span_size := self._size(span)) > self._frame_bytes:
                    break
                layers = layers + span.layers
                nbytes = nbytes + span_size
                count = count + 1
            if count > 1:
                frame = PagesReady(frame.first_layer, layers, frame.first_token, frame.tokens)
        self._next = frame, nbytes, count
        return self._next

    def _count_frames(self, span: PagesReady) -> int:
        return -(-self._size(span) // self._base_frame_bytes) or 1

    def _size(self, span: PagesReady) -> int:
        """Return the size in bytes of the KV for the layers and tokens in ``span``.

        With sliding windows or layers of unequal size, it depends on which layers they are, and not only on their number.
        """
        if self._layout.windows or self._layout.layer_dims:
            return span_bytes(self._layout, span, self._ticket.layout)
        return span.layers * span.tokens * self._cell_bytes

    def _count_pages(self, frame: PagesReady) -> int:
        """Return how many of the receiver's KV pages one write (``frame``) adds to the transfer statistics.

        A page that is split across several writes is counted only for the write that carries its first part.
        """
        size = self._ticket.layout.block_tokens
        cached = self._ticket.grant.cached_tokens
        end = frame.first_token + frame.tokens
        num_blocks = -(-end // size) - -(-frame.first_token // size)
        num_blocks += frame.first_token == cached and cached % size != 0
        return num_blocks * frame.layers * self._layout.tensors

    def _record_error(self, error: KvferryError) -> None:
        if self._error is None:
            self._error = error
        self._queued.clear()
        self._num_queued = 0
        self._next = None

    def _advance(self) -> None:
        """Move to FAILING, FAILED or DONE if the recorded error and the outstanding work call for it."""
        if self._error is not None:
            self._transition(SessionEvent.FAILED_IN_FLIGHT if self._in_flight else SessionEvent.FAILED_IDLE)
        elif (
            self._state is SessionState.CLOSING
            and self._arrived_cells == self._num_expected_cells
            and not self._checksums_pending
        ):
            self._transition(SessionEvent.ALL_ARRIVED)

    def _transition(self, event: SessionEvent) -> None:
        target = TRANSITIONS.get((self._state, event))
        if target is None:
            raise InternalError(f"hand-off cannot handle event {event.name} in state {self._state.name}")
        self._state = target


def _subtract(span: PagesReady, frame: PagesReady, *, by_tokens: bool) -> list[PagesReady]:
    """Return what is left to send of ``span``, a range of layers and tokens, after its first part ``frame``.

    The ranges are in sending order: layer-major by default, or token-major if ``by_tokens`` is set.
    """
    next_layer = span.first_layer + frame.layers
    num_layers = span.layers - frame.layers
    next_token = span.first_token + frame.tokens
    num_tokens = span.tokens - frame.tokens
    later_layers = PagesReady(next_layer, num_layers, span.first_token, frame.tokens if by_tokens else span.tokens)
    later_tokens = PagesReady(span.first_layer, span.layers if by_tokens else frame.layers, next_token, num_tokens)
    rests = (later_layers, later_tokens) if by_tokens else (later_tokens, later_layers)
    return [rest for rest in rests if rest.tokens and rest.layers]
