"""Weighted fair queueing of frames across the namespaces of one traffic class. Pure (no I/O).

The algorithm is WF2Q+ (J. Bennett and H. Zhang, "Hierarchical Packet Fair Queueing Algorithms", IEEE/ACM Transactions on
Networking 5(5), 1997). Virtual time counts the bytes served per unit of weight since contention began. A frame's virtual start
time is when its namespace's earlier frames would finish if all namespaces were served simultaneously at their weights. Among the
frames whose start time has passed, the one with the earliest virtual finish time is sent next.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from kvferry.keys import Namespace, get_tenant

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class _Queue(Generic[T]):
    """The FIFO queue of one tenant namespace's senders, with its position in the virtual time of weighted fair queueing.

    Attributes:
        frame_cost: Virtual time needed to send a frame of maximum size.
        start: Virtual start time of the next frame.
    """

    weight: float
    frame_cost: float
    start: float
    waiting: deque[T] = field(default_factory=deque)


class FairQueue(Generic[T]):
    """Weighted fair queue of senders, whose frames are at most ``frame_bytes`` long. The default namespace weight is 1.

    A continuously backlogged namespace lags its fair share by at most one frame, or two if the set of backlogged namespaces
    changes. Unused bandwidth is redistributed by weight, and an idle namespace earns no credit for later.
    """

    def __init__(self, weights: Mapping[Namespace, float], frame_bytes: int) -> None:
        self._weights = weights
        self._frame_bytes = frame_bytes
        self._virtual_time = 0.0
        self._num_waiting = 0
        # An empty queue is kept while its namespace has had more than its fair share, so that leaving and rejoining gains
        # nothing.
        self._queues: dict[Namespace, _Queue[T]] = {}

    def __len__(self) -> int:
        """Return the number of queued senders."""
        return self._num_waiting

    def wait(self, namespace: Namespace, who: T) -> None:
        """Append the sender ``who`` to its tenant's queue, which all of the tenant's cache salts share."""
        tenant = get_tenant(namespace)
        queue = self._queues.get(tenant)
        if queue is None:
            weight = self._weights.get(tenant, 1.0)
            queue = self._queues[tenant] = _Queue(weight, self._frame_bytes / weight, self._virtual_time)
        elif not queue.waiting:
            queue.start = max(queue.start, self._virtual_time)
        queue.waiting.append(who)
        self._num_waiting += 1

    def leave(self, namespace: Namespace, who: T) -> None:
        """Remove the sender ``who``, if it is queued."""
        queue = self._queues.get(get_tenant(namespace))
        if queue is not None and who in queue.waiting:
            queue.waiting.remove(who)
            self._num_waiting -= 1
            if not self._num_waiting:
                self._queues.clear()

    def first(self) -> T:
        """Return the next sender without dequeuing it. The queue must not be empty."""
        if len(self._queues) == 1:  # Fast path for the common case of a single namespace.
            (queue,) = self._queues.values()
            return queue.waiting[0]
        waiting = [queue for queue in self._queues.values() if queue.waiting]
        return min(waiting, key=lambda queue: (queue.start > self._virtual_time, queue.start + queue.frame_cost)).waiting[0]

    def sent(self, namespace: Namespace, nbytes: int) -> None:
        """Dequeue the sender at the head of the queue, and count the ``nbytes`` that it sent against its namespace's share.

        If the sender has more to send, first queue it again with :meth:`wait`, so that its namespace does not appear idle.
        """
        sender = self._queues[get_tenant(namespace)]
        self._num_waiting -= 1
        if len(self._queues) == 1:
            sender.waiting.popleft()
            sender.start = self._virtual_time
            return
        total_weight = sum(queue.weight for queue in self._queues.values() if queue.waiting)
        sender.waiting.popleft()
        sender.start += nbytes / sender.weight
        if not self._num_waiting:  # With no sender waiting, the namespaces' past usage no longer matters for fairness.
            self._queues.clear()
            return
        earliest = min(queue.start for queue in self._queues.values() if queue.waiting)
        self._virtual_time = max(self._virtual_time + nbytes / total_weight, earliest)
        self._queues = {name: queue for name, queue in self._queues.items() if queue.waiting or queue.start > self._virtual_time}
