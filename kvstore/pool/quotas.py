"""The block limits of a pool's tenants, and their usage."""

from __future__ import annotations

from collections.abc import Mapping

from kvferry.keys import Namespace
from kvferry.kvstore.native_pool import Table


class Quotas:
    """Compares each tenant's held and cached blocks, which the native core counts, with its entry in ``limits``.

    Blocks in use are never evicted, so running requests can take a tenant over its quota. A namespace that is derived from a
    tenant's name and a request's cache salt counts toward that tenant's quota.
    """

    def __init__(self, core: Table, limits: Mapping[Namespace, int]) -> None:
        self.limits = dict(limits)
        self._core = core

    def blocks(self, namespace: Namespace) -> int:
        """Return the number of blocks charged to a namespace."""
        return self._core.count_charged(namespace)

    def count_excess(self, tenant: Namespace, more: int) -> int:
        """Return by how many blocks a tenant would exceed its quota with ``more`` new ones."""
        return max(0, self.blocks(tenant) + more - self.limits[tenant]) if tenant in self.limits else 0
