"""Stores that get their memory in simulated time, and some that never get all of it.

A store that stops early has an arena of twice the planned size, and room for the planned size. The oracles thus hold for it
unchanged. Bytes without memory have a pattern, which shows whether anything has written them.
"""

from __future__ import annotations

import mmap
from functools import partial
from random import Random

from kvferry.kvstore import growth
from kvferry.kvstore.daemon.blocks.growth import Growth
from kvferry.kvstore.daemon.order import gate
from kvferry.kvstore.pool.journal import Removal, Removed
from tests.sim.store.plan import BLOCK_BYTES

_UNBACKED = 0xA5


class Growing:
    """What a seed decides about growth, and the memory of all stores that grow."""

    def __init__(self, plan, loop):
        self._random = Random(f"growth {plan.seed}")
        self._loop = loop
        self._is_drawn = self._random.random() < 0.4
        self._has_quotas = "quota" in plan.features
        self._backings = {}

    def list_patches(self):
        first_step_bytes = self._random.choice((1, 4, 16)) * BLOCK_BYTES
        steps = [(growth, "_FIRST_STEP_BYTES", first_step_bytes), (growth, "_MIN_STEP_BYTES", first_step_bytes)]
        return [*steps, (gate, "_evict", partial(self._evict_doubtful, gate._evict))]

    def _evict_doubtful(self, evict, store, key, why):
        """The gate gives lack of room as the reason for dropping a doubtful value, so that the disk keeps its own version."""
        position = store.position
        evict(store, key, why)
        for backing in self._backings.values():
            if backing.store is store:
                backing.dropped.update(event.key for event in store.changes(position).events)

    def choose_size(self, nbytes):
        """Return the size of a new store's arena, or None if it has all its memory from the start."""
        return self._random.choice((nbytes, nbytes, 2 * nbytes)) if self._is_drawn else None

    def create_growth(self, config, arena, nbytes):
        step_seconds = self._random.choice((1e-3, 0.02, 0.1))
        backing = _Backing(self._loop, arena.array, nbytes, lambda: step_seconds * self._random.random())
        self._backings[arena] = backing
        return Growth(config, backing, arena.size, mmap.PAGESIZE, is_auto=False)

    def watch(self, arena, store):
        """Check that a new generation evicts nothing while it grows. With a quota, a tenant may evict its own blocks."""
        if arena in self._backings and not self._has_quotas:
            self._backings[arena].store = store

    def check(self):
        for backing in self._backings.values():
            backing.check()


class _Backing:
    def __init__(self, loop, memory, max_bytes, draw_seconds):
        self.store = None
        self.dropped = set()
        self._loop = loop
        self._pages = memory.reshape(-1, mmap.PAGESIZE)
        self._pages[:] = _UNBACKED
        self._unregistered = set(range(len(self._pages)))
        self._num_reserved = 0
        # A store that does not fit leaves an eighth.
        self._total = max_bytes if max_bytes == len(memory) else max_bytes * 8 // 7 + 1
        self._draw_seconds = draw_seconds

    def read_limits(self):
        return [growth.Limit("the host's memory", self._total, self._total - self._num_reserved, self._num_reserved)]

    def reserve(self, ranges):
        self._loop.pause(self._draw_seconds())
        self._num_reserved += sum(map(len, ranges))
        if self._num_reserved > self._total:
            self._loop.errors.append("out of memory: a store has taken more than the host has")

    def register(self, ranges):
        self._loop.pause(self._draw_seconds())
        self.check()
        events = self.store.changes(0).events if self.store else ()
        evicted = {event.key for event in events if isinstance(event, Removed) and event.why is Removal.NEEDED}
        if evicted - self.dropped:
            self._loop.errors.append("needless eviction: a store has evicted blocks although it was still growing")
        numbers = _list_pages(ranges)
        self._pages[numbers] = 0
        self._unregistered.difference_update(numbers)

    def release(self, ranges):
        self.store = None
        self._loop.pause(self._draw_seconds())
        self._pages[:] = _UNBACKED
        self._unregistered = set(range(len(self._pages)))
        self._num_reserved -= sum(map(len, ranges))

    def check(self):
        if (self._pages[sorted(self._unregistered)] != _UNBACKED).any():
            self._loop.errors.append("unbacked memory: a page was written before it was reserved and registered")


def _list_pages(ranges):
    return [offset // mmap.PAGESIZE for each in ranges for offset in each[:: mmap.PAGESIZE]]
