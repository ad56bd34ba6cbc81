"""Mirrors the prefix caches of an instance's data-parallel ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.fleet.engine_cache import EngineCache


class InstanceMirror:
    """Subscriptions to the publisher of each rank, which together keep ``cache`` current."""

    def __init__(
        self, endpoints: Sequence[str], cache: EngineCache, create: Callable[[str, EngineCache], CacheMirror] = CacheMirror
    ) -> None:
        cache.ranks = [EngineCache() for _ in endpoints] if len(endpoints) > 1 else []
        caches = cache.ranks or [cache]
        self.endpoints = endpoints
        self._cached = cache
        cache.has_events = True
        self.ranks = [create(endpoint, each) for endpoint, each in zip(endpoints, caches, strict=True)]

    @property
    def block_size(self) -> int:
        """Tokens per block, or 0 until the first block is stored."""
        return next((each.block_size for each in self.ranks if each.block_size), 0)

    @property
    def is_complete(self) -> bool:
        return all(each.is_complete for each in self.ranks)

    @property
    def is_working(self) -> bool:
        return all(each.is_working for each in self.ranks)

    @property
    def fault(self) -> str:
        """Why the first rank that cannot be followed is lost, or ""."""
        for rank, each in enumerate(self.ranks):
            if each.fault:
                return f"{each.fault} (rank {rank})" if len(self.ranks) > 1 else each.fault
        return ""

    def count_cached(self, hashes: Sequence[int]) -> int:
        """Return the largest number of leading blocks that one rank caches."""
        return max(each.count_cached(hashes) for each in self.ranks)

    def close(self) -> None:
        for each in self.ranks:
            each.close()
        self._cached.has_events = False
        self._cached.ranks = []
