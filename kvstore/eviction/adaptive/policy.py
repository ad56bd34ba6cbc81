"""The adaptive eviction policy, which evicts the cached blocks with the lowest predicted hits per second.

A block is never evicted before the blocks that extend its prefix.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import compress, groupby, starmap
from operator import itemgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.adaptive.hazards import BIN_AGES
from kvferry.kvstore.eviction.adaptive.history import SHAPE, Group, History
from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.native_pool import Ranking, Table

# The eviction policy's clock advances by at least this much whenever a request releases blocks. Requests of a replayed trace with
# coarse timestamps would otherwise seem simultaneous, and the policy could not learn the time until reuse.
_MIN_TICK_SECONDS = 0.01
# The eviction score of a new block that the disk or object tier has yet to copy. It exceeds any predicted score (in hits per
# second), so such a block is evicted last.
_SPARED_VALUE = 1e3
_get_all_but_key = itemgetter(*(index for index, name in enumerate(Group._fields) if name != "key"))


class Adaptive(Policy):
    """The eviction policy that learns when prefixes are reused, for a pool of ``blocks`` blocks.

    This class predicts the reuse of blocks, and the native core orders them for eviction by those predictions.
    """

    class_shape = SHAPE

    def __init__(self, blocks: int) -> None:
        self._size = blocks
        self._history = History(blocks)
        self._ranking: Ranking | None = None
        self._now = 0.0
        self._num_spared = 0
        self._num_evicted = 0
        # A new block is not evicted until _num_spared other blocks have been, which gives a lower tier such as the disk time to
        # copy it. This history tells which blocks are still that new. Each entry is (total blocks evicted earlier, time of the
        # eviction).
        self._evictions: deque[tuple[int, float]] = deque()
        self._spared_since = 0.0

    def resize(self, num_blocks: int) -> None:
        self._history.guard.resize(num_blocks)

    def spare_latest(self, num_blocks: int) -> None:
        self._num_spared = max(self._num_spared, num_blocks)

    def pass_time(self, now: float) -> None:
        if now > self._now:
            self._set_time(now)

    def count_miss(self, keys: Sequence[BlockKey], num_found: int) -> None:
        self._history.count_miss(keys, num_found, self._now)

    def count_value_misses(self, heads: Sequence[BlockKey]) -> None:
        visits = self._history.find_visits(heads)
        super().count_value_misses(list(compress(heads, visits)))

    def expect_values(self) -> None:
        self._history.expect_values()

    def find_class(self, key: BlockKey) -> int:
        return self._history.find_class(key)

    def estimate_values(self, classes: NDArray[np.intp], times: NDArray[np.float64]) -> NDArray[np.float64]:
        if self._history.should_follow_lru:
            return 1 / (1 + self._now - times)
        values = self._history.model.estimate_values(classes, times, self._now)
        ahead = times - self._spared_since
        return np.where(ahead > 0, _SPARED_VALUE + ahead, values) if self._num_spared else values

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        self._ranking = table.use_adaptive(self._history.max_keys - self._size, BIN_AGES, self._history.model.values)
        self._history.find_visits = self._ranking.find_visits

    def follow_release(self, now: float) -> None:
        ranking = self._ranking
        if not (self._table and ranking and (groups := self._table.group_unclassified(ranking))):
            return
        self._begin_release(now, self._table.num_evictable)
        for chain, num_alike in _list_chains(groups, merges=self._history.has_values):
            for visit in self._history.classify(chain, self._now, self._now - now, num_alike):
                ranking.classify(visit.num_blocks, visit.number, visit.class_)

    def prepare_eviction(self, count: int) -> None:
        self._follow_evictions(count)
        if (ranking := self._ranking) is None:
            return
        ranking.spared_since = self._spared_since if self._num_spared else math.inf
        ranking.finishes_runs = self._history.has_values
        ranking.follows_lru = self._history.should_follow_lru
        if not ranking.follows_lru:
            self._history.model.refit(self._now)

    def _set_time(self, now: float) -> None:
        self._now = now
        if self._ranking:
            self._ranking.now = now

    def _begin_release(self, now: float, num_cached: int) -> None:
        self._set_time(max(self._now + _MIN_TICK_SECONDS, now))
        self._history.guard.num_cached = num_cached

    def _follow_evictions(self, count: int) -> None:
        """Record that ``count`` blocks are about to be evicted, and update which new blocks are exempt from eviction.

        A new block is exempt until ``_num_spared`` others have been evicted, which gives the disk or object tier time to copy it.
        """
        while self._evictions and self._num_evicted - self._evictions[0][0] >= self._num_spared:
            self._spared_since = self._evictions.popleft()[1]
        self._evictions.append((self._num_evicted, self._now))
        self._num_evicted += count


def _list_chains(groups: Iterable[tuple[Any, ...]], *, merges: bool) -> Iterable[tuple[list[Group], int]]:
    """Join released groups of blocks into chains, and return each with the number of chains that it stands for.

    With ``merges``, one chain stands for consecutive values with the same size and history, such as those of a batch.
    """
    chains: list[list[Group]] = []
    counts: list[int] = []
    for _, run in groupby(groups, _get_all_but_key):
        alike = list(run)
        first = Group(*alike[0])
        if merges and first.starts_chain and not first.place:
            chains.append([first])
            counts.append(len(alike))
            continue
        for group in starmap(Group, alike):
            if group.starts_chain:
                chains.append([group])
                counts.append(1)
            elif counts[-1] == 1:
                chains[-1].append(group)
            else:  # The last of the merged values has more blocks than the others.
                counts[-1] -= 1
                chains.append([*chains[-1], group])
                counts.append(1)
    return zip(chains, counts, strict=True)
