"""Mirrors the prefix caches of an instance's data-parallel ranks, and their union, which stands for the instance."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

from kvferry.keys import Namespace
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.fleet.engine_cache import EngineCache

__all__ = ["InstanceMirror"]


class InstanceMirror:
    """Subscriptions to the publisher of each rank, which together keep ``cache`` current."""

    def __init__(
        self, endpoints: Sequence[str], cache: EngineCache, create: Callable[[str, EngineCache], CacheMirror] = CacheMirror
    ) -> None:
        num_holders: dict[int, int] = {}
        caches = [cache] if len(endpoints) == 1 else [_RankCache(cache, num_holders) for _ in endpoints]
        self.endpoints = endpoints
        self._cached, cache.has_events = cache, True
        self.ranks = [create(endpoint, each) for endpoint, each in zip(endpoints, caches, strict=True)]

    @property
    def block_size(self) -> int:
        """Tokens per block, or 0 until the first block is stored."""
        return next((each.block_size for each in self.ranks if each.block_size), 0)

    @property
    def is_complete(self) -> bool:
        return all(each.is_complete for each in self.ranks)

    def count_cached(self, hashes: Sequence[int]) -> int:
        """Return the largest number of leading blocks that one rank caches, without searching each rank."""
        return bisect_left(hashes, True, key=lambda each: each not in self._cached)

    def close(self) -> None:
        for each in self.ranks:
            each.close()
        self._cached.has_events = False


class _RankCache(EngineCache):
    """One rank's blocks. A block is in ``union`` while any rank has it, under the router's hash, because the engines' differ."""

    def __init__(self, union: EngineCache, num_holders: dict[int, int]) -> None:
        self._union, self._num_holders = union, num_holders
        self._slot_of = {}
        super().__init__()

    def clear(self) -> None:
        self._release(self._slot_of)
        super().clear()

    def add(self, engine_hashes: Sequence[int | bytes], blocks: Sequence[int], namespace: Namespace | None, now: float) -> None:
        for block in blocks:
            self._num_holders[block] = self._num_holders.get(block, 0) + (block not in self)
        super().add(engine_hashes, blocks, namespace, now)
        self._union.block_tokens = self.block_tokens
        self._union.add(blocks, blocks, namespace, now)

    def remove(self, engine_hashes: Iterable[int | bytes]) -> None:
        removed = list(engine_hashes)
        self._release({block for block in map(self.translate, removed) if block is not None and block in self})
        super().remove(removed)

    def _release(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            self._num_holders[block] -= 1
            if not self._num_holders[block]:
                del self._num_holders[block]
                self._union.remove((block,))
