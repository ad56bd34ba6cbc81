"""The embedded directory's index of which nodes store which blocks, and the report types that all directories use.

A node's *inventory* is the set of keys that it has reported. It is invalidated at once when the node leaves or starts a full
resync. Its memory is then reclaimed incrementally, so that no call blocks for long.

Each inventory has a 4-byte *tag*, and each key maps to the concatenated tags of its holders. The garbage collector skips
dictionaries of plain bytes, whereas sets would cost it 0.2 s per million blocks.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count, groupby, starmap

from kvferry.errors import OverloadedError
from kvferry.keys import BlockKey
from kvferry.types import NodeAddress

__all__ = [
    "NOTHING",
    "TAG_BYTES",
    "InventoryDigest",
    "InventoryReport",
    "Placements",
    "Replica",
    "key_bits",
    "leading",
    "replicas",
    "split",
]

TAG_BYTES = 4
_TAG = re.compile(b"." * TAG_BYTES, re.DOTALL)

# The limit on placements, which are (node, block) entries. At 150 bytes each, the index takes at most 3 GB.
_MAX_PLACEMENTS = 20_000_000
# A node that departs leaves stale entries in the block index. The directory frees up to this many on each heartbeat from any
# node, which takes 3 ms.
_RECLAIM_BATCH = 2_000


@dataclass(frozen=True, slots=True)
class Holder:
    """A node, and those of the requested keys that it stores."""

    address: NodeAddress
    keys: tuple[BlockKey, ...]


@dataclass(frozen=True, slots=True)
class Replica:
    """A node that stores the first ``blocks`` blocks (at least one) of a requested key chain."""

    address: NodeAddress
    blocks: int


@dataclass(frozen=True, slots=True)
class InventoryReport:
    """The keys that a node has stored and removed since its last report. No key is in both lists.

    ``anew`` starts a full resync, which discards the node's earlier reports.
    """

    address: NodeAddress
    stored: tuple[BlockKey, ...] = ()
    removed: tuple[BlockKey, ...] = ()
    anew: bool = False


@dataclass(frozen=True, slots=True)
class InventoryDigest:
    """A summary for comparing sets of keys: their count and the XOR of their :func:`key_bits`."""

    blocks: int
    xor: int


NOTHING = InventoryDigest(0, 0)


def key_bits(key: BlockKey) -> int:
    """Return the first 32 bits of a block key. A node's set of keys is checksummed by XORing these values."""
    return int.from_bytes(key[:4], "little")


def split(tags: bytes) -> frozenset[bytes]:
    """Split a byte string into its 4-byte IDs (tags), each of which identifies a node that stores the block."""
    return frozenset(_TAG.findall(tags))


def group_by_tag(keys: Sequence[BlockKey], holders: Iterable[bytes | None]) -> dict[bytes, list[BlockKey]]:
    """Return the keys that each node stores, by the node's ID (tag). ``holders`` has each key's concatenated tags."""
    held: dict[bytes, list[BlockKey]] = {}
    for key, tags in zip(keys, holders, strict=True):
        for tag in split(tags) if tags else ():
            held.setdefault(tag, []).append(key)
    return held


def leading(holders: Iterable[frozenset[bytes]]) -> dict[bytes, int]:
    """Return how many leading blocks of a prefix each node stores, by the node's ID (tag).

    ``holders`` has one set per block of the prefix, with the IDs of the nodes that store that block.
    """
    found: dict[bytes, int] = {}
    remaining: frozenset[bytes] | None = None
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


def replicas(found: Iterable[tuple[NodeAddress, int]]) -> tuple[Replica, ...]:
    """Build a directory lookup's result from (node, number of leading blocks that it stores) pairs, longest match first."""
    ordered = sorted(found, key=lambda each: (-each[1], each[0].node, each[0].incarnation))
    return tuple(starmap(Replica, ordered))


@dataclass(slots=True, eq=False)
class _Inventory:
    """The block keys that one node has reported as stored.

    ``keys`` is a dictionary instead of a set, because the garbage collector skips dictionaries of plain bytes.
    """

    address: NodeAddress
    tag: bytes
    keys: dict[BlockKey, None] = field(default_factory=dict)
    xor: int = 0


class Placements:
    """The inventories of all nodes, indexed by block key."""

    def __init__(self) -> None:
        self._inventories: dict[NodeAddress, _Inventory] = {}
        self._holders: dict[BlockKey, bytes] = {}
        self._valid: dict[bytes, _Inventory] = {}
        self._invalidated: list[_Inventory] = []
        self._tags = (number.to_bytes(TAG_BYTES, "little") for number in count())
        self._count = 0

    def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return the new digest of all its keys. O(keys in the report).

        Raises OverloadedError if the index would exceed its limit. Removals are still applied.
        """
        if report.anew:
            self.forget(report.address)
        inventory = self._inventories.get(report.address)
        if inventory is None:
            inventory = self._inventories[report.address] = _Inventory(report.address, next(self._tags))
            self._valid[inventory.tag] = inventory
        for key in report.removed:
            if key in inventory.keys:
                del inventory.keys[key]
                self._drop(inventory, key)
        if self._count + len(report.stored) > _MAX_PLACEMENTS:
            hint = "Use Redis for a cluster of this size: --directory redis://HOST:PORT."
            raise OverloadedError(f"the embedded directory is full at {self._count} placements", hint=hint)
        for key in report.stored:
            if key not in inventory.keys:
                self._add(inventory, key)
        return InventoryDigest(len(inventory.keys), inventory.xor)

    def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        """Return the nodes that store a prefix of ``keys``, longest prefix first. O(keys found * holders)."""
        holders = []
        ends = [0]
        # Consecutive blocks are usually on the same nodes, so each such run of blocks is processed only once.
        for tags, run in groupby(map(self._holders.get, keys)):
            if tags is None:
                break
            holders.append(tags)
            ends.append(ends[-1] + len(list(run)))
        num_runs = leading(map(split, holders))
        return replicas([(self._valid[tag].address, ends[num]) for tag, num in num_runs.items() if tag in self._valid])

    def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        """Return the nodes that store any of ``keys``."""
        held = group_by_tag(keys, map(self._holders.get, keys))
        return tuple(Holder(self._valid[tag].address, tuple(held[tag])) for tag in held if tag in self._valid)

    def forget(self, address: NodeAddress) -> None:
        """Hide all of a node's blocks from lookups in O(1). Their index entries are freed later, in batches."""
        inventory = self._inventories.pop(address, None)
        if inventory is not None:
            del self._valid[inventory.tag]
            self._invalidated.append(inventory)

    def give_back(self) -> None:
        """Free one batch of the stale (node, block) index entries that nodes leave behind when they depart or resync."""
        for _ in range(_RECLAIM_BATCH):
            while self._invalidated and not self._invalidated[-1].keys:
                self._invalidated.pop()
            if not self._invalidated:
                return
            self._drop(self._invalidated[-1], self._invalidated[-1].keys.popitem()[0])

    def __len__(self) -> int:
        """Return the number of (node, block) entries, including those of departed or resynced nodes that are not freed yet."""
        return self._count

    def check_invariants(self) -> None:
        """Raise AssertionError if the key index disagrees with the inventories. O(placements)."""
        holders: dict[BlockKey, set[bytes]] = {}
        for inventory in (*self._inventories.values(), *self._invalidated):
            for key in inventory.keys:
                holders.setdefault(key, set()).add(inventory.tag)
        if holders != {key: split(tags) for key, tags in self._holders.items()}:
            raise AssertionError("each key must have exactly the tags of the inventories that contain it")
        if self._count != sum(len(tags) for tags in self._holders.values()) // TAG_BYTES:
            raise AssertionError("the placement count must match the index")

    def _add(self, inventory: _Inventory, key: BlockKey) -> None:
        others = self._holders.get(key)
        self._holders[key] = inventory.tag if others is None else others + inventory.tag
        inventory.keys[key] = None
        inventory.xor ^= key_bits(key)
        self._count += 1

    def _drop(self, inventory: _Inventory, key: BlockKey) -> None:
        """Remove a node from the holders of the block ``key``, and update the checksum of that node's keys.

        The caller must already have removed ``key`` from ``inventory``, the node's set of keys.
        """
        tags = self._holders[key]
        if tags == inventory.tag:
            del self._holders[key]
        else:
            self._holders[key] = b"".join(sorted(split(tags) - {inventory.tag}))
        inventory.xor ^= key_bits(key)
        self._count -= 1
