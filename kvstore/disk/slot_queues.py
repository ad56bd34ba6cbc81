"""Priority queues that order the disk tier's slots for eviction. They take 9 bytes of memory per slot."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from kvferry.kvstore.disk.rows import Slots

NO_QUEUE = 0
_NO_RANK = (1 << 63) - 1
_MAX_RECENT = 4


class SlotQueues:
    """Priority queues that decide which disk slot to evict next. The queues are numbered from 1.

    Every slot has a priority, called its *rank*, and is in at most one queue. The lowest rank is evicted first.

    The slots are divided into groups of about sqrt(num_slots), and each queue caches every group's lowest rank. An operation
    scans at most one group and that cache, which takes microseconds in NumPy.

    The most recently pushed slots wait in a short separate list. This avoids all scans when a prefix is written or evicted,
    because each of its slots is then removed right after it is pushed.

    Attributes:
        ranks: A view of each slot's rank. Assign to it only for a slot that is in no queue.
        queues: A read-only view of each slot's queue number, or NO_QUEUE.
    """

    def __init__(self, num_slots: int, num_queues: int) -> None:
        self._shift = num_slots.bit_length() // 2
        self._ranks = np.zeros(num_slots, np.int64)
        self._queues = np.zeros(num_slots, np.min_scalar_type(num_queues))
        self._minima = np.full((num_queues + 1, (num_slots >> self._shift) + 1), _NO_RANK)
        self._minima_views = [minima.data for minima in self._minima]
        self._recent: list[list[int]] = [[] for _ in self._minima]
        # For each eviction queue, caches the disk slot with the lowest priority as [slot], or [] if there is none. The cache
        # ignores the newly queued slots in _recent, which find_first() checks separately.
        self._firsts: dict[int, list[int]] = {}
        self.ranks = self._ranks.data
        self.queues = self._queues.data

    def load(self, slots: Slots, ranks: Slots) -> None:
        """Set the eviction priorities (ranks) of disk slots that have not been added to a queue yet."""
        self._ranks[slots] = ranks

    def push_all(self, slots: Slots, queue: int) -> None:
        self._queues[slots] = queue
        self._firsts.pop(queue, None)
        np.minimum.at(self._minima[queue], slots >> self._shift, self._ranks[slots])

    def push(self, slot: int, queue: int) -> None:
        """Add a disk slot to the eviction queue numbered ``queue``. The slot must not be in a different queue."""
        if self.queues[slot] == queue:
            return
        self.queues[slot] = queue
        recent = self._recent[queue]
        recent.append(slot)
        if len(recent) > _MAX_RECENT:
            oldest = recent.pop(0)
            minima = self._minima_views[queue]
            group = oldest >> self._shift
            minima[group] = min(minima[group], self.ranks[oldest])
            self._firsts.pop(queue, None)

    def remove(self, slot: int) -> None:
        """Take a slot out of its queue, if it is in one."""
        queue = self.queues[slot]
        self.queues[slot] = NO_QUEUE
        group = slot >> self._shift
        if slot in self._recent[queue]:
            self._recent[queue].remove(slot)
        elif queue != NO_QUEUE and self._minima_views[queue][group] == self.ranks[slot]:
            ranks = self._mask_group(group, queue)
            self._minima_views[queue][group] = int(ranks[ranks.argmin()])
            self._firsts.pop(queue, None)

    def set_rank(self, slot: int, rank: int) -> None:
        if (queue := self.queues[slot]) != NO_QUEUE:
            self.remove(slot)
        self.ranks[slot] = rank
        if queue != NO_QUEUE:
            self.push(slot, queue)

    def find_first(self, queues: Iterable[int]) -> int | None:
        """Return the disk slot to evict first, which has the lowest priority in ``queues``, or None if they are all empty."""
        candidates = []
        for queue in queues:
            if queue not in self._firsts:
                group = int(self._minima[queue].argmin())
                is_empty = self._minima_views[queue][group] == _NO_RANK
                self._firsts[queue] = [] if is_empty else [(group << self._shift) + int(self._mask_group(group, queue).argmin())]
            candidates += self._firsts[queue] + self._recent[queue]
        return min(candidates, key=self.ranks.__getitem__) if candidates else None

    def select_queued(self, slots: Slots) -> Slots:
        return slots[np.flatnonzero(self._queues[slots] != NO_QUEUE)]

    def _mask_group(self, group: int, queue: int) -> Slots:
        """Return the eviction priorities of one group of consecutive disk slots, for finding the group's minimum.

        Slots that are not in ``queue``, or were pushed recently and are tracked separately, get the maximum value _NO_RANK.
        """
        slots = slice(group << self._shift, (group + 1) << self._shift)
        ranks = np.where(self._queues[slots] == queue, self._ranks[slots], _NO_RANK)
        for slot in self._recent[queue]:
            if slot >> self._shift == group:
                ranks[slot - slots.start] = _NO_RANK
        return ranks
