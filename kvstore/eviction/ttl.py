"""Time-to-live eviction."""

from __future__ import annotations

from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.holds import Block
from kvferry.kvstore.native_pool import Table

__all__ = ["Ttl"]


class Ttl(Lru):
    """LRU policy that also expires blocks that have been unused for ``seconds``."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds

    def expire(self, now: float) -> list[Block]:
        expired = []
        while (due := self.next_expiry()) is not None and due <= now:
            expired += self.evict(1)
        return expired

    def next_expiry(self) -> float | None:
        return next(iter(self._added.values())) + self._seconds if self._added else None

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_lru(self._seconds)
