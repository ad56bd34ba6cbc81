"""Least-recently-used eviction."""

from __future__ import annotations

import math

from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.native_pool import Table


class Lru(Policy):
    """Evicts first the block that has gone longest since a request last released it."""

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_lru(math.inf)
