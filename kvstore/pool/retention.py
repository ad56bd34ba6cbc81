"""Tracks the prefixes that requests have asked the disk tier to keep for a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.pool.deadlines import Deadlines

MAX_RETAINED_FRACTION = 0.5
"""The fraction of a pool, or of a disk tier, that tenants without a quota may together ask to protect from eviction."""


class RetainedPrefixes:
    """Tracks the prompt prefixes that requests have asked the disk tier to keep until a deadline.

    Each prefix is identified by its last block's key. :meth:`drop_excess` limits their total size, and counts a shared block once
    for each prefix that contains it. Only :meth:`trim` visits the prefixes that have not changed.
    """

    def __init__(self) -> None:
        # Maps each retained prefix's last key to its deadline, number of blocks and tenant.
        self._ends: dict[BlockKey, tuple[float, int, Namespace]] = {}
        # A prefix counts toward its tenant's quota, or toward the shared limit, None. That is decided at the next drop_excess().
        self._uncounted: dict[BlockKey, None] = {}
        self._queues: dict[Namespace | None, Deadlines[BlockKey]] = {None: Deadlines()}
        self._counts: Counter[Namespace | None] = Counter()
        self._changed: set[BlockKey] = set()

    def __contains__(self, key: BlockKey) -> bool:
        return key in self._ends

    def add(self, keys: Sequence[BlockKey], tenant: Namespace, deadline: float) -> None:
        """Retain a prefix until ``deadline``.

        It replaces its own shorter prefixes that expire no later, such as earlier turns.
        """
        for key in self._ends.keys() & keys:
            if self._ends[key][0] <= deadline:
                self._drop(key)
        if keys and keys[-1] not in self._ends:
            self._ends[keys[-1]] = deadline, len(keys), tenant
            self._uncounted[keys[-1]] = None
            self._changed ^= {keys[-1]}

    def drop_excess(self, now: float, max_blocks: int, quotas: Mapping[Namespace, int]) -> None:
        """Drop the expired prefixes, and then those with the earliest deadlines until the rest fit.

        Tenants without an entry in ``quotas`` share ``max_blocks``.
        """
        limits: dict[Namespace | None, int] = {None: max_blocks}
        limits.update(quotas.items())
        for key in list(self._uncounted):
            deadline, num_blocks, tenant = self._ends[key]
            payer = tenant if tenant in quotas else None
            if num_blocks > limits[payer]:  # It would displace all others, and still not fit.
                self._drop(key)
                continue
            self._queues.setdefault(payer, Deadlines()).set(key, deadline)
            self._counts[payer] += num_blocks
        self._uncounted = {}
        for payer, queue in self._queues.items():
            while (due := queue.first()) and (due[1] <= now or self._counts[payer] > limits.get(payer, max_blocks)):
                self._drop(due[0])

    def take_changed(self) -> set[BlockKey]:
        """Return the prefixes that have gained or lost their retention since the last call."""
        changed = self._changed
        self._changed = set()
        return changed

    def trim(self, now: float, max_blocks: int, quotas: Mapping[Namespace, int]) -> list[BlockKey]:
        """Do :meth:`drop_excess`, and return the prefixes that are left."""
        self.drop_excess(now, max_blocks, quotas)
        return list(self._ends)

    def _drop(self, key: BlockKey) -> None:
        _, num_blocks, tenant = self._ends.pop(key)
        self._changed ^= {key}
        self._uncounted.pop(key, None)
        for payer in (tenant, None):
            if payer in self._queues and self._queues[payer].get(key) is not None:
                self._queues[payer].drop(key)
                self._counts[payer] -= num_blocks
