"""A multi-stream link that reconnects failed streams while the others keep transferring.

Control messages (notes) are not acknowledged, so a stream failure can lose them. All recent ones are resent after a failure.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random

from kvferry.clock import Clock
from kvferry.common.backoff import compute_delay
from kvferry.common.logs import shown
from kvferry.errors import KvferryError, MemoryUnavailableError, OverloadedError, PeerUnavailableError, Stage, Where
from kvferry.transfer import native
from kvferry.transfer.send.connect import unreached
from kvferry.transfer.setup_threads import OUTBOUND
from kvferry.transfer.transport import Completion
from kvferry.transfer.transports.native_link import NativeLink
from kvferry.types import NodeAddress, Path

log = logging.getLogger(__name__)

RESUME_SECONDS = 0.5
"""Time that a link survives with no connected stream. The peer uses the same grace period."""

# When one of a link's connections fails, the control messages up to this age are sent again, because they may have been lost.
# Older ones have arrived, since TCP_USER_TIMEOUT (see sockets.py) detects a failure within 10 s, and RDMA detects it sooner.
_RESEND_WINDOW_SECONDS = 12.0
_MAX_RECENT_NOTES = 4096
# Control messages are resent in small groups at this interval, because a large burst would trigger the peer's flood protection.
_RESEND_INTERVAL_SECONDS = 0.02
_MAX_RESENDS_PER_POLL = 64
_REDIAL_SECONDS = 1.0
_MIN_DIAL_SECONDS = 0.05
_INITIAL_BACKOFF_SECONDS = 0.02
_MAX_BACKOFF_SECONDS = 5.0


class ReconnectingLink(NativeLink):
    """A link to a peer that replaces its failed streams (TCP connections or queue pairs) in the background, one at a time.

    The callback ``join(stream, seconds)`` must connect the stream with that index within that timeout, or raise. Subclasses can
    override how connected streams are counted (:meth:`left`), how failed ones are (:meth:`broke`), and when another is needed
    (:meth:`lacks_one`).

    Attributes:
        needs_placed_checksums: Whether each message with KV checksums must give the index of the first block that it covers. It
            must, because messages can be repeated or reordered after a stream fails.
    """

    needs_placed_checksums = True

    def __init__(
        self,
        link: native.Link,
        target: NodeAddress,
        path: Path,
        join: Callable[[int, float], None],
        clock: Clock,
    ) -> None:
        super().__init__(link, "")
        self._target = target
        self._path = path
        self._next_stream = 0
        self._connect_stream = join
        self._clock = clock
        self._lock = threading.Lock()
        self._target_streams = 0
        self._redialing = False
        # While all of the link's connections are down, this is the deadline for restoring one before the link fails.
        self._lost_at: float | None = None
        self._next_dial: Future[None] | None = None
        self._stopped = threading.Event()
        self._error: KvferryError | None = None
        # These control messages were sent, but may not have been delivered.
        self._recent_notes: deque[tuple[float, bytes]] = deque(maxlen=_MAX_RECENT_NOTES)
        # The control messages to send again, because a failed stream may have lost them.
        self._resend_queue: deque[bytes] = deque()

    @property
    def error(self) -> KvferryError | None:
        return self._error

    @property
    def max_poll_interval(self) -> float:
        """The longest time in seconds that may pass before the next :meth:`poll`, even if nothing completes."""
        return _RESEND_INTERVAL_SECONDS if self._resend_queue else math.inf

    def left(self) -> int:
        """Return the number of connected streams."""
        return self._link.streams

    def broke(self) -> int:
        """Return the number of streams that have failed since the last call."""
        return self._link.broken_streams()

    def lacks_one(self) -> bool:
        """Return whether the link has fewer working connections (streams) than it should have."""
        return self.left() < self._target_streams

    def connect(self, streams: int, seconds: float, spare: int = 0) -> None:
        """Open the link's parallel connections (streams) to the peer. On failure, close the link and raise the cause.

        Args:
            streams: The desired number of streams. Fewer, but at least one, are accepted if the device runs out of resources.
            seconds: The timeout for all streams together.
            spare: How many times to retry with another pair of local and remote addresses if the peer is unreachable.
        """
        deadline = self._clock.now() + seconds
        self._target_streams = streams
        try:
            while self._next_stream < streams:
                try:
                    self._connect_stream(self._next_stream, max(0.001, deadline - self._clock.now()))
                except PeerUnavailableError as error:
                    # Retry on another route only in the first half of the timeout, which leaves the rest for a fallback such as
                    # TCP.
                    if spare and unreached(error) and self._clock.now() < deadline - seconds / 2:
                        log.warning("retrying stream on another route %s", shown(peer=self._target, error=error))
                        spare -= 1
                    elif self._accept_fewer_streams(error) or self._defer_stream(error):
                        return
                    else:
                        raise
                else:
                    self._next_stream += 1
        except BaseException:
            self.end()
            raise

    def note(self, data: bytes) -> bool:
        now = self._clock.now()
        with self._lock:
            while self._recent_notes and now - self._recent_notes[0][0] > _RESEND_WINDOW_SECONDS:
                self._recent_notes.popleft()
            accepted = super().note(data)
            if accepted:
                self._recent_notes.append((now, data))
        return accepted

    def poll(self, seconds: float) -> list[Completion]:
        done = super().poll(seconds and min(seconds, self.max_poll_interval))
        broken = self.broke()
        if broken and not self._stopped.is_set():
            with self._lock:
                self._resend_queue.extend(data for _, data in self._recent_notes)
                self._recent_notes.clear()
            # Log a closed connection at INFO instead of WARNING if its replacement is already up, as after a deliberate switch to
            # a better port.
            is_replaced = self.left() >= self._target_streams
            level = logging.INFO if is_replaced else logging.WARNING
            log.log(level, "streams disconnected %s", shown(peer=self._target, broken=broken, left=self.left()))
            self._start_reconnect()
        if self._resend_queue:
            for _ in range(min(len(self._resend_queue), _MAX_RESENDS_PER_POLL)):
                if not self.note(self._resend_queue[0]):
                    break
                self._resend_queue.popleft()
        return done

    def end(self) -> None:
        self._stopped.set()
        super().end()

    def fail(self, error: KvferryError) -> None:
        """End the link, and fail its transfers with ``error``."""
        if not self._stopped.is_set():
            self._error = error
        self.end()

    def _start_reconnect(self) -> None:
        """Start replacing the link's failed connections in the background.

        If a retry is already scheduled but the link has no connection left, run it now instead of after its backoff.
        """
        with self._lock:
            is_lost = not self.left()
            if is_lost and self._lost_at is None:
                self._lost_at = self._clock.now() + RESUME_SECONDS
            if self._redialing and not (is_lost and self._next_dial and self._next_dial.cancel()):
                return
            self._redialing = True
        self._schedule_dial(0, 0.0)

    def _schedule_dial(self, num_failures: int, delay: float) -> None:
        """Queue an attempt to add one connection (stream) to this link.

        If the link has no connection left, the attempt has priority over those of other links that still work.
        """
        dial = partial(self._redial, num_failures)
        with self._lock:
            is_urgent = not self.left()
            job = self._next_dial = OUTBOUND.submit(self._target.incarnation, dial, is_urgent=is_urgent, delay=delay)
        job.add_done_callback(self._check_dial)

    def _check_dial(self, job: Future[None]) -> None:
        # The background reconnect job retries transient errors itself. An exception from it is permanent, as when the peer has
        # rejected the connection or closed the link, so fail the whole link.
        if not job.cancelled() and (error := job.exception()):
            self._fail(error)

    def _redial(self, num_failures: int) -> None:
        """Try to reopen one of the link's connections, and schedule another attempt if it still has too few.

        The attempts stop once the peer counts as lost.
        """
        if not self._continue_redialing():
            return
        with self._lock:
            lost_at = self._lost_at = None if self.left() else self._lost_at or self._clock.now() + RESUME_SECONDS
        timeout = _REDIAL_SECONDS if lost_at is None else max(_MIN_DIAL_SECONDS, lost_at - self._clock.now())
        delay = 0.0
        try:
            self._connect_stream(self._next_stream, timeout)
        except PeerUnavailableError as error:
            if not self._accept_fewer_streams(error):
                if lost_at is not None and not self.left() and (self._clock.now() >= lost_at or not unreached(error)):
                    raise
                num_failures += 1
                delay = min(redial_pause(num_failures, Random()), math.inf if self.left() else RESUME_SECONDS / 5)
        else:
            log.info("stream reconnected %s", shown(peer=self._target, streams=self.left()))
            num_failures = 0
            self._lost_at = None
            self._next_stream += 1
        if self._continue_redialing():
            self._schedule_dial(num_failures, delay)

    def _accept_fewer_streams(self, error: BaseException) -> bool:
        """Stop adding connections to this link if ``error`` shows that a device is out of resources.

        Return whether the link continues with the connections that it has, which requires at least one.
        """
        num_streams = self.left()
        if not num_streams or not isinstance(error.__cause__, (MemoryUnavailableError, OverloadedError)):
            return False
        if num_streams < self._target_streams:
            self._target_streams = num_streams
            self._detail = f"streams: {num_streams}, limited by device resources"
        log.warning("link has fewer streams than configured %s", shown(peer=self._target, streams=num_streams, error=error))
        return True

    def _defer_stream(self, error: PeerUnavailableError) -> bool:
        """Return whether the link may start although one of its initial connections failed with ``error``.

        By default it may not. A subclass that returns True must open the missing connection later.
        """
        return False

    def _continue_redialing(self) -> bool:
        with self._lock:
            self._redialing = not self._stopped.is_set() and self.lacks_one()
            return self._redialing

    def _fail(self, error: BaseException) -> None:
        where = Where(stage=Stage.HANDOFF, peer=str(self._target), path=self._path)
        # Leave the last attempt's troubleshooting hint out of the error. It would mislead, because that attempt may have
        # failed only for lack of time.
        cause = f"{error.what}: {error.why}".removesuffix(": ") if isinstance(error, KvferryError) else error
        self.fail(PeerUnavailableError("the peer was lost", where=where, why=f"reconnecting failed: {cause}"))


def redial_pause(attempt: int, random: Random) -> float:
    """Return the delay in seconds before retry ``attempt`` (from 1), using capped exponential backoff with jitter."""
    max_delay = compute_delay(attempt, _INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
    return max_delay * random.uniform(0.5, 1.0)
