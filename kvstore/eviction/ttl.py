"""Time-to-live eviction."""

from __future__ import annotations

from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.native_pool import Table


class Ttl(Policy):
    """LRU policy that also expires blocks that have been unused for ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_lru(self._seconds)
