"""The disk tier's eviction policy. It is the only code that decides which block goes next."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.key_table import NONE
from kvferry.kvstore.disk.lifetimes import Lifetimes
from kvferry.kvstore.disk.rows import TENANT, TURN, Rows, Slots
from kvferry.kvstore.disk.slot_queues import NO_QUEUE, SlotQueues

# Each block on disk has an integer priority, and the lowest is evicted first. The bits from this position up hold its level of
# protection from eviction, such as being pinned. The lower bits hold the time of its last use plus how long it should be kept.
_LEVEL_SHIFT = 60
_TIME_MASK = (1 << _LEVEL_SHIFT) - 1
# At start-up, a disk block's write time in nanoseconds becomes its eviction priority, and is shifted right by this many bits to
# fit. Earlier kvferry releases stored a small counter instead of a time, which is not shifted.
_STAMP_SHIFT = 5
_SHARED = 1  # The eviction queue that all tenants without a quota share.


class Victims:
    """Chooses the next block to evict from disk, among the blocks without children (leaves).

    Ordinary blocks go before retained ones, and those before pinned ones. Within each level, the block whose predicted lifetime
    ends first is chosen, or the least recently used one if the predictor ``lifetimes`` is None. A block that is also in memory
    gets the maximum lifetime, because a block is written to disk only once while it is in memory. If the disk dropped it, it
    would be lost altogether when it leaves memory.

    The disk index reports which slots are leaves, so no block is evicted before its children. ``limited`` lists the tenants that
    have a quota.
    """

    def __init__(self, num_slots: int, limited: Iterable[int], lifetimes: Lifetimes | None = None) -> None:
        self._lifetimes = lifetimes
        self._max_lifetime = lifetimes.max_lifetime if lifetimes else 0
        self._queue_of = {tenant: queue for queue, tenant in enumerate(limited, _SHARED + 1)}
        self._all_queues = (_SHARED, *self._queue_of.values())
        self._leaves = SlotQueues(num_slots, len(self._all_queues))
        self._time = 0

    def load(self, rows: Rows, slots: Slots, leaves: Slots) -> None:
        """Add the blocks that were on disk at start-up to the eviction order, with their write time as their last use.

        ``rows`` are the index records, ``slots`` the occupied slots, and ``leaves`` those of them whose blocks have no children.
        """
        turns = rows[slots, TURN]
        times = np.where(turns > _TIME_MASK // 2, turns >> np.uint64(_STAMP_SHIFT), turns).astype(np.int64)
        self._leaves.load(slots, times)
        self._time = int(times.max(initial=self._time))
        for tenant, queue in self._queue_of.items():
            is_own = rows[leaves, TENANT] == np.uint64(tenant)
            self._leaves.push_all(leaves[is_own], queue)
            leaves = leaves[~is_own]
        self._leaves.push_all(leaves, _SHARED)

    def add(self, slot: int, level: int) -> None:
        """Record a new block on disk. It cannot be evicted until it is marked as having no children."""
        self._time += 1
        self._leaves.ranks[slot] = level << _LEVEL_SHIFT | self._time + self._max_lifetime

    def use(self, key: BlockKey, slot: int) -> None:
        """Count a block's arrival in host memory as a use, which postpones the eviction of its copy on disk.

        ``slot`` is that copy's position on disk, or NONE if there is no copy.
        """
        if self._lifetimes:
            self._lifetimes.end(key, self._time)
        self._renew(slot, self._max_lifetime)

    def release(self, key: BlockKey, slot: int, class_: int) -> None:
        """Set how long the disk keeps a block that was just evicted from host memory.

        Args:
            slot: The block's position on disk, or NONE if it is not on disk.
            class_: The ID of a group of blocks with similar past use. The time depends on how soon they tend to be reused.
        """
        self._renew(slot, self._lifetimes.begin(key, class_, self._time) if self._lifetimes else 0)

    def set_level(self, slot: int, level: int) -> None:
        self._leaves.set_rank(slot, level << _LEVEL_SHIFT | self._leaves.ranks[slot] & _TIME_MASK)

    def add_leaf(self, slot: int, tenant: int) -> None:
        self._leaves.push(slot, self._queue_of.get(tenant, _SHARED))

    def remove_leaf(self, slot: int) -> None:
        """Stop offering a block for eviction, because it got a child or was removed. It need not have been a leaf."""
        self._leaves.remove(slot)

    def is_leaf(self, slot: int) -> bool:
        return self._leaves.queues[slot] != NO_QUEUE

    def select_leaves(self, slots: Slots) -> Slots:
        return self._leaves.select_queued(slots)

    def get_ranks(self, slots: Slots) -> Slots:
        ranks: Slots = np.asarray(self._leaves.ranks)[slots]
        return ranks

    def choose(self, tenant: int | None = None) -> int | None:
        """Return the slot to evict next, if any. ``tenant`` restricts the choice to a tenant that has a quota."""
        return self._leaves.find_first(self._all_queues if tenant is None else (self._queue_of[tenant],))

    def _renew(self, slot: int, lifetime: int) -> None:
        self._time += 1
        if slot != NONE:
            self._leaves.set_rank(slot, self._leaves.ranks[slot] & ~_TIME_MASK | self._time + lifetime)
