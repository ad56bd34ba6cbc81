"""Decides which KV to send next on a connection to a peer, and submits it to the transport.

Each hand-off is cut into batched writes, called frames, so that concurrent hand-offs can take turns. A frame waits until the
sidecar's limits on bytes in flight and on the send rate allow it.
"""

from __future__ import annotations

import math
import struct
import threading
from collections import deque
from collections.abc import Collection, Mapping

from kvferry.clock import Clock
from kvferry.keys import Namespace
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.frame_size import FrameSizer, choose_oversize
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.rate_limit import Pacer, RateLimiter
from kvferry.transfer.send.scheduler import TrafficScheduler, frame_bytes
from kvferry.transfer.send.session import FRAME_BYTES
from kvferry.transfer.transport import Batch, Op, Scope, TrafficClass, TransportLink

TAG = struct.Struct("<4I")
"""The format of a frame's tag, which tells the receiver the layers and tokens in it. It has the fields of ``PagesReady``."""

# Delay before resubmitting to a full transport queue, unless a completion arrives first.
_RETRY_SECONDS = 0.02
_MAX_OVERSIZED = 4
_HANDOFF = TrafficClass.HANDOFF


class Transmitter:
    """The send queue that all hand-offs on one link to a peer share. Use it only under the link's lock.

    Attributes:
        control_messages: Encoded checksum and failure messages, which are sent before any queued KV.
        num_blocked: The number of threads that are waiting for room to queue more KV.
        sleeps_until: When the link will next be polled. Code that adds work which is due earlier must wake the polling thread.
    """

    def __init__(
        self,
        carrier: TransportLink,
        clock: Clock,
        credit: Credit,
        weights: Mapping[Namespace, float],
        limiter: RateLimiter | None,
        handoffs: Collection[Handoff],
        changed: threading.Condition,
    ) -> None:
        self.control_messages: deque[bytes] = deque()
        self.num_blocked = 0
        self.sleeps_until = -math.inf
        self._carrier = carrier
        self._clock = clock
        self._credit = credit
        self._handoffs = handoffs
        self._changed = changed
        self._pacer = Pacer(limiter) if limiter else None
        self._throttled_until = math.inf  # A frame that the rate cap has delayed is retried at this time.
        self._scheduler: TrafficScheduler[Handoff] = TrafficScheduler(weights)
        self._has_weights = bool(weights)
        # A write that the transport did not accept because its queue was full. It is submitted again later.
        self._deferred: Batch | None = None
        # Maps the ID of each batched write to (its hand-off, bytes charged to this connection's in-flight limit, bytes charged to
        # the sidecar-wide limit).
        self._in_flight: dict[int, tuple[Handoff, int, int]] = {}
        self._sizer = FrameSizer()
        self._last_batch_id = 0

    def get_frame_bytes(self, traffic: TrafficClass) -> int:
        """Return the size in bytes of the writes (frames) into which a new hand-off's KV is split."""
        return min(frame_bytes(traffic), self._pacer.limiter.max_frame_bytes) if self._pacer else frame_bytes(traffic)

    def send_announced(self, handoff: Handoff, now: float, *, was_idle: bool) -> None:
        """Send the pages of ``handoff`` that have just become ready, or queue them if the link is busy.

        ``was_idle`` means that the hand-off had no unsent pages before, and is therefore not in the scheduler's queue yet.
        """
        session = handoff.session
        scheduler = self._scheduler
        is_clear = (
            was_idle and not (self._pacer or self._deferred or self.control_messages) and scheduler.is_clear(handoff.traffic)
        )
        if is_clear and session.has_frames and (nbytes := self._submit_frame(handoff, now)) is not None:
            scheduler.count_frame(handoff.traffic, nbytes)
        if not is_clear or session.has_frames:
            if was_idle and session.has_frames and not handoff.oversized:
                scheduler.wait(handoff.traffic, handoff.namespace, handoff)
            self.send()

    def send(self) -> None:
        """Submit the queued control messages and then batches of KV writes, until the transport or a send limit blocks.

        The link's scheduler chooses which hand-off sends the next batch.
        """
        self._throttled_until = math.inf
        while self.control_messages and self._carrier.note(self.control_messages[0]):
            self.control_messages.popleft()
        if self._deferred is not None:
            if not self._carrier.submit(self._deferred):
                return
            self._deferred = None
        while self._deferred is None and (handoff := self._scheduler.next()) is not None:
            if (nbytes := self._submit_frame(handoff, self._clock.now())) is None:
                break
            if handoff.session.has_frames and not handoff.oversized:
                self._scheduler.wait(handoff.traffic, handoff.namespace, handoff)
            self._scheduler.sent(handoff.traffic, handoff.namespace, nbytes)

    def reserve_unqueued(self, num_others: int) -> int:
        """Return a batch ID for a write that bypasses the send queue, or 0 if the write must be queued.

        It must be queued if the link is busy, or has a rate limit or tenant weights to enforce. ``num_others`` is the number of
        bypassing writes that are already in flight.
        """
        if self._handoffs or self._pacer or self.control_messages or num_others >= _MAX_OVERSIZED or self._has_weights:
            return 0
        self._last_batch_id += 1
        return self._last_batch_id

    def submit_unqueued(self, batch: Batch, nbytes: int, now: float, *, is_first: bool) -> bool:
        """Submit a write straight to the transport, bypassing the send queue. Return False if the link has no capacity for it.

        The write counts toward the limits on bytes in flight. To release those bytes, call :meth:`end_unqueued` when it
        completes, or pass it to a hand-off with :meth:`adopt`.
        """
        counted, credit = _measure_unqueued(nbytes)
        if not (is_first or self._scheduler.is_clear(batch.traffic)):
            return False
        if not self._credit.take(credit, self._carrier.wake, first=is_first):
            return False
        self._scheduler.count_frame(batch.traffic, counted)
        if not self._carrier.submit(batch):
            self.end_unqueued(nbytes, batch.traffic)
            return False
        if is_first:
            self._sizer.start(now)
        return True

    def end_unqueued(self, nbytes: int, traffic: TrafficClass = _HANDOFF) -> None:
        counted, credit = _measure_unqueued(nbytes)
        self._scheduler.landed(traffic, counted)
        self._credit.give(credit)

    def adopt(self, batch: int, handoff: Handoff, nbytes: int) -> None:
        """Track a write that was submitted without being queued here, so that its completion is reported to ``handoff``."""
        self._in_flight[batch] = handoff, *_measure_unqueued(nbytes)

    def complete(self, batch: int) -> Handoff:
        """Stop counting a completed batch toward the limits on bytes in flight, and return its hand-off."""
        handoff, nbytes, credit = self._in_flight.pop(batch)
        self._scheduler.landed(handoff.traffic, nbytes)
        self._credit.give(credit)
        return handoff

    def end_oversized(self, handoff: Handoff) -> None:
        """Resume sending a hand-off's pages after its oversized write has completed.

        A hand-off sends nothing else while a write above the usual size limit is in flight.
        """
        handoff.oversized = 0
        if handoff.session.has_frames:
            self._scheduler.wait(handoff.traffic, handoff.namespace, handoff)

    def record_rate(self, nbytes: int, latency: float, now: float) -> None:
        """Update the link's measured throughput, which determines how much KV is sent in each write (frame).

        ``nbytes`` is the total size of the writes that have just completed, and ``latency`` is the slowest one's duration in
        seconds.
        """
        if not self._pacer:
            self._sizer.record(nbytes, latency, now)
            self._scheduler.scale = self._sizer.scale

    def withdraw(self, handoff: Handoff) -> int | None:
        """Remove a failed hand-off from the send queue.

        If one of its batches is still waiting for room in the transport, drop that too and return its ID. Otherwise return None.
        """
        self._scheduler.leave(handoff.traffic, handoff.namespace, handoff)
        if self._deferred is None or self._deferred.id not in handoff.session.on_way:
            return None
        deferred = self._deferred
        self._deferred = None
        return deferred.id

    def stop(self) -> None:
        """Discard the link's queue of hand-offs that wait to send, and its unsent control messages."""
        self._scheduler = TrafficScheduler()
        self.control_messages.clear()

    def release(self) -> None:
        """Stop counting a closed connection's unfinished writes against the sidecar's limit on bytes in flight."""
        self._deferred = None
        self._credit.give(sum(credit for _, _, credit in self._in_flight.values()))
        self._in_flight.clear()

    def get_retry_time(self, now: float) -> float:
        """Return when to retry sends that a full transport queue or the rate limit has delayed, or infinity if there are none."""
        return (
            min(now + _RETRY_SECONDS, self._throttled_until) if self.control_messages or self._deferred else self._throttled_until
        )

    def _submit_frame(self, handoff: Handoff, now: float) -> int | None:
        """Submit a hand-off's next frame, and return how many bytes it adds to the link's bytes in flight.

        Return None, without sending, if the sidecar's limit on the send rate or on bytes in flight delays the frame.
        """
        session = handoff.session
        scale = 1 if handoff.traffic is TrafficClass.BACKGROUND else self._sizer.scale
        largest = self._choose_oversize(handoff) if handoff.is_whole and session.count_queued_frames() > scale else 0
        is_oversized = largest > scale
        scale = max(largest, scale)
        session.scale_frames(scale)
        nbytes = session.next_bytes
        credit = nbytes // scale
        counted = 0 if is_oversized else nbytes
        if self._pacer and self._throttle(self._pacer, nbytes):
            return None
        if not self._credit.take(credit, self._carrier.wake, first=not self._in_flight):
            return None
        if self._pacer:
            self._pacer.consume(nbytes)
        batch = self._dequeue_batch(handoff, counted, credit, now)
        if is_oversized:
            handoff.oversized = batch.id
        if not self._carrier.submit(batch):
            self._deferred = batch
        if self.num_blocked:
            self._changed.notify_all()
        return counted

    def _choose_oversize(self, handoff: Handoff) -> int:
        """Return the size of an extra large write (frame) for ``handoff``, as a multiple of FRAME_BYTES.

        Return 0 if frames must keep their usual size, because the link is rate-limited or must be shared fairly with other
        traffic.

        The hand-off sends nothing else until an extra large frame completes. That frame does not count toward the link's limit on
        bytes in flight, so a later hand-off can start at once, and the transport interleaves the data of both.
        """
        if self._pacer or self._has_weights or len(self._handoffs) > _MAX_OVERSIZED:
            return 0
        is_alike = all(each.namespace == handoff.namespace and each.traffic is TrafficClass.HANDOFF for each in self._handoffs)
        return choose_oversize(handoff.plans.run_bytes) if is_alike else 0

    def _throttle(self, pacer: Pacer, nbytes: int) -> bool:
        """Return whether the send-rate limit delays a write of ``nbytes``. If so, schedule a retry on the polling thread."""
        now = self._clock.now()
        is_background = all(each.traffic is TrafficClass.BACKGROUND for each in self._handoffs if each.session.has_frames)
        if (start := pacer.schedule(nbytes, now, is_background=is_background)) <= now:
            return False
        self._throttled_until = start
        if start < self.sleeps_until:
            self._carrier.wake()
        return True

    def _dequeue_batch(self, handoff: Handoff, nbytes: int, credit: int, now: float) -> Batch:
        """Dequeue a hand-off's next group of pages (a frame), mark it as in flight, and return the writes that send it."""
        self._last_batch_id += 1
        batch_id = self._last_batch_id
        span = handoff.session.take(batch_id, now)
        if not self._in_flight:
            self._sizer.start(now)
        self._in_flight[batch_id] = (handoff, nbytes, credit)
        grant = handoff.ticket.grant
        ((src_offsets, dst_offsets), lengths), steps = handoff.plans.of(span)
        scope = Scope(grant.grant, grant.epoch)
        tag = TAG.pack(span.first_layer, span.layers, span.first_token, span.tokens)
        return Batch(batch_id, Op.WRITE, src_offsets, dst_offsets, lengths, scope, tag, 0, 0, handoff.traffic, math.inf, *steps)


def _measure_unqueued(nbytes: int) -> tuple[int, int]:
    """Return how many bytes a write that bypasses the send queue counts toward the (per-link, sidecar-wide) in-flight limits.

    A write of up to FRAME_BYTES counts in full. A larger one could use up the limits by itself, and later hand-offs would have to
    wait until it ends. It therefore counts as 0 for the link and as FRAME_BYTES for the sidecar.
    """
    return (nbytes, nbytes) if nbytes <= FRAME_BYTES else (0, FRAME_BYTES)
