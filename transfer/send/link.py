"""Multiplex outgoing hand-offs over one link to a peer daemon.

``scheduler`` interleaves the hand-offs frame by frame, and each frame is one transport batch. The thread that
announces pages submits them directly if there is capacity. The link's own thread polls for completions, submits queued frames and
enforces deadlines.

The link's lock guards its state and the sessions of its hand-offs. Futures and the close callback run outside the lock.
"""

from __future__ import annotations

import copy
import logging
import math
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from types import MappingProxyType

from kvferry.clock import Clock
from kvferry.errors import CancelledByCallerError, InternalError, KvferryError, Stage, Where
from kvferry.handoff import HandoffReport, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.layout import Layout
from kvferry.logs import shown
from kvferry.transfer.integrity.checksummer import ChecksumCallback, RunningChecksums
from kvferry.transfer.integrity.checksums import MAX_CHECKSUMS, PlacedChecksums, checked_blocks
from kvferry.transfer.native.status import Status
from kvferry.transfer.plan import Plans
from kvferry.transfer.protocol.wire import Checksums, Fail, encode
from kvferry.transfer.send.connect import placed
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.frame_size import FrameSizer, choose_oversize
from kvferry.transfer.send.rate_limit import Pacer, RateLimiter
from kvferry.transfer.send.scheduler import TrafficScheduler, frame_bytes
from kvferry.transfer.send.session import Session, SessionState
from kvferry.transfer.transport import Batch, Completion, Op, Scope, TrafficClass, TransportLink, error_of
from kvferry.types import NodeAddress, Path

__all__ = ["IDLE_SECONDS", "Handoff", "Link", "OnEnd"]

IDLE_SECONDS = 600.0
"""Idle time after which a link is closed, to release its threads and the queue pairs or sockets on both sides."""

log = logging.getLogger(__name__)

_TAG = struct.Struct("<4I")
# Interval at which an idle link checks its peer. Completions and failures interrupt the wait.
_IDLE_POLL_SECONDS = 5.0
# Delay before resubmitting to a full transport queue, unless a completion arrives first.
_RETRY_SECONDS = 0.02
_MAX_OVERSIZED = 4
_OK = Status.OK
_FATAL_STATUSES = (Status.PEER_LOST, Status.MALFORMED)

StartChecksums = Callable[[ChecksumCallback], None]
"""Starts computing the checksums that a hand-off's ticket requires, and passes them to the given callback."""


OnEnd = Callable[[HandoffReport, KvferryError | None], None]
"""Called outside the link's lock, on any thread, when a hand-off has ended and its source blocks may be reused."""


class _UncancellableFuture(Future[HandoffReport]):
    def cancel(self) -> bool:
        """Ignore cancellation, so that one cancelled waiter does not affect the others."""
        return False


_UNUSED_FUTURE = _UncancellableFuture()


class Handoff:
    """Thread-safe handle for the transfer of one request's KV pages into one grant. Created by ``Engine.open``.

    ``on_end`` is a cheaper replacement for its future, which then never completes.
    """

    failing = is_whole = False
    oversized = 0  # the batch of its oversized frame in flight
    running_checksums: RunningChecksums | None = None

    def __init__(
        self,
        link: Link,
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
        """The future that :meth:`finish` returns. Use it to observe a failure before all pages are announced."""
        return self._future

    def ready(self, span: PagesReady) -> bool:
        """Send or queue the pages of ``span``, which the engine has finished writing.

        Returns:
            False if the queue is full and nothing was accepted. Call :meth:`wait_for_room` and retry.

        Raises:
            ProtocolError: The span is outside the grant, is a duplicate, or follows :meth:`finish`.
            KvferryError: The hand-off has already failed with this error.
        """
        return self._link.ready(self, span)

    def send_all(self) -> None:
        """Announce all pages and :meth:`finish`, in one step. No page may have been announced."""
        self._link.send_all(self)

    def wait_for_room(self, seconds: float) -> bool:
        """Block until :meth:`ready` can accept more pages or the hand-off fails. Return False after ``seconds``."""
        return self._link.wait_for_room(self, seconds)

    def finish(self) -> Future[HandoffReport]:
        """Mark all pages as announced, and return a future for the hand-off's report or error.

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
        """Complete the future of an ended session. This runs callbacks, so the caller must not hold the link's lock."""
        if self._on_end is not None:
            on_end, self._on_end = self._on_end, None  # It usually refers to this hand-off.
            on_end(self.session.report(), self.session.error)
        elif self.session.error is not None:
            self._future.set_exception(self.session.error)
        else:
            self._future.set_result(self.session.report())


class Link:
    """Schedules hand-offs over a transport connection to one incarnation of a peer.

    The link makes progress through repeated calls to :meth:`turn`. :meth:`start` runs them on a dedicated thread.

    Args:
        carrier: Connection to ``target`` over ``path``. The link takes ownership.
        credit: In-flight byte budget, shared with other links.
        told: Called with the link after it has closed.
        weights: Fair-queueing weights by namespace. The default weight is 1.
        missed: The reason why a faster path was not used, if any.
        limiter: Rate cap, shared with other links. Shared memory is exempt.
    """

    def __init__(
        self,
        carrier: TransportLink,
        source: NodeAddress,
        target: NodeAddress,
        path: Path,
        layout: Layout,
        clock: Clock,
        credit: Credit,
        told: Callable[[Link], None],
        weights: Mapping[Namespace, float] = MappingProxyType({}),
        missed: str = "",
        limiter: RateLimiter | None = None,
    ) -> None:
        self.target = target
        self.path = path
        self.carrier = carrier
        self._source = source
        self._layout = layout
        self._clock = clock
        self._credit = credit
        self._pacer = Pacer(limiter) if limiter and path is not Path.SHM else None
        self._throttled_until = math.inf  # when to retry a frame that the rate cap delayed
        self._on_closed = told
        self._fallback_reason = missed
        self._lock = threading.RLock()  # Entering it through the condition would cost two Python calls.
        self._changed = threading.Condition(self._lock)
        self._num_blocked = 0  # callers of wait_for_room()
        self._handoffs: dict[Handoff, None] = {}  # ordered set, oldest first
        self._scheduler: TrafficScheduler[Handoff] = TrafficScheduler(weights)
        self._control_messages: deque[bytes] = deque()
        self._deferred: Batch | None = None  # waits for space in the transport's queue
        self._in_flight: dict[int, tuple[Handoff, int, int]] = {}  # with its bytes and credit
        self._has_weights = bool(weights)
        self._sizer = FrameSizer()
        self._last_batch_id = 0
        self._sleeps_until = self._last_deadline = -math.inf
        self._used_at = clock.now()
        self._error: KvferryError | None = None
        self._thread = threading.Thread(target=self._run, name=f"kvferry-link-{target}", daemon=True)

    @property
    def where(self) -> Where:
        return Where(stage=Stage.HANDOFF, peer=str(self.target), path=self.path)

    @property
    def detail(self) -> str:
        """The reasons why this link is slower than expected, or an empty string."""
        missed, slow = self._fallback_reason, self.carrier.detail
        return f"{missed}; {slow}" if missed and slow else missed or slow

    @property
    def ended(self) -> bool:
        return self._error is not None

    @property
    def idle_since(self) -> float | None:
        """The time at which the link became idle, or None while it has hand-offs."""
        return None if self._handoffs else self._used_at

    @property
    def is_alive(self) -> bool:
        """Whether the link's polling thread is running."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the polling thread, which exits when the link closes."""
        self._thread.start()

    def join(self) -> None:
        """Wait for a closed link's polling thread to exit, if it was started."""
        if self._thread.ident is not None:
            self._thread.join()

    def open(
        self,
        ticket: Ticket,
        plans: Plans,
        deadline: float,
        traffic: TrafficClass = TrafficClass.HANDOFF,
        namespace: Namespace = NO_NAMESPACE,
        summing: StartChecksums | None = None,
        running: RunningChecksums | None = None,
        on_end: OnEnd | None = None,
    ) -> Handoff:
        """Start a hand-off, or raise the link's error if it has closed.

        ``summing`` computes the source checksums and is required if the ticket requests any, unless ``running`` does.
        """
        max_bytes = min(frame_bytes(traffic), self._pacer.limiter.max_frame_bytes) if self._pacer else frame_bytes(traffic)
        session = Session(self._layout, ticket, self._source, self.path, self.detail, max_bytes)
        handoff = Handoff(self, session, ticket, plans, self._clock.now(), deadline, traffic, namespace, summing, on_end)
        handoff.running_checksums = running
        if self.carrier.ended:
            self._handle_disconnect()
        with self._lock:
            if self._error is not None:
                raise copy.copy(self._error) from self._error.__cause__
            self._handoffs[handoff] = None
            self._last_deadline = deadline
            needs_wakeup = deadline < self._sleeps_until
        if needs_wakeup:
            self.carrier.wake()
        return handoff

    def ready(self, handoff: Handoff, span: PagesReady) -> bool:
        with self._lock:
            session, now = handoff.session, self._clock.now()
            idle = not session.has_frames
            if not session.ready(span, now):
                return False
            self._send_announced(handoff, now, was_idle=idle)
            if handoff.running_checksums is not None:
                handoff.running_checksums.advance(session.count_ready_layers())
            return True

    def send_all(self, handoff: Handoff) -> None:
        session, handoff.is_whole = handoff.session, True
        with self._lock:
            session.ready_all(now := self._clock.now())
            if has_frames := session.has_frames:
                self._send_announced(handoff, now, was_idle=True)
            send_checksums = session.needs_checksums
        if send_checksums:
            self._finish_checksums(handoff)
        if not has_frames:
            self._resolve_ended([handoff])

    def wait_for_room(self, handoff: Handoff, seconds: float) -> bool:
        session = handoff.session
        with self._lock:
            self._num_blocked += 1
            try:
                return self._changed.wait_for(lambda: session.has_room or session.error is not None, seconds)
            finally:
                self._num_blocked -= 1

    def finish(self, handoff: Handoff) -> None:
        send_checksums = False
        with self._lock:
            if handoff.session.state is SessionState.OPEN:
                handoff.session.finish()
                send_checksums = handoff.session.needs_checksums
            self._propagate_failure(handoff)
        if send_checksums:
            self._finish_checksums(handoff)
        if handoff.session.state.ended:
            self._resolve_ended([handoff])

    def fail(self, handoff: Handoff, error: KvferryError) -> None:
        with self._lock:
            handoff.session.fail(error)
            self._propagate_failure(handoff)
        self._resolve_ended([handoff])

    def report(self, handoff: Handoff) -> HandoffReport:
        with self._lock:
            return handoff.session.report()

    def turn(self, seconds: float) -> None:
        """Run one polling iteration: wait up to ``seconds``, process completions and deadlines, and submit queued frames."""
        done = self.carrier.poll(seconds)
        with self._lock:
            if self._error is not None:
                return
            now = self._clock.now()
            touched, nbytes, latency = [], 0, 0.0
            for completion in done:
                touched.append(self._handle_completion(completion, now))
                nbytes, latency = nbytes + completion.bytes, max(latency, completion.seconds)
            if done and not self._pacer:
                self._sizer.record(nbytes, latency, now)
                self._scheduler.scale = self._sizer.scale
            for handoff in self._handoffs:
                if now >= handoff.deadline and not handoff.failing:
                    handoff.session.fail(handoff.session.late(replace(self.where, elapsed=now - handoff.opened_at)))
                    self._propagate_failure(handoff)
                    touched.append(handoff)
            self._send()
            is_idle = not self._handoffs and now - self._used_at >= IDLE_SECONDS
        if self.carrier.ended:
            fatal = [completion.status for completion in done if completion.status in _FATAL_STATUSES]
            self._handle_disconnect(fatal[0] if fatal else Status.PEER_LOST)
        if touched:
            self._resolve_ended(touched)
        if is_idle:
            self.end(CancelledByCallerError("the link was closed after its idle timeout", where=self.where), unless_used=True)

    def end(self, error: KvferryError, *, unless_used: bool = False) -> None:
        """Close the link and fail its hand-offs with ``error``.

        Does nothing if the link is already closed, or if ``unless_used`` is set and the link has hand-offs.
        """
        with self._lock:
            if self._error is not None or (unless_used and self._handoffs):
                return
            self._error = error
            self._scheduler = TrafficScheduler()
            self._control_messages.clear()
            self._changed.notify_all()
        self.carrier.end()  # Must precede the end of any hand-off, whose source blocks may then be reused.
        with self._lock:
            self._deferred = None
            freed = sum(credit for _, _, credit in self._in_flight.values())
            self._in_flight.clear()
            lost = list(self._handoffs)
            for handoff in lost:
                handoff.session.lose(error, self._clock.now())
        self._credit.give(freed)
        log.log(logging.WARNING if lost else logging.DEBUG, "link ended %s", shown(handoffs=len(lost), error=error))
        self._resolve_ended(lost)
        self._on_closed(self)

    def _handle_disconnect(self, status: Status = Status.PEER_LOST) -> None:
        """Close the link after its transport connection has failed."""
        self.end(self._error_of(status) or error_of(Status.PEER_LOST, self.where))

    def _error_of(self, status: Status) -> KvferryError | None:
        if status is Status.OK:
            return None
        cause = self.carrier.error if status in _FATAL_STATUSES else None
        return placed(cause, self.where) if cause is not None else error_of(status, self.where)

    def _handle_completion(self, completion: Completion, now: float) -> Handoff:
        """Account for a completed batch and return its hand-off. The caller must hold the lock."""
        handoff, nbytes, credit = self._in_flight.pop(completion.batch)
        self._scheduler.landed(handoff.traffic, nbytes)
        self._credit.give(credit)
        if completion.status is _OK:
            handoff.session.landed(completion.batch, None, now)
        else:
            handoff.session.landed(completion.batch, self._error_of(completion.status), now)
            self._propagate_failure(handoff)
        if completion.batch == handoff.oversized:
            handoff.oversized = 0
            if handoff.session.has_frames:
                self._scheduler.wait(handoff.traffic, handoff.namespace, handoff)
        return handoff

    def _send_announced(self, handoff: Handoff, now: float, *, was_idle: bool) -> None:
        """Submit or queue a hand-off's new frames. ``was_idle`` means that it had no others. The caller must hold the lock."""
        session, scheduler = handoff.session, self._scheduler
        is_clear = (
            was_idle and not (self._pacer or self._deferred or self._control_messages) and scheduler.is_clear(handoff.traffic)
        )
        if is_clear and session.has_frames and (nbytes := self._submit_frame(handoff, now)) is not None:
            scheduler.count_frame(handoff.traffic, nbytes)
        if not is_clear or session.has_frames:
            if was_idle and session.has_frames and not handoff.oversized:
                scheduler.wait(handoff.traffic, handoff.namespace, handoff)
            self._send()

    def _finish_checksums(self, handoff: Handoff) -> None:
        """Compute and send the checksums of a hand-off whose pages have all been announced."""
        send = partial(self._send_checksums, handoff)
        if handoff.running_checksums is not None:
            if (checksums := handoff.running_checksums.finish(send)) is not None:
                send(checksums)
        elif handoff.summing is not None:
            handoff.summing(send)

    def _send_checksums(self, handoff: Handoff, checksums: Sequence[int]) -> None:
        """Send the source checksums to the peer, unless the hand-off has failed or ended."""
        with self._lock:
            if not handoff.session.needs_checksums:
                return
            grant = handoff.ticket.grant
            for first in range(0, len(checksums), MAX_CHECKSUMS):
                values = tuple(checksums[first : first + MAX_CHECKSUMS])
                if getattr(self.carrier, "needs_placed_checksums", False):  # Only links with several streams have it.
                    values = PlacedChecksums(values, checked_blocks(handoff.ticket.layout, grant)[first])
                self._control_messages.append(encode(Checksums(grant.grant, grant.epoch, values)))
            handoff.session.vouched()
            self._send()
            if self._control_messages:
                self.carrier.wake()  # The polling thread retries the unsent messages.
        if handoff.session.state.ended:
            self._resolve_ended([handoff])

    def _propagate_failure(self, handoff: Handoff) -> None:
        """If ``handoff`` has just failed, cancel its batches and notify the peer once. The caller must hold the lock."""
        session = handoff.session
        if session.error is None or handoff.failing or self._error is not None:
            return
        handoff.failing = True
        self._scheduler.leave(handoff.traffic, handoff.namespace, handoff)
        if self._deferred is not None and self._deferred.id in session.on_way:
            deferred, self._deferred = self._deferred, None
            self._handle_completion(Completion(deferred.id, Status.CANCELLED, 0, 0.0), self._clock.now())
        for batch in session.on_way:
            self.carrier.cancel(batch)
        grant = handoff.ticket.grant
        self._control_messages.append(encode(Fail(grant.grant, grant.epoch, session.error)))
        self._send()
        self._changed.notify_all()

    def _resolve_ended(self, handoffs: Iterable[Handoff]) -> None:
        """Remove any of ``handoffs`` that have ended and resolve their futures."""
        ended = []
        with self._lock:
            for handoff in handoffs:
                if handoff.session.state.ended and handoff in self._handoffs:
                    del self._handoffs[handoff]
                    ended.append(handoff)
            if ended:
                self._used_at = self._clock.now()
            if self._num_blocked:
                self._changed.notify_all()
        for handoff in ended:
            handoff.resolve()

    def _send(self) -> None:
        """Submit control messages, then frames in scheduler order, while there is capacity. The caller must hold the lock."""
        self._throttled_until = math.inf
        while self._control_messages and self.carrier.note(self._control_messages[0]):
            self._control_messages.popleft()
        if self._deferred is not None:
            if not self.carrier.submit(self._deferred):
                return
            self._deferred = None
        while self._deferred is None and (handoff := self._scheduler.next()) is not None:
            if (nbytes := self._submit_frame(handoff, self._clock.now())) is None:
                break
            if handoff.session.has_frames and not handoff.oversized:
                self._scheduler.wait(handoff.traffic, handoff.namespace, handoff)
            self._scheduler.sent(handoff.traffic, handoff.namespace, nbytes)

    def _submit_frame(self, handoff: Handoff, now: float) -> int | None:
        """Submit a hand-off's next frame and return the bytes that it counts for, or None if the cap or credit delays it."""
        session, scale = handoff.session, 1 if handoff.traffic is TrafficClass.BACKGROUND else self._sizer.scale
        largest = self._choose_oversize(handoff) if handoff.is_whole and session.count_queued_frames() > scale else 0
        is_oversized, scale = largest > scale, max(largest, scale)
        session.scale_frames(scale)
        nbytes = session.next_bytes
        credit, counted = nbytes // scale, 0 if is_oversized else nbytes
        if self._pacer and self._throttle(self._pacer, nbytes):
            return None
        if not self._credit.take(credit, self.carrier.wake, first=not self._in_flight):
            return None
        if self._pacer:
            self._pacer.consume(nbytes)
        batch = self._dequeue_batch(handoff, counted, credit, now)
        if is_oversized:
            handoff.oversized = batch.id
        if not self.carrier.submit(batch):
            self._deferred = batch
        if self._num_blocked:
            self._changed.notify_all()
        return counted

    def _choose_oversize(self, handoff: Handoff) -> int:
        """Return the scale of an oversized frame if frames would have nothing to arbitrate, and otherwise 0.

        Such a frame is the hand-off's last until it completes, and does not count toward the link's bytes in flight. A later
        hand-off is therefore admitted at once, and the transport interleaves their slices.
        """
        if self._pacer or self._has_weights or len(self._handoffs) > _MAX_OVERSIZED:
            return 0
        is_alike = all(each.namespace == handoff.namespace and each.traffic is TrafficClass.HANDOFF for each in self._handoffs)
        return choose_oversize(handoff.plans.run_bytes) if is_alike else 0

    def _throttle(self, pacer: Pacer, nbytes: int) -> bool:
        """Return whether the rate cap delays the next frame, and if so, have the polling thread retry it."""
        now = self._clock.now()
        is_background = all(each.traffic is TrafficClass.BACKGROUND for each in self._handoffs if each.session.has_frames)
        if (start := pacer.schedule(nbytes, now, is_background=is_background)) <= now:
            return False
        self._throttled_until = start
        if start < self._sleeps_until:
            self.carrier.wake()
        return True

    def _dequeue_batch(self, handoff: Handoff, nbytes: int, credit: int, now: float) -> Batch:
        """Dequeue a hand-off's next frame, mark it as in flight and return its batch."""
        self._last_batch_id += 1
        batch_id = self._last_batch_id
        span = handoff.session.take(batch_id, now)
        if not self._in_flight:
            self._sizer.start(now)
        self._in_flight[batch_id] = (handoff, nbytes, credit)
        grant = handoff.ticket.grant
        ((src_offsets, dst_offsets), lengths), steps = handoff.plans.of(span)
        scope, tag = Scope(grant.grant, grant.epoch), _TAG.pack(span.first_layer, span.layers, span.first_token, span.tokens)
        return Batch(batch_id, Op.WRITE, src_offsets, dst_offsets, lengths, scope, tag, 0, 0, handoff.traffic, math.inf, *steps)

    def _run(self) -> None:
        try:
            while not self.ended:
                self.turn(self.patience())
        except Exception as error:  # Top of the thread: no caller can report the error.
            log.exception("unexpected error in link thread %s", shown(peer=self.target))
            self.end(InternalError("sending pages failed", where=self.where, why=f"{type(error).__name__}: {error}"))

    def patience(self) -> float:
        """Return the timeout in seconds for the next :meth:`turn`, and record it so that an earlier deadline wakes the link."""
        with self._lock:
            now = self._clock.now()
            until = min(
                now + (_RETRY_SECONDS if self._control_messages or self._deferred else _IDLE_POLL_SECONDS), self._throttled_until
            )
            if now < self._last_deadline < until:  # The next hand-off with as short a timeout then needs no wake-up.
                until = self._last_deadline
            for handoff in self._handoffs:
                if handoff.deadline < until and not handoff.failing:
                    until = handoff.deadline
            self._sleeps_until = max(now, until)
            return self._sleeps_until - now
