"""Chooses among the data-parallel ranks of one instance, each of which has its own queue and KV cache. Pure.

The placement policy has already chosen the instance, so a decision never looks at the ranks of the others. Ranks are numbered
from 0 within their API server.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvferry.router.scheduling.recent import RecentHashes

# A rank is unused once it has missed this many of its turns, which is rare while it has any conversations of its own.
_MAX_MISSED_TURNS = 8


class RankLoads:
    """The requests on each rank: the router's own, which it counts, and those from elsewhere, which the engine reports."""

    def __init__(self) -> None:
        self._foreign = [0]
        self._own: Counter[int] = Counter()
        self._last_chosen: Counter[int] = Counter()
        self._num_chosen = 0

    def __len__(self) -> int:
        return len(self._foreign)

    def report(self, num_requests: Sequence[int]) -> None:
        """Apply the engine's count of running and waiting requests for each rank, which also sets the number of ranks."""
        self._foreign = [max(0, count - self._own.get(rank, 0)) for rank, count in enumerate(num_requests)] or [0]

    def choose(self, hits: Sequence[float], hit_weight: float) -> int:
        """Return the rank with the least load minus weighted hit ratio. Ties go to the larger hit, then take turns.

        If that rank is busy and another is unused, the request goes there instead, so that a shared prefix reaches all ranks.
        """
        own = self._own.get
        last_chosen = self._last_chosen.get
        best = min(
            (own(rank, 0) + foreign - hit_weight * hit, -hit, last_chosen(rank, 0), rank)
            for rank, (foreign, hit) in enumerate(zip(self._foreign, hits, strict=True))
        )[-1]
        if not own(best):
            return best
        oldest = min(range(len(self)), key=self._last_chosen.__getitem__)
        is_unused = self._num_chosen - self._last_chosen[oldest] >= _MAX_MISSED_TURNS * len(self)
        return oldest if is_unused and not self.count_requests(oldest) else best

    def count_requests(self, rank: int) -> int:
        num_foreign = self._foreign[rank] if rank < len(self._foreign) else 0
        return self._own[rank] + num_foreign

    def acquire(self, rank: int) -> None:
        self._own[rank] += 1
        self._last_chosen[rank] = self._num_chosen = self._num_chosen + 1

    def release(self, rank: int) -> None:
        self._own[rank] -= 1


class RankHistory:
    """A map from an instance and a recent prefix to the ranks that received it. A prefix is (hash, fraction of the prompt)."""

    def __init__(self, max_prefixes: int = 200_000) -> None:
        self._ranks = RecentHashes[int](max_prefixes)  # Each value is a bit mask of ranks.

    def match(self, name: str, prefixes: Sequence[tuple[int, float]], num_ranks: int) -> list[float]:
        """Return the fraction of the prompt that each rank has received before."""
        hits = [0.0] * num_ranks
        unmatched = (1 << num_ranks) - 1
        scope = hash(name)
        for key, ratio in reversed(prefixes):
            found = (self._ranks.get(key ^ scope) or 0) & unmatched
            unmatched ^= found
            while found:
                rank = found.bit_length() - 1
                hits[rank] = ratio
                found = found ^ (1 << rank)
        return hits

    def record(self, name: str, prefixes: Sequence[tuple[int, float]], rank: int) -> None:
        scope = hash(name)
        for key, _ in prefixes:
            self._ranks.current[key ^ scope] = (self._ranks.get(key ^ scope) or 0) | (1 << rank)
        self._ranks.trim()
