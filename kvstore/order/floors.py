"""Records erases, which are bulk deletions of a scope such as a tenant or a model. Pure (no I/O).

The record of an erase is called a *floor*. It has a timestamp, and data stored in its scope before then must not be served.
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
        """Return the timestamp before which stored copies of a client's value count as erased. ``head`` is the value's key.

        This is normally the time of this erase. If the erase exempted the value, it is the time of the latest earlier erase that
        covered it.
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
        """Add ``floor``, the record of an erase of a scope such as a tenant, and return whether it has any new information.

        If it is the scope's newest erase, this sidecar's copies from before ``cutoff`` also count as erased. Pass a ``cutoff`` if
        the sidecar learned of the erase late, and may have copied erased blocks between its tiers in the meantime.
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
        """Return the records of the erases that apply to a block of ``tenant`` and of the model with the digest ``weights``.

        If the block has no parent, pass its key as ``root``. Such a block may start a byte string that a client has stored (a
        value), and bulk deletions of values are matched by that key.
        """
        found: list[Floor] = []
        if self._by_owner:
            owners = (("", None), ("", tenant), (weights, None), (weights, tenant))
            found += filter(None, map(self._by_owner.get, owners))
        if root is not None and (floor := self._by_marker.get(get_marker(root))):
            found.append(floor)
        return found

    def find_stamp(self, weights: str, tenant: int, root: BlockKey | None = None) -> int:
        """Return the timestamp of the latest erase that applies to a block of this model and tenant, or 0 if there is none.

        Copies of the block that any sidecar stored before that time must not be served.
        """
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
