"""Records erases, which are bulk deletions of a scope such as a tenant or a model. Pure (no I/O).

The record of an erase is called a *floor*. It has a timestamp, and data stored in its scope before then must not be served.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from operator import itemgetter
from struct import Struct

import xxhash

from kvferry.keys import BlockKey
from kvferry.kvstore.value_heads import get_marker

KEPT = Struct("<16sQ")
_NEVER = (1 << 64) - 1  # No stamp is later.
_MAX_SAFE_STAMPS = 64


@dataclass(frozen=True, slots=True)
class Scope:
    """Selects the stored data that a bulk deletion (an erase) removes. By default, it selects everything.

    Attributes:
        tenant: Selects one tenant, by the numeric ID that is saved with its blocks on disk.
        weights: Selects one model, by the digest of its fingerprint.
        marker: Selects the byte strings that one tenant has stored through the key-value API. It is the tenant's tag in the key
            of each string's first block. It cannot be combined with the other fields.
    """

    tenant: int | None = None
    weights: str = ""
    marker: bytes = b""

    def covers(self, weights: str, tenant: int) -> bool:
        """Return whether this bulk deletion covers all of ``tenant``'s blocks for the model whose digest is ``weights``."""
        return not self.marker and self.weights in ("", weights) and self.tenant in (None, tenant)

    def describe(self) -> str:
        parts = []
        if self.marker:
            parts.append(f"values {self.marker.hex()}")
        if self.tenant is not None:
            parts.append(f"tenant {self.tenant:016x}")
        if self.weights:
            parts.append(f"weights {self.weights}")
        return ", ".join(parts) or "everything"

    def overlaps(self, other: Scope) -> bool:
        """Return whether a block can lie in both scopes. Markers are ignored."""
        shares_tenant = self.tenant is None or other.tenant in (None, self.tenant)
        shares_weights = not self.weights or other.weights in ("", self.weights)
        return shares_tenant and shares_weights


@dataclass(frozen=True)
class Floor:
    """The record of an erase: data in ``scope``, such as a tenant, stored before the time ``stamp`` must not be served.

    An erase can exempt individual keys that clients have put. ``kept`` lists them as packed (key, timestamp) pairs. An exemption
    does not undo earlier erases, so each timestamp is that of the last erase that did cover the key.
    """

    scope: Scope
    stamp: int
    kept: bytes = b""

    @cached_property
    def kept_heads(self) -> dict[BlockKey, int]:
        return dict(KEPT.iter_unpack(self.kept))

    def get_stamp(self, head: BlockKey) -> int:
        """Return the timestamp before which copies of the key-value entry with the key ``head`` count as erased.

        This is normally the time of the erase request that this object records. If that request asked to keep the entry, it is
        the time of the latest earlier erase that did apply to the entry.
        """
        return self.kept_heads.get(head, self.stamp)

    def merge(self, other: Floor) -> Floor:
        """Return one erase record that covers everything that this one or ``other`` covers."""
        later = max(self, other, key=lambda floor: floor.stamp)
        kept = (KEPT.pack(head, max(self.get_stamp(head), other.get_stamp(head))) for head in later.kept_heads)
        return replace(later, kept=b"".join(kept))


class Floors:
    """Remembers the latest request to erase the data of each scope, such as a tenant or a model. Any thread may read it.

    Each scope has a *cutoff* time, and the blocks that this sidecar stored before it count as erased. This is normally the time
    of the erase. It is later if the sidecar learned of the erase late, and may meanwhile have copied erased blocks between its
    storage tiers.

    Attributes:
        version: Increases whenever an erase is added or updated.
        digest: A hash of all floors, which is the same on sidecars that have the same ones.
    """

    def __init__(self) -> None:
        self.version = 0
        self.digest = 0
        self._history: list[tuple[int, Floor]] = []  # The floors by version, including some that have been replaced.
        self._floors: dict[Scope, Floor] = {}
        self._cutoffs: dict[Scope, int] = {}
        self._by_marker: dict[bytes, Floor] = {}
        self._by_owner: dict[tuple[str, int | None], Floor] = {}
        self._safe_stamps: dict[tuple[object, ...], int] = {}  # The latest results of find_safe_stamp().

    def __len__(self) -> int:
        return len(self._floors)

    def __iter__(self) -> Iterator[Floor]:
        return iter(list(self._floors.values()))

    def get(self, scope: Scope) -> Floor | None:
        return self._floors.get(scope)

    def get_cutoff(self, scope: Scope) -> int:
        return self._cutoffs.get(scope, 0)

    def list_with_cutoffs(self) -> list[tuple[Floor, int]]:
        return list(zip(self._floors.values(), self._cutoffs.values(), strict=True))  # Both have their scopes in one order.

    def add(self, floor: Floor, cutoff: int = 0) -> bool:
        """Record the bulk deletion ``floor``, such as of a tenant's data. Return False if it adds nothing to what is known.

        A sidecar that learns of a deletion late may have copied deleted blocks between its storage tiers in the meantime. To
        cover those copies, pass the timestamp ``cutoff``: what this sidecar stored before it also counts as deleted. ``cutoff``
        applies only if this is the newest deletion of that data.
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
        self.digest ^= _hash(merged) ^ (_hash(known) if known else 0)
        self.version += 1
        self._history.append((self.version, merged))
        if len(self._history) > 2 * len(self._floors):
            self._history = [entry for entry in self._history if self._is_latest(entry[1])]
        return True

    def list_since(self, version: int, max_floors: int, max_kept_bytes: int) -> tuple[tuple[Floor, ...], int]:
        """Return the first floors that have changed after ``version``, and the version from which to continue."""
        floors: list[Floor] = []
        nbytes = 0
        for index in range(bisect(self._history, version, key=itemgetter(0)), len(self._history)):
            changed_at, floor = self._history[index]
            if len(floors) == max_floors or nbytes > max_kept_bytes:
                return tuple(floors), changed_at - 1
            if self._is_latest(floor):
                floors.append(floor)
                nbytes += len(floor.kept)
        return tuple(floors), self.version

    def select(self, weights: str, tenant: int, root: BlockKey | None = None) -> list[Floor]:
        """Return the erase requests that cover a block of ``tenant`` and of the model with the digest ``weights``.

        Besides KV, clients can store plain byte strings and delete them in bulk. Such deletions are matched by the key of a
        string's first block. To include them, pass the block's key as ``root`` if it has no parent block.
        """
        found: list[Floor] = []
        if self._by_owner:
            owners = (("", None), ("", tenant), (weights, None), (weights, tenant))
            found += filter(None, map(self._by_owner.get, owners))
        if root is not None and (floor := self._by_marker.get(get_marker(root))):
            found.append(floor)
        return found

    def find_stamp(self, weights: str, tenant: int, root: BlockKey | None = None) -> int:
        """Return the timestamp of the latest bulk deletion that covers a block of this model and tenant, or 0 if none does.

        Copies of the block that any sidecar stored before that time must not be served.
        """
        stamp = 0
        for floor in self.select(weights, tenant, root):
            stamp = max(stamp, floor.get_stamp(root) if root else floor.stamp)
        return stamp

    def find_safe_stamp(self, weights: str, tenant: int, heads: tuple[BlockKey, ...], erased: Collection[Scope]) -> int:
        """Return the stamp from which on no floor makes a value stale that has the marker of one of ``heads``. Event loop only.

        The floors of the ``erased`` scopes also depend on when a block was cached, so no stamp is safe from those.
        """
        if not self._floors:
            return 0
        question = (self.version, weights, tenant, heads, len(erased))
        if (stamp := self._safe_stamps.get(question)) is not None:
            return stamp
        stamp = _NEVER if erased and not tenant else 0  # Without a namespace, each block may have another tenant.
        for head in heads:
            for floor in self.select(weights, tenant, head):
                stamp = max(stamp, _NEVER if floor.scope in erased else floor.stamp)
        if len(self._safe_stamps) == _MAX_SAFE_STAMPS:
            self._safe_stamps.clear()
        self._safe_stamps[question] = stamp
        return stamp

    def find_cutoff(self, weights: str, tenant: int, root: BlockKey | None = None) -> int:
        """Return the timestamp before which this sidecar's copies of a block are invalid because of a bulk deletion (erase).

        Return 0 if no erase applies to the block.
        """
        cutoff = 0
        for floor in self.select(weights, tenant, root):
            is_kept = root in floor.kept_heads
            cutoff = max(cutoff, floor.get_stamp(root) if root and is_kept else self._cutoffs[floor.scope])
        return cutoff

    def _is_latest(self, floor: Floor) -> bool:
        return self._floors[floor.scope] is floor


def _hash(floor: Floor) -> int:
    scope = floor.scope
    fields = f"{scope.tenant} {scope.weights} {scope.marker.hex()} {floor.stamp} "
    return xxhash.xxh3_64_intdigest(fields.encode() + floor.kept)
