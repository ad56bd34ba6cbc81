"""Schedule the frames of one link across traffic classes and namespaces. Pure (no I/O).

Hand-offs have priority over store reads, and both may keep enough frames in flight to saturate the link. When hand-offs fill the
in-flight limit, store reads still get one frame. Background traffic never has more than one frame in flight.

To prevent starvation, every 16th frame prefers a lower class: store reads three times out of four, then background traffic. The
native core applies the same rule to slices of in-flight batches. Within a class, namespaces share bandwidth by weight (see
:mod:`kvferry.transfer.send.fair_queue`).
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Generic, TypeVar

from kvferry.keys import Namespace
from kvferry.transfer.send.fair_queue import FairQueue
from kvferry.transfer.send.session import BACKGROUND_FRAME_BYTES, FRAME_BYTES
from kvferry.transfer.transport import TrafficClass

T = TypeVar("T")

# Bounds the backlog that a new hand-off waits behind. Under CPU load, 8 MiB lets the TCP streams or the peer's copy thread run
# dry and costs up to a third of the throughput; more than 16 MiB gains nothing.
_MAX_BYTES_IN_FLIGHT = 16 << 20
_MAX_FRAMES_IN_FLIGHT = 256
_LOW_PRIORITY_INTERVAL = 16
_BACKGROUND_INTERVAL = 4 * _LOW_PRIORITY_INTERVAL
_HANDOFF_FIRST = (TrafficClass.HANDOFF, TrafficClass.STORE, TrafficClass.BACKGROUND)
_STORE_FIRST = (TrafficClass.STORE, TrafficClass.BACKGROUND, TrafficClass.HANDOFF)
_BACKGROUND_FIRST = (TrafficClass.BACKGROUND, TrafficClass.STORE, TrafficClass.HANDOFF)


def frame_bytes(traffic: TrafficClass) -> int:
    """Return the maximum frame payload for a traffic class, in bytes."""
    return BACKGROUND_FRAME_BYTES if traffic is TrafficClass.BACKGROUND else FRAME_BYTES


class TrafficScheduler(Generic[T]):
    """Chooses which of the transfers that share a link writes next, by traffic priority and by fairness among tenants.

    ``weights`` gives each tenant's relative share of the bandwidth, which is 1 by default.

    Faster links use larger writes, and the attribute ``scale`` is the factor by which they are enlarged. The limit on bytes in
    flight grows with it, so that two writes always fit.
    """

    def __init__(self, weights: Mapping[Namespace, float] = MappingProxyType({})) -> None:
        self._queues: dict[TrafficClass, FairQueue[T]] = {
            traffic: FairQueue(weights, frame_bytes(traffic)) for traffic in TrafficClass
        }
        self._bytes = dict.fromkeys(TrafficClass, 0)
        self._frames = dict.fromkeys(TrafficClass, 0)
        self._num_sent = 0
        self._num_waiting = 0
        self.scale = 1

    def wait(self, traffic: TrafficClass, namespace: Namespace, who: T) -> None:
        """Append the sender ``who`` to the queue for its traffic class and namespace."""
        self._queues[traffic].wait(namespace, who)
        self._num_waiting += 1

    def leave(self, traffic: TrafficClass, namespace: Namespace, who: T) -> None:
        """Remove the sender ``who`` from its queue, if it is queued."""
        self._queues[traffic].leave(namespace, who)
        self._num_waiting = sum(map(len, self._queues.values()))

    def next(self) -> T | None:
        """Return the next sender without dequeuing it, or None if every class is empty or at its in-flight limit."""
        if not self._num_waiting:
            return None
        for traffic in _order_classes(self._num_sent + 1):
            if self._queues[traffic] and self._has_capacity(traffic):
                return self._queues[traffic].first()
        return None

    def sent(self, traffic: TrafficClass, namespace: Namespace, nbytes: int) -> None:
        """Dequeue the sender that :meth:`next` has chosen, and count the ``nbytes`` that it sent as in flight.

        If the sender has more to send, call :meth:`wait` for it before this method. Its tenant namespace could otherwise be left
        with an empty queue, and fair queueing would treat that busy tenant as idle.
        """
        self._queues[traffic].sent(namespace, nbytes)
        self._num_waiting -= 1
        self.count_frame(traffic, nbytes)

    def is_clear(self, traffic: TrafficClass) -> bool:
        """Return whether a sender may send one frame without queueing, because no other waits and its class has capacity."""
        return not self._num_waiting and self._has_capacity(traffic)

    def count_frame(self, traffic: TrafficClass, nbytes: int) -> None:
        """Count a write of ``nbytes`` toward its traffic class's in-flight limit.

        Call this directly only for a write that bypassed the queue, because :meth:`sent` counts the others.
        """
        self._bytes[traffic] += nbytes
        self._frames[traffic] += 1
        self._num_sent += 1

    def landed(self, traffic: TrafficClass, nbytes: int) -> None:
        """Record that a frame of ``nbytes`` bytes is no longer in flight."""
        self._bytes[traffic] -= nbytes
        self._frames[traffic] -= 1

    def _has_capacity(self, traffic: TrafficClass) -> bool:
        if traffic is TrafficClass.BACKGROUND or not self._frames[traffic]:
            return not self._frames[traffic]
        urgent = _HANDOFF_FIRST[: _HANDOFF_FIRST.index(traffic) + 1]
        nbytes = sum(self._bytes[each] for each in urgent)
        num_frames = sum(self._frames[each] for each in urgent)
        return nbytes < _MAX_BYTES_IN_FLIGHT * max(1, self.scale / 2) and num_frames < _MAX_FRAMES_IN_FLIGHT


def _order_classes(frame_number: int) -> tuple[TrafficClass, ...]:
    """Return the order in which the traffic classes may claim a link's next write, numbered ``frame_number`` from 1.

    Hand-offs usually come first. At fixed intervals, store reads or background traffic do, so that they are not starved.
    """
    if frame_number % _LOW_PRIORITY_INTERVAL:
        return _HANDOFF_FIRST
    return _STORE_FIRST if frame_number % _BACKGROUND_INTERVAL else _BACKGROUND_FIRST
