"""The embedded directory's index of which nodes store which blocks, and the report types that all directories use.

A node's *inventory* is the set of keys that it has reported. It is invalidated at once when the node leaves or starts a full
resync. Its memory is then reclaimed incrementally, so that no call blocks for long.

Each inventory has a short *tag*, and each key maps to the tags of its holders.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from itertools import starmap
from typing import TypeVar

import numpy as np

from kvferry.errors import OverloadedError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.directory.entry_table import NUM_TAGS, create_entry_table
from kvferry.types import NodeAddress

TAG_BYTES = 4
_TAG = re.compile(b"." * TAG_BYTES, re.DOTALL)

# The limit on placements, which are (node, key) entries. That is about 1 GB, for 1.5 billion blocks in long prefixes.
_MAX_PLACEMENTS = 100_000_000
# A node that departs leaves stale entries in the index. The directory checks this many entries on each heartbeat or report from
# any node, which takes up to 2 ms.
_RECLAIM_BATCH = 1 << 18

_Tag = TypeVar("_Tag", bytes, int)


@dataclass(frozen=True, slots=True)
class Holder:
    """A node, and those of the requested keys that it stores."""

    address: NodeAddress
    keys: tuple[BlockKey, ...]


@dataclass(frozen=True, slots=True)
class Replica:
    """A node that stores the first ``blocks`` blocks (at least one) of a requested key chain.

    With ``is_sparse``, that count ends at the last key that the node has reported, and the node may have a few more.
    """

    address: NodeAddress
    blocks: int
    is_sparse: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class InventoryReport:
    """The keys that a node has stored and removed since its last report. No key is in both lists.

    ``anew`` starts a full resync, which discards the node's earlier reports. ``is_sparse`` says that the node may report only
    some keys of each prefix. It is the same in all of a node's reports.
    """

    address: NodeAddress
    stored: tuple[BlockKey, ...] = ()
    removed: tuple[BlockKey, ...] = ()
    anew: bool = False
    is_sparse: bool = False


@dataclass(frozen=True, slots=True)
class InventoryDigest:
    """A summary for comparing sets of keys: their count and the XOR of their first 32 bits."""

    blocks: int
    xor: int


NOTHING = InventoryDigest(0, 0)


def xor_keys(keys: Sequence[BlockKey]) -> int:
    """Return the XOR of the first 32 bits of all ``keys``. NumPy avoids a call per key."""
    words = np.frombuffer(b"".join(keys), "<u4")
    return int(np.bitwise_xor.reduce(words[:: KEY_BYTES // words.itemsize]))


def split(tags: bytes) -> frozenset[bytes]:
    """Split a byte string into its 4-byte IDs (tags), each of which identifies a node that stores the block."""
    return frozenset(_TAG.findall(tags))


def group_by_tag(keys: Sequence[BlockKey], holders: Iterable[frozenset[_Tag]]) -> dict[_Tag, list[BlockKey]]:
    """Return the keys that each node stores, by the node's ID (tag). ``holders`` has each key's tags."""
    held: dict[_Tag, list[BlockKey]] = {}
    for key, tags in zip(keys, holders, strict=True):
        for tag in tags:
            held.setdefault(tag, []).append(key)
    return held


def leading(holders: Iterable[frozenset[_Tag]]) -> dict[_Tag, int]:
    """Return how many leading blocks of a prefix each node stores, by the node's ID (tag).

    ``holders`` has one set per block of the prefix, with the IDs of the nodes that store that block.
    """
    found: dict[_Tag, int] = {}
    remaining: frozenset[_Tag] | None = None
    count = 0
    previous = None
    for count, present in enumerate(holders):
        if remaining is None:
            remaining = present
        elif present is previous:
            continue
        elif not remaining <= present:
            found.update(dict.fromkeys(remaining - present, count))
            remaining &= present
        previous = present
        if not remaining:
            return found
    found.update(dict.fromkeys(remaining or (), count + 1))
    return found


def measure_matches(holders: Sequence[frozenset[_Tag]], sparse: AbstractSet[_Tag]) -> dict[_Tag, int]:
    """Do :func:`leading`, except that the match of a tag in ``sparse`` goes as far as the last block that has it."""
    found = {tag: length for tag, length in leading(holders).items() if tag not in sparse}
    visited = set()
    for length in range(len(holders), 0, -1) if sparse else ():
        present = holders[length - 1]
        if present not in visited:
            visited.add(present)
            for tag in present & sparse:
                found.setdefault(tag, length)
    return found


def replicas(found: Iterable[tuple[NodeAddress, int] | tuple[NodeAddress, int, bool]]) -> tuple[Replica, ...]:
    """Build a directory lookup's result from the fields of each :class:`Replica`, longest match first."""
    ordered = sorted(found, key=lambda each: (-each[1], each[0].node, each[0].incarnation))
    return tuple(starmap(Replica, ordered))


@dataclass(slots=True, eq=False)
class _Inventory:
    """The number and the XOR of the keys that one node has reported."""

    address: NodeAddress
    tag: int
    num_keys: int = 0
    xor: int = 0


class Placements:
    """The inventories of all nodes, indexed by block key."""

    def __init__(self) -> None:
        self._table = create_entry_table()
        self._inventories: dict[NodeAddress, _Inventory] = {}
        self._valid: dict[int, _Inventory] = {}
        self._sparse: set[int] = set()
        self._num_stale: dict[int, int] = {}  # The entries that each invalidated inventory still has, by its tag.
        self._num_valid = 0
        self._next_tag = 0

    def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return the new digest of all its keys. O(keys in the report).

        Raises OverloadedError if the index would exceed its limit. Removals are still applied.
        """
        if report.anew:
            self.forget(report.address)
        inventory = self._inventories.get(report.address) or self._begin(report)
        removed = self._table.remove(report.removed, inventory.tag)
        self._count(inventory, removed, -1)
        if report.stored and self._num_valid + len(report.stored) > _MAX_PLACEMENTS:
            hint = "Use Redis for a cluster of this size: --directory redis://HOST:PORT."
            raise OverloadedError(f"the embedded directory is full at {self._num_valid} placements", hint=hint)
        added = self._table.add(report.stored, inventory.tag)
        self._count(inventory, added, 1)
        return InventoryDigest(inventory.num_keys, inventory.xor)

    def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        """Return the nodes that store a prefix of ``keys``, longest prefix first. O(keys + holders of each)."""
        found = measure_matches(self._table.find(keys), self._sparse)
        valid = self._valid
        return replicas((valid[tag].address, length, tag in self._sparse) for tag, length in found.items() if tag in valid)

    def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        """Return the nodes that have reported any of ``keys``."""
        held = group_by_tag(keys, self._table.find(keys))
        return tuple(Holder(self._valid[tag].address, tuple(held[tag])) for tag in held if tag in self._valid)

    def may_others_have(self, keys: Sequence[BlockKey], address: NodeAddress) -> bool:
        """Return False if no node but the one at ``address`` has reported any of ``keys``."""
        own = self._inventories.get(address)
        if self._num_valid == (own.num_keys if own else 0):
            return False
        return self._table.has_other_tag(keys, own.tag if own else None)

    def forget(self, address: NodeAddress) -> None:
        """Hide all of a node's blocks from lookups in O(1). Their index entries are freed later, in batches."""
        inventory = self._inventories.pop(address, None)
        if inventory is not None:
            del self._valid[inventory.tag]
            self._sparse.discard(inventory.tag)
            self._num_valid -= inventory.num_keys
            if inventory.num_keys:
                self._num_stale[inventory.tag] = inventory.num_keys

    def give_back(self) -> None:
        """Free one batch of the stale (node, block) index entries that nodes leave behind when they depart or resync."""
        if not self._num_stale:
            return
        for tag, num_freed in self._table.sweep(list(self._num_stale), _RECLAIM_BATCH).items():
            self._num_stale[tag] -= num_freed
            if not self._num_stale[tag]:
                del self._num_stale[tag]

    def __len__(self) -> int:
        """Return the number of (node, block) entries, including those of departed or resynced nodes that are not freed yet."""
        return self._num_valid + sum(self._num_stale.values())

    def check_invariants(self) -> None:
        """Raise AssertionError if the key index disagrees with the inventories. O(placements)."""
        valid = Counter({tag: inventory.num_keys for tag, inventory in self._valid.items()})
        if Counter(self._table.count_by_tag()) != valid + Counter(self._num_stale):
            raise AssertionError("each tag must have as many entries as its inventory has keys")
        if self._num_valid != valid.total():
            raise AssertionError("the placement count must match the index")

    def _begin(self, report: InventoryReport) -> _Inventory:
        """Create an empty inventory, under a tag that no entry has."""
        if len(self._valid) + len(self._num_stale) >= NUM_TAGS:
            raise OverloadedError("the embedded directory is still freeing the entries of departed nodes", hint="Retry.")
        while self._next_tag in self._valid or self._next_tag in self._num_stale:
            self._next_tag = (self._next_tag + 1) % NUM_TAGS
        inventory = _Inventory(report.address, self._next_tag)
        self._inventories[report.address] = inventory
        self._valid[inventory.tag] = inventory
        if report.is_sparse:
            self._sparse.add(inventory.tag)
        return inventory

    def _count(self, inventory: _Inventory, keys: Sequence[BlockKey], sign: int) -> None:
        inventory.num_keys += sign * len(keys)
        inventory.xor ^= xor_keys(keys)
        self._num_valid += sign * len(keys)
