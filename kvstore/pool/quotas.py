"""Per-namespace block accounting and quota enforcement for a pool."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter

from kvferry.keys import Namespace, get_tenant
from kvferry.kvstore.holds import Block, check_invariant
from kvferry.types import BlockState

__all__ = ["Quotas"]

_get_namespace = attrgetter("namespace")


class Quotas:
    """Counts each namespace's held and cached blocks, and selects blocks to evict when it exceeds its quota.

    Blocks in use are never evicted, so running requests can take a namespace over its quota. A namespace that is derived from a
    tenant's name and a request's cache salt counts toward that tenant's quota.

    Attributes:
        limits: The block limit of each namespace that has one.
    """

    def __init__(self, most: Mapping[Namespace, int]) -> None:
        self.limits = dict(most)
        self._blocks: Counter[Namespace] = Counter()
        # The eviction candidates of each tenant that has a quota, in the order in which they were released or unpinned. Entries
        # are removed lazily: eviction skips blocks that have since been acquired, protected or assigned to another tenant.
        self._cached: dict[Namespace, OrderedDict[Block, None]] = {namespace: OrderedDict() for namespace in most}

    def blocks(self, namespace: Namespace) -> int:
        """Return the number of blocks charged to a namespace."""
        return self._blocks[namespace]

    def list_tenants(self) -> list[Namespace]:
        """Return the tenants that have blocks."""
        return list(+self._blocks)

    def take(self, namespace: Namespace, blocks: int) -> None:
        """Add the number ``blocks`` to the block count that is charged to a namespace's quota."""
        self._blocks[get_tenant(namespace)] += blocks

    def give_back(self, namespace: Namespace, blocks: int) -> None:
        """Reduce the quota usage of the tenant that owns ``namespace`` by the given number of blocks."""
        tenant = get_tenant(namespace)
        self._blocks[tenant] -= blocks
        if not self._blocks[tenant]:
            del self._blocks[tenant]

    def claim(self, namespace: Namespace, blocks: Iterable[Block]) -> None:
        """Charge ``blocks`` to this namespace's quota instead of their previous one's.

        Blocks that were received from a peer belong to no namespace until a request uses them.
        """
        moved = [block for block in blocks if block.namespace != namespace]
        if moved:
            self.uncharge(moved)
            self.take(namespace, len(moved))
        for block in moved:
            block.namespace = namespace

    def uncharge(self, blocks: Iterable[Block]) -> None:
        """Subtract blocks from their namespaces' usage."""
        for namespace, count in Counter(map(_get_namespace, blocks)).items():
            self.give_back(namespace, count)

    def add_released(self, blocks: Iterable[Block]) -> None:
        """Record released blocks as eviction candidates. ``blocks`` must list children before parents."""
        if not self._cached:
            return
        for namespace, run in groupby(blocks, _get_namespace):
            if (cached := self._cached.get(get_tenant(namespace))) is not None:
                for block in run:
                    cached[block] = None
                    cached.move_to_end(block)

    def count_excess(self, tenant: Namespace, more: int) -> int:
        """Return by how many blocks a tenant would exceed its quota with ``more`` new ones."""
        return max(0, self.blocks(tenant) + more - self.limits[tenant]) if tenant in self.limits else 0

    def excess(self, namespace: Namespace, more: int) -> list[Block]:
        """Select the least recently used blocks that a namespace must evict to allocate ``more`` within its quota."""
        tenant = get_tenant(namespace)
        cached = self._cached.get(tenant)
        if cached is None:
            return []
        over = self.count_excess(tenant, more)
        victims: list[Block] = []
        while len(victims) < over and cached:
            block, _ = cached.popitem(last=False)
            if _is_evictable(block, tenant):
                victims.append(block)
        return victims

    def check_invariants(self, blocks: Sequence[Block]) -> None:
        """Raise AssertionError if the accounting disagrees with the pool's ``blocks``. O(blocks)."""
        usage = Counter(get_tenant(each.namespace) for each in blocks if each.state is not BlockState.FREE or each.key)
        check_invariant(dict(self._blocks) == dict(usage), "namespace usage must match the blocks")
        for tenant, cached in self._cached.items():
            own = [block for block in blocks if _is_evictable(block, tenant)]
            check_invariant(all(block in cached for block in own), "unpinned cached blocks must be evictable")


def _is_evictable(block: Block, tenant: Namespace) -> bool:
    is_cached = block.state is BlockState.FREE and block.key is not None
    return is_cached and block.pin is None and not block.retained_until and get_tenant(block.namespace) == tenant
