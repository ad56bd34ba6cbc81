"""Records erases.

A *floor* has a scope and a timestamp, and data stored in that scope before then counts as erased. Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from struct import Struct

from kvferry.keys import BlockKey
from kvferry.kvstore.value_heads import get_marker

KEPT = Struct("<16sQ")


@dataclass(frozen=True, slots=True)
class Scope:
    """What an erase covers. The default is everything.

    Attributes:
        tenant: Only the tenant with this ID, as in disk records.
        weights: Only the model whose fingerprint has this digest.
        marker: Only the client values whose first block's key contains these bytes, which identify a tenant. If this is set, the
            other fields must not be.
    """

    tenant: int | None = None
    weights: str = ""
    marker: bytes = b""

    def covers(self, weights: str, tenant: int) -> bool:
        """Return whether an erase of this scope removes all of a tenant's blocks for the model whose digest is ``weights``."""
        return not self.marker and self.weights in ("", weights) and self.tenant in (None, tenant)


@dataclass(frozen=True)
class Floor:
    """The record of an erase: data in ``scope``, such as a tenant, that was stored before ``stamp`` must not be served.

    ``kept`` lists the client values that the caller exempted from this erase, as packed (key, timestamp) pairs. The timestamp is
    that of the latest earlier erase that did cover the value, and still applies to it.
    """

    scope: Scope
    stamp: int
    kept: bytes = b""

    @cached_property
    def kept_heads(self) -> dict[BlockKey, int]:
        return dict(KEPT.iter_unpack(self.kept))

    def get_stamp(self, head: BlockKey) -> int:
        """Return the timestamp before which copies of the client value with the key ``head`` count as erased.

        That is the time of this erase, unless the value was exempted from it.
        """
        return self.kept_heads.get(head, self.stamp)

    def merge(self, other: Floor) -> Floor:
        """Return one erase record that covers everything that this one or ``other`` covers."""
        later = max(self, other, key=lambda floor: floor.stamp)
        kept = (KEPT.pack(head, max(self.get_stamp(head), other.get_stamp(head))) for head in later.kept_heads)
        return replace(later, kept=b"".join(kept))


class Floors:
    """The latest erase record of each scope, such as a tenant or a model. Other threads may read it.

    Each record has a *cutoff*: the copies that this sidecar made before that timestamp count as erased. The cutoff is the time of
    the erase, or later if the sidecar learned of the erase late and may have copied erased blocks between its tiers in the
    meantime.

    Attributes:
        version: Increases whenever a record is added or changed.
    """

    def __init__(self) -> None:
        self.version = 0
        self._floors: dict[Scope, Floor] = {}
        self._cutoffs: dict[Scope, int] = {}
        self._by_marker: dict[bytes, Floor] = {}
        self._by_owner: dict[tuple[str, int | None], Floor] = {}

    def __len__(self) -> int:
        return len(self._floors)

    def __iter__(self) -> Iterator[Floor]:
        return iter(list(self._floors.values()))

    def get(self, scope: Scope) -> Floor | None:
        return self._floors.get(scope)

    def get_cutoff(self, scope: Scope) -> int:
        return self._cutoffs.get(scope, 0)

    def add(self, floor: Floor, cutoff: int = 0) -> bool:
        """Merge an erase record, and return whether that changed anything.

        If it is the scope's latest erase, this sidecar's own copies from before the timestamp ``cutoff`` count as erased.
        """
        scope = floor.scope
        known = self._floors.get(scope)
        merged = floor if known in (None, floor) else floor.merge(self._floors[scope])
        if merged == known:
            return False
        if known is None or floor.stamp > known.stamp:
            self._cutoffs[scope] = max(cutoff, floor.stamp, self.get_cutoff(scope))
        self._floors[scope] = merged
        if scope.marker:
            self._by_marker[scope.marker] = merged
        else:
            self._by_owner[scope.weights, scope.tenant] = merged
        self.version += 1
        return True

    def select(self, weights: str, tenant: int, root: BlockKey | None = None) -> list[Floor]:
        """Return the erase records that cover a block.

        Pass the block's key as ``root`` if it has no parent. It may then be the first block of a client's value, which a
        ``remove_all`` can cover too.
        """
        found: list[Floor] = []
        if self._by_owner:
            owners = (("", None), ("", tenant), (weights, None), (weights, tenant))
            found += filter(None, map(self._by_owner.get, owners))
        if root is not None and (floor := self._by_marker.get(get_marker(root))):
            found.append(floor)
        return found

    def find_stamp(self, weights: str, tenant: int, root: BlockKey | None = None) -> int:
        """Return the timestamp before which any sidecar's copy of a block counts as erased, or 0."""
        stamp = 0
        for floor in self.select(weights, tenant, root):
            stamp = max(stamp, floor.get_stamp(root) if root else floor.stamp)
        return stamp

    def find_cutoff(self, weights: str, tenant: int, root: BlockKey | None = None) -> int:
        """Return the timestamp before which this sidecar's own copy of a block counts as erased, or 0."""
        cutoff = 0
        for floor in self.select(weights, tenant, root):
            is_kept = root in floor.kept_heads
            cutoff = max(cutoff, floor.get_stamp(root) if root and is_kept else self._cutoffs[floor.scope])
        return cutoff
