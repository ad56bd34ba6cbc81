"""Tracks the blocks that requests have asked to keep for a time, in memory and on disk."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import groupby, islice
from operator import attrgetter

from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool.deadlines import Deadlines

__all__ = ["MAX_RETAINED_FRACTION", "Retained", "RetainedPrefixes"]

MAX_RETAINED_FRACTION = 0.5
"""The fraction of a pool, or of a disk tier, that tenants without a quota may together ask to protect from eviction."""

# Blocks that are protected from eviction until a deadline are grouped by (tenant, deadline), so that a group expires in one step.
_Group = tuple[Namespace, float]


class Retained:
    """The cached blocks that requests have asked to keep (retain) until a deadline, ordered by deadline and then by last use.

    A parent's deadline is never earlier than its child's, so children come first.

    The ``take_`` methods end the retention of the blocks that they return.
    """

    def __init__(self) -> None:
        self._group_of: dict[Block, _Group] = {}
        self._groups: dict[_Group, dict[Block, None]] = {}
        self._deadlines: Deadlines[_Group] = Deadlines()
        self._tenants: dict[Namespace, Deadlines[_Group]] = {}
        self._counts: Counter[Namespace] = Counter()

    def __len__(self) -> int:
        return len(self._group_of)

    def __contains__(self, block: Block) -> bool:
        return block in self._group_of

    def add(self, blocks: Iterable[Block]) -> None:
        """Track blocks that are no longer in use, but are protected from eviction until their ``retained_until`` time.

        ``blocks`` must list children before parents.
        """
        for (namespace, deadline), run in groupby(blocks, attrgetter("namespace", "retained_until")):
            tenant = get_tenant(namespace)
            added = dict.fromkeys(run)
            group = tenant, deadline
            self._groups.setdefault(group, {}).update(added)
            self._group_of.update(dict.fromkeys(added, group))
            self._deadlines.set(group, deadline)
            self._tenants.setdefault(tenant, Deadlines()).set(group, deadline)
            self._counts[tenant] += len(added)

    def remove(self, blocks: Iterable[Block]) -> None:
        """Stop tracking the deadlines until which ``blocks`` are protected from eviction, as when a request acquires them.

        Each block keeps its deadline in ``retained_until``, so that :meth:`add` can resume the protection later.
        """
        for group, run in groupby(blocks, self._group_of.pop):
            tenant = group[0]
            members = self._groups[group]
            self._counts[tenant] -= len([members.pop(block) for block in run])
            if not members:
                del self._groups[group]
                self._deadlines.drop(group)
                self._tenants[tenant].drop(group)
            if not self._counts[tenant]:
                del self._counts[tenant], self._tenants[tenant]

    def take_first(self, count: int, tenant: Namespace | None = None) -> list[Block]:
        """End the eviction protection of up to ``count`` blocks with the earliest deadlines, and return them.

        If ``tenant`` is given, only that tenant's blocks are considered.
        """
        queue = self._deadlines if tenant is None else self._tenants.get(tenant)
        taken: list[Block] = []
        while len(taken) < count and queue and (due := queue.first()):
            taken += self._take(due[0], count - len(taken))
        return taken

    def take_expired(self, now: float) -> list[Block]:
        taken: list[Block] = []
        while (due := self._deadlines.first()) and due[1] <= now:
            taken += self._take(due[0], None)
        return taken

    def take_excess(self, max_blocks: int, exempt: Container[Namespace]) -> list[Block]:
        """End the retention of blocks until the tenants outside ``exempt`` together retain at most ``max_blocks``.

        The tenant that retains the most loses blocks first. Returns the blocks that are no longer retained.
        """
        taken: list[Block] = []
        while len(self) > max_blocks:
            counts = {tenant: count for tenant, count in self._counts.items() if tenant not in exempt}
            if (excess := sum(counts.values()) - max_blocks) <= 0:
                break
            largest = max(counts, key=counts.__getitem__)
            # The tenant with the most protected blocks loses protection first. Take at most an eighth of its blocks before
            # comparing again, so that tenants of similar size share the loss.
            taken += self.take_first(min(excess, -(-counts[largest] // 8)), largest)
        return taken

    def _take(self, group: _Group, count: int | None) -> list[Block]:
        blocks = list(islice(self._groups[group], count))
        self.remove(blocks)
        for block in blocks:
            block.retained_until = 0.0
        return blocks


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
