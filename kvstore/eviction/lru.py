"""Least-recently-used eviction."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable

from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.holds import Block
from kvferry.kvstore.native_pool import Table

__all__ = ["Lru"]


class Lru(Policy):
    """Evicts first the block that has gone longest since a request last released it."""

    def __init__(self) -> None:
        self._added: OrderedDict[Block, float] = OrderedDict()

    def add(self, blocks: Iterable[Block], now: float) -> None:
        self._added.update(dict.fromkeys(blocks, now))

    def remove(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            del self._added[block]

    def evict(self, count: int) -> list[Block]:
        return [self._added.popitem(last=False)[0] for _ in range(min(count, len(self._added)))]

    def __len__(self) -> int:
        return self._table.num_evictable if self._table else len(self._added)

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_lru(math.inf)
