"""Runs the outgoing KV hand-offs on one connection (link) to a peer sidecar.

KV is sent in writes called *frames*. When a thread reports that pages are computed, it sends them itself if the link has
capacity, and otherwise queues them. Polling threads send the queued frames, handle completions and enforce deadlines.

:mod:`.transmitter` submits the frames, :mod:`.open_handoffs` tracks unfinished hand-offs, and :mod:`.checksum_sender` sends their
checksums. :mod:`.block_sends` is the fast path for a transfer that fits in one frame.

One lock guards the state of the link, its transmitter and its hand-offs. Callbacks run and futures resolve outside that lock.
"""

from __future__ import annotations

import copy
import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse
from types import MappingProxyType

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import CancelledByCallerError, InternalError, KvferryError, Stage, Where
from kvferry.handoff import HandoffReport, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.layout import Layout
from kvferry.native.status import Status
from kvferry.transfer.integrity.checksummer import RunningChecksums
from kvferry.transfer.plan import Plans
from kvferry.transfer.polling import start_polling
from kvferry.transfer.send.block_sends import BlockSend, BlockSender
from kvferry.transfer.send.checksum_sender import ChecksumSender
from kvferry.transfer.send.connect import placed
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.handoff import Handoff, OnEnd, StartChecksums
from kvferry.transfer.send.open_handoffs import OpenHandoffs
from kvferry.transfer.send.rate_limit import RateLimiter
from kvferry.transfer.send.session import Session, SessionState
from kvferry.transfer.transport import TrafficClass, TransportLink, error_of
from kvferry.types import BlockId, NodeAddress, Path

IDLE_SECONDS = 600.0
"""Idle time after which a link is closed, to release the queue pairs or sockets on both sides."""

log = logging.getLogger(__name__)

# Interval at which an idle link checks its peer. Completions and failures interrupt the wait.
_IDLE_POLL_SECONDS = 5.0
_OK = Status.OK
_FATAL_STATUSES = (Status.PEER_LOST, Status.MALFORMED)


class Link:
    """Schedules outgoing KV transfers over one connection to a peer process. A restarted peer needs a new link.

    The link makes progress only when :meth:`turn` is called. After :meth:`start`, this process's polling threads call it
    repeatedly.

    Args:
        carrier: The connection to the peer ``target``. The link takes ownership of it.
        path: The connection's transport, such as RDMA or TCP.
        credit: The limit on bytes in flight, shared with other links.
        told: A callback that receives the link after it has closed.
        weights: Fair-queueing weights by cache namespace. The default weight is 1.
        missed: The reason why a faster transport was not used, if any.
        limiter: The bandwidth limit, shared with other links. Shared memory is exempt.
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
        self._on_closed = told
        self._fallback_reason = missed
        self._shared = OpenHandoffs(carrier, clock, credit, weights, None if path is Path.SHM else limiter)
        self._checksum_sender = ChecksumSender(self._shared)
        self._block_sender = BlockSender(self._shared, self._checksum_sender, source, layout)
        self._lock = self._shared.lock
        self._handoffs = self._shared.handoffs
        self._transmitter = self._shared.transmitter
        self._sends = self._block_sender.in_flight
        self._timer: Callable[[], float] = lambda: math.inf
        self._timer_at = math.inf
        self._polled: threading.Event | None = None  # This event is set once the link has been polled for the last time.

    @property
    def where(self) -> Where:
        return Where(stage=Stage.HANDOFF, peer=str(self.target), path=self.path)

    @property
    def detail(self) -> str:
        """The reasons why this link is slower than expected, or an empty string."""
        missed = self._fallback_reason
        slow = self.carrier.detail
        return f"{missed}; {slow}" if missed and slow else missed or slow

    @property
    def ended(self) -> bool:
        return self._shared.error is not None

    @property
    def idle_since(self) -> float | None:
        """The time at which the link became idle, or None while it has hand-offs."""
        return None if self._handoffs or self._sends else self._shared.used_at

    @property
    def is_alive(self) -> bool:
        """Whether the link has been started and is still being polled."""
        return self._polled is not None and not self._polled.is_set()

    def start(self) -> None:
        """Start polling this connection in the background, to process completions and submit queued writes until it closes."""
        self._polled = start_polling(getattr(self.carrier, "native_link", None), self._take_turn)

    def join(self) -> None:
        """Wait until polling of a closed link has stopped. Return at once if it never started."""
        if self._polled is not None:
            self._polled.wait()

    def set_timer(self, seconds: float, callback: Callable[[], float]) -> None:
        """Call ``callback`` on the polling thread after ``seconds``, even if the link is idle.

        The callback returns the seconds until its next call.
        """
        self._timer = callback
        self._timer_at = self._clock.now() + seconds
        self.carrier.wake()

    def explain_fallback(self, reason: str) -> None:
        """Update the text with which transfer reports explain why this link does not use a faster path, such as RDMA."""
        self._fallback_reason = reason

    def mark_used(self) -> None:
        """Restart the idle timeout."""
        self._shared.used_at = self._clock.now()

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
        """Start sending one request's KV over this link. If the link has closed, raise the error that closed it.

        If the receiver requests checksums, pass one of the following arguments.

        Args:
            summing: Hashes all source pages at the end of the transfer.
            running: Hashes the source pages incrementally, as they become ready.
        """
        session = Session(self._layout, ticket, self._source, self.path, self.detail, self._transmitter.get_frame_bytes(traffic))
        handoff = Handoff(self, session, ticket, plans, self._clock.now(), deadline, traffic, namespace, summing, on_end)
        handoff.running_checksums = running
        if self.carrier.ended:
            self._handle_disconnect()
        with self._lock:
            if self._shared.error is not None:
                raise copy.copy(self._shared.error) from self._shared.error.__cause__
            self.promote_sends()
            self._handoffs[handoff] = None
            self._shared.last_deadline = deadline
            needs_wakeup = deadline < self._transmitter.sleeps_until
        if needs_wakeup:
            self.carrier.wake()
        return handoff

    def send_blocks(
        self,
        ticket: Ticket,
        blocks: Sequence[BlockId],
        seconds: float,
        namespace: Namespace,
        checksums: RunningChecksums | None,
        on_end: OnEnd,
        traffic: TrafficClass = TrafficClass.HANDOFF,
    ) -> BlockSend | None:
        """Send ``blocks`` to the destination blocks that ``ticket`` names, in a single write.

        Return None if this fast path does not apply, for example because the link is busy or a block is partial. The caller must
        then use :meth:`open`, whose hand-off splits the KV into several writes and queues them.
        """
        return self._block_sender.submit(self, ticket, blocks, seconds, namespace, checksums, on_end, traffic)

    def promote_sends(self) -> None:
        """Give each transfer that was sent as a single write a full :class:`Handoff` object.

        Such transfers start without one for speed, but need it to handle an abort or a failure.
        """
        with self._lock:
            if self._sends:
                self._block_sender.promote()

    def ready(self, handoff: Handoff, span: PagesReady) -> bool:
        with self._lock:
            session = handoff.session
            now = self._clock.now()
            idle = not session.has_frames
            if not session.ready(span, now):
                return False
            self._transmitter.send_announced(handoff, now, was_idle=idle)
            if handoff.running_checksums is not None:
                handoff.running_checksums.advance(session.count_ready_layers())
            return True

    def send_all(self, handoff: Handoff) -> None:
        session = handoff.session
        handoff.is_whole = True
        with self._lock:
            session.ready_all(now := self._clock.now())
            if has_frames := session.has_frames:
                self._transmitter.send_announced(handoff, now, was_idle=True)
            send_checksums = self._checksum_sender.claim(handoff)
        if send_checksums:
            self._checksum_sender.finish(handoff)
        if not has_frames:
            self._shared.resolve_ended([handoff])

    def wait_for_room(self, handoff: Handoff, seconds: float) -> bool:
        session = handoff.session
        with self._lock:
            self._transmitter.num_blocked += 1
            try:
                return self._shared.changed.wait_for(lambda: session.has_room or session.error is not None, seconds)
            finally:
                self._transmitter.num_blocked -= 1

    def finish(self, handoff: Handoff) -> None:
        send_checksums = False
        with self._lock:
            if handoff.session.state is SessionState.OPEN:
                handoff.session.finish()
                send_checksums = self._checksum_sender.claim(handoff)
            self._shared.propagate_failure(handoff)
        if send_checksums:
            self._checksum_sender.finish(handoff)
        if handoff.session.state.ended:
            self._shared.resolve_ended([handoff])

    def fail(self, handoff: Handoff, error: KvferryError) -> None:
        with self._lock:
            handoff.session.fail(error)
            self._shared.propagate_failure(handoff)
        self._shared.resolve_ended([handoff])

    def report(self, handoff: Handoff) -> HandoffReport:
        with self._lock:
            return handoff.session.report()

    def turn(self, seconds: float) -> None:
        """Run one polling iteration: wait up to ``seconds``, process completions and deadlines, and submit queued frames."""
        done = self.carrier.poll(seconds)
        # If the connection has ended, collect its remaining completions too, because their statuses tell why it ended.
        if has_ended := self.carrier.ended:
            done = [*done, *self.carrier.poll(0.0)]
        elif done and not self._handoffs:
            done = list(filterfalse(self._block_sender.end, done))
        with self._lock:
            if self._shared.error is not None:
                return
            now = self._clock.now()
            if self._sends and (done or any(now >= send.deadline for send in self._sends.values())):
                self.promote_sends()
            touched = []
            nbytes = 0
            latency = 0.0
            for completion in done:
                error = None if completion.status is _OK else self._error_of(completion.status)
                touched.append(self._shared.complete(completion.batch, error, now))
                nbytes = nbytes + completion.bytes
                latency = max(latency, completion.seconds)
            if done:
                self._transmitter.record_rate(nbytes, latency, now)
            for handoff in self._handoffs:
                if now >= handoff.deadline and not handoff.failing:
                    handoff.session.fail(handoff.session.late(replace(self.where, elapsed=now - handoff.opened_at)))
                    self._shared.propagate_failure(handoff)
                    touched.append(handoff)
            self._transmitter.send()
            due = list(filter(self._checksum_sender.claim, touched))
            is_idle = not self._handoffs and now - self._shared.used_at >= IDLE_SECONDS
        if has_ended:
            fatal = [completion.status for completion in done if completion.status in _FATAL_STATUSES]
            self._handle_disconnect(fatal[0] if fatal else Status.PEER_LOST)
        for handoff in due:
            self._checksum_sender.finish(handoff)
        if touched and self._handoffs:
            self._shared.resolve_ended(touched)
        if now >= self._timer_at:
            self._timer_at = now + self._timer()
        if is_idle:
            self.end(CancelledByCallerError("the link was closed after its idle timeout", where=self.where), unless_used=True)

    def end(self, error: KvferryError, *, unless_used: bool = False) -> None:
        """Close the link and fail its hand-offs with ``error``.

        Does nothing if the link is already closed, or if ``unless_used`` is set and the link has hand-offs.
        """
        with self._lock:
            self.promote_sends()
            if self._shared.error is not None or (unless_used and self._handoffs):
                return
            self._shared.error = error
            self._transmitter.stop()
            self._shared.changed.notify_all()
        # Close the connection before ending any hand-off, because the source blocks of an ended hand-off may be reused.
        self.carrier.end()
        with self._lock:
            self._transmitter.release()
            lost = list(self._handoffs)
            for handoff in lost:
                handoff.session.lose(error, self._clock.now())
        log.log(logging.WARNING if lost else logging.DEBUG, "link ended %s", shown(handoffs=len(lost), error=error))
        self._shared.resolve_ended(lost)
        self._on_closed(self)

    def _handle_disconnect(self, status: Status = Status.PEER_LOST) -> None:
        """Close the link after its transport connection has failed."""
        self.end(self._error_of(status) or error_of(Status.PEER_LOST, self.where))

    def _error_of(self, status: Status) -> KvferryError | None:
        if status is Status.OK:
            return None
        cause = self.carrier.error if status in _FATAL_STATUSES else None
        return placed(cause, self.where) if cause is not None else error_of(status, self.where)

    def _take_turn(self, seconds: float) -> float | None:
        try:
            self.turn(seconds)
        except Exception as error:  # Log the error here, because a polling thread has no caller that could report it.
            log.exception("unexpected error while polling a link %s", shown(peer=self.target))
            self.end(InternalError("sending pages failed", where=self.where, why=f"{type(error).__name__}: {error}"))
        return None if self._shared.error is not None else self.patience()

    def patience(self) -> float:
        """Return how many seconds the thread that polls this link may sleep.

        The wake-up time is also recorded, so that the thread can be woken early if a new hand-off has an earlier deadline.
        """
        with self._lock:
            now = self._clock.now()
            interval = min(_IDLE_POLL_SECONDS, getattr(self.carrier, "max_poll_interval", math.inf))
            until = min(now + interval, self._transmitter.get_retry_time(now), self._timer_at)
            # A new hand-off must wake the polling thread if its deadline falls within the thread's sleep. To avoid that cost,
            # sleep no later than the previous hand-off's deadline, even if it has ended. New hand-offs with the same timeout
            # expire after that.
            if now < self._shared.last_deadline < until:
                until = self._shared.last_deadline
            for handoff in self._handoffs:
                if handoff.deadline < until and not handoff.failing:
                    until = handoff.deadline
            for send in self._sends.values():
                until = min(until, send.deadline)
            self._transmitter.sleeps_until = max(now, until)
            return self._transmitter.sleeps_until - now
