"""Predicts the hit ratio that a pool would have at other sizes. Pure (no I/O).

A fixed fraction of all keys, chosen by hash, passes through a miniature pool of each size, which evicts by the real policy's
estimates. A prediction is the measured hit ratio plus the difference between the miniatures of the other size and of the actual
size, so their common error cancels.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from zlib import crc32

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction import Policy
from kvferry.node import PredictedHitRatio

SIZE_FACTORS = (0.25, 0.5, 1.0, 2.0, 4.0)
_ACTUAL = SIZE_FACTORS.index(1.0)
_ABSENT = len(SIZE_FACTORS)
# To predict the hit ratio at other pool sizes, one miniature cache per size is simulated on a sample of the block keys. The
# miniature cache for the current pool size holds at most this many keys.
_MAX_SAMPLED = 256
# The scaled-down pools that are simulated to predict hit ratios evict in batches. This is the number of new keys that triggers a
# batch, as a fraction of the real pool's scaled-down size.
_BATCH_FRACTION = 1 / 32
# This tiny factor breaks ties between equal eviction scores in the simulated pools. Older keys score slightly lower, so that they
# are evicted first.
_TIE_BREAK = 1e-13
# The simulations follow the pool in batches of this many events. One event alone would take several times as long, because its
# code is no longer in the CPU's caches, and it would delay a small read by a tenth.
_MAX_PENDING_EVENTS = 16


class HitPredictor:
    """Simulates a pool of ``num_blocks`` blocks with ``policy`` at other sizes, on a bounded sample of its keys.

    Attributes:
        half_life_seconds: The time after which a lookup has half of its weight.
        max_hash: A key is in the sample if its CRC-32 is at most this.
    """

    def __init__(self, num_blocks: int, policy: Policy) -> None:
        self.half_life_seconds = 1800.0
        self._policy = policy
        self._set_sample(num_blocks)
        num_rows = int((SIZE_FACTORS[-1] + 1 + _BATCH_FRACTION) * self._size) + 1
        self._events: list[Callable[[], None]] = []
        self._row_of: dict[BlockKey, int] = {}
        self._keys: dict[int, BlockKey] = {}
        self._num_used_rows = 0
        self._free_rows: list[int] = []
        # Hit ratios are predicted by simulating pools of several sizes on a sample of the keys. For each sampled key, this has
        # the index of the smallest simulated pool that caches it. All larger ones cache it too. Unknown keys map to one extra
        # element, which is always _ABSENT.
        self._levels = np.full(num_rows + 1, _ABSENT, np.int8)
        self._classes = np.zeros(num_rows, np.intp)
        self._times = np.zeros(num_rows)
        self._sequence = np.zeros(num_rows, np.int64)
        self._num_released = 0
        self._num_pending = 0
        self._num_asked = 0.0
        self._num_found = 0.0
        self._counted_at = 0.0
        self._num_found_by_level = np.zeros(_ABSENT + 1)

    def resize(self, num_blocks: int) -> None:
        """Simulate a pool of ``num_blocks`` usable blocks, which are at most those given at the start.

        A larger pool's sample is a subset of a smaller one's, so the simulations of a growing pool continue.
        """
        self._catch_up()
        earlier_rate = self._rate
        self._set_sample(num_blocks)
        self._num_found_by_level *= self._rate / earlier_rate
        self._forget([key for key in self._row_of if crc32(key) > self.max_hash])

    def add_sampled(self, sampled: Sequence[tuple[BlockKey, int, float]], num_protected: int) -> None:
        """Add a sample of the newly evictable blocks to the simulations that predict the hit ratio at other pool sizes.

        Args:
            sampled: Each block's key, the category that the eviction policy has assigned to it, and the time of its last use.
            num_protected: The number of blocks in the real pool that cannot be evicted.
        """
        self._defer(partial(self._add, sampled, num_protected))

    def forget(self, keys: Iterable[BlockKey | None]) -> None:
        """Remove keys from the simulated pools.

        This is for blocks whose presence does not depend on the pool's size, such as pinned and deleted ones.
        """
        self._defer(partial(self._forget, list(keys)))

    def count_sampled(self, sampled: Sequence[BlockKey], num_asked: int, num_found: int, now: float) -> None:
        """Count the hits that a prefix lookup would have had in each of the simulated pool sizes.

        ``sampled`` has those of its keys that the simulation tracks. The real lookup asked for ``num_asked`` blocks and found
        ``num_found``.
        """
        self._defer(partial(self._count, sampled, num_asked, num_found, now))

    def predict(self) -> tuple[PredictedHitRatio, ...]:
        """Return the block hit ratio that recent lookups would have had at each multiple of the pool's size in SIZE_FACTORS.

        The result is empty before the first lookup.
        """
        self._catch_up()
        if not self._num_asked:
            return ()
        found = self._num_found_by_level[:_ABSENT].cumsum() / self._rate
        ratios = ((self._num_found + found - found[_ACTUAL]) / self._num_asked).clip(0, 1)
        return tuple(map(PredictedHitRatio, SIZE_FACTORS, ratios.tolist()))

    def _defer(self, event: Callable[[], None]) -> None:
        self._events.append(event)
        if len(self._events) == _MAX_PENDING_EVENTS:
            self._catch_up()

    def _catch_up(self) -> None:
        events = self._events
        self._events = []
        for event in events:
            event()

    def _add(self, sampled: Sequence[tuple[BlockKey, int, float]], num_protected: int) -> None:
        # Blocks that were stored while the pool was smaller may have left the sample since.
        sampled = [each for each in sampled if crc32(each[0]) <= self.max_hash]
        if not sampled:
            return
        keys, classes, times = zip(*sampled[-self._size :], strict=True)
        rows = np.array(list(map(self._find_row, keys)))
        self._num_pending += int(np.count_nonzero(self._levels[rows]))
        self._levels[rows] = 0
        self._classes[rows] = classes
        self._times[rows] = times
        self._sequence[rows] = np.arange(self._num_released, self._num_released + len(rows))
        self._num_released += len(rows)
        if self._num_pending > _BATCH_FRACTION * self._size:
            self._evict(len(rows), num_protected * self._rate)

    def _forget(self, keys: Iterable[BlockKey | None]) -> None:
        if rows := [self._row_of[key] for key in dict.fromkeys(keys) if key in self._row_of]:
            self._drop_rows(rows)

    def _count(self, sampled: Sequence[BlockKey], num_asked: int, num_found: int, now: float) -> None:
        weight = 0.5 ** (max(now - self._counted_at, 0.0) / self.half_life_seconds)
        self._counted_at = now
        self._num_asked = weight * self._num_asked + num_asked
        self._num_found = weight * self._num_found + num_found
        rows = [self._row_of.get(key, -1) for key in sampled]
        self._num_found_by_level *= weight
        if rows:
            self._num_found_by_level += np.bincount(self._levels[rows], minlength=_ABSENT + 1)

    def _set_sample(self, num_blocks: int) -> None:
        self._size = min(num_blocks, _MAX_SAMPLED)
        self._rate = self._size / num_blocks if num_blocks else 1.0
        self.max_hash = math.ceil(self._rate * (1 << 32)) - 1

    def _find_row(self, key: BlockKey) -> int:
        """Return a sampled key's row in the simulation's arrays, and allocate one if the key is new."""
        if (row := self._row_of.get(key)) is None:
            row = self._row_of[key] = self._free_rows.pop() if self._free_rows else self._num_used_rows
            self._keys[row] = key
            self._num_used_rows = max(self._num_used_rows, row + 1)
        return row

    def _evict(self, num_latest: int, num_protected: float) -> None:
        """Evict from each simulated pool until it fits its size.

        The ``num_latest`` keys that were just added are evicted last. A real pool evicts before it stores new blocks, so they
        cannot be its victims, whereas the simulation adds them first.
        """
        self._num_pending = 0
        rows = np.flatnonzero(self._levels < _ABSENT)
        ages = self._num_released - self._sequence[rows]
        values = self._policy.estimate_values(self._classes[rows], self._times[rows])
        values[ages <= num_latest] = values.max() + 1
        values *= 1 - _TIE_BREAK * ages
        for level in reversed(range(_ABSENT)):
            is_present = self._levels[rows] <= level
            rows = rows[is_present]
            values = values[is_present]
            if (excess := len(rows) - max(round(SIZE_FACTORS[level] * self._size - num_protected), 0)) > 0:
                evicted = rows[values.argpartition(excess - 1)[:excess]]
                self._levels[evicted] = level + 1
                if level + 1 == _ABSENT:
                    self._drop_rows(evicted.tolist())

    def _drop_rows(self, rows: list[int]) -> None:
        for row in rows:
            del self._row_of[self._keys.pop(row)]
        self._levels[rows] = _ABSENT
        self._free_rows += rows
