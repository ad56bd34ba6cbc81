"""Prefix cache diagnostics for operators: the cached prefixes, and the causes of hits and misses."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from kvferry.errors import Stage
from kvferry.keys import BlockKey, Namespace
from kvferry.types import Pin, RequestId

__all__ = [
    "STORE_SOURCES",
    "LocateBlocks",
    "LocatedBlocks",
    "Lookup",
    "LookupPart",
    "MapBlocks",
    "MissCount",
    "MissReason",
    "NamespaceUse",
    "Reuse",
    "StoredPrompt",
    "StoredPrompts",
    "TierMap",
]

STORE_SOURCES = ("memory", "disk", "peer", "objects")
"""Where a store finds a block, in the order in which it looks. The values are metric labels."""


class MissReason(Enum):
    """The cause of a cache miss for a block."""

    NEVER_STORED = "never_stored"
    """The block was never cached, or was evicted too long ago to be on record."""
    EVICTED = "evicted"
    EXPIRED = "expired"
    LAYOUT = "layout"
    """The same tokens are, or were, cached with another layout."""
    STALE_INDEX = "stale_index"
    """The directory listed a node that no longer had the block."""
    LEASE_LOST = "lease_lost"
    """The block was dropped while it was being read."""
    PEER_UNREACHABLE = "peer_unreachable"


@dataclass(frozen=True, slots=True)
class LookupPart:
    """Blocks [first, first + blocks) of a prompt, which all had the same lookup result.

    Attributes:
        missed: The cause of the miss, or None for a hit.
        detail: Further information for the operator.
        seconds_before: How long before the lookup the cause (an eviction, for example) occurred, or None if unknown.
    """

    first: int
    blocks: int
    missed: MissReason | None = None
    detail: str = ""
    seconds_before: float | None = None


@dataclass(frozen=True, slots=True)
class Lookup:
    """One prefix cache lookup by a request. ``parts`` covers the requested blocks in token order.

    ``restored`` counts the hits from disk, from peers and from objects, for which it waited ``restore_seconds``. It may be empty.
    """

    request: RequestId
    stage: Stage
    namespace: Namespace
    age_seconds: float
    parts: tuple[LookupPart, ...]
    restored: tuple[int, ...] = ()
    restore_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Reuse:
    """Counts the blocks that an engine has looked up in a pool before prefills, and their hits, since the sidecar started.

    Attributes:
        num_hit_blocks: Hits by :data:`STORE_SOURCES`.
        block_seconds: The recent prefill time of a block, or 0 if none was measured.
    """

    num_blocks: int
    num_hit_blocks: tuple[int, ...]
    block_seconds: float


@dataclass(frozen=True, slots=True)
class MissCount:
    reason: MissReason
    blocks: int


@dataclass(frozen=True, slots=True)
class NamespaceUse:
    """A namespace's usage of one pool. The counters start when the daemon starts.

    Attributes:
        found: Number of block hits.
        missed: Number of block misses, by cause.
        blocks: Number of blocks currently used.
        quota: Maximum number of blocks, or None if unlimited.
        sent_bytes: KV bytes sent to peers.
    """

    namespace: Namespace
    found: int
    missed: tuple[MissCount, ...]
    blocks: int = 0
    quota: int | None = None
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class StoredPrompt:
    """A cached prefix.

    Attributes:
        key: Key of the last block.
        idle_seconds: Time since the last block was released, or None while it is held.
        on_disk: True if the last block is only on disk, where neither its namespace nor its last use is recorded.
        hits: Number of cache hits on the last block.
        branches: Number of cached blocks that directly extend the prefix.
    """

    key: BlockKey
    blocks: int
    namespace: Namespace
    idle_seconds: float | None
    pin: Pin | None
    on_disk: bool = False
    hits: int = 0
    branches: int = 0


@dataclass(frozen=True, slots=True)
class StoredPrompts:
    """The most recently used cached prefixes, and the ``total`` number that matched."""

    prompts: tuple[StoredPrompt, ...]
    total: int


@dataclass(frozen=True, slots=True)
class MapBlocks:
    """Requests occupancy maps of the block slots [start, end) of one tier, or of all tiers if ``tier`` is empty.

    Zeros select the defaults.
    """

    tier: str = ""
    start: int = 0
    end: int = 0
    max_cells: int = 0
    with_keys: bool = False


@dataclass(frozen=True, slots=True)
class TierMap:
    """A tier's block slots, aggregated into the cells of an occupancy map. BlockMap in admin.proto documents the fields."""

    tier: str
    num_blocks: int
    start: int
    end: int
    blocks_per_cell: int
    fill: bytes = b""
    state: bytes = b""
    tenant_index: bytes = b""
    age: bytes = b""
    heat: bytes = b""
    tenants: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LocateBlocks:
    """Identifies a prefix by its ``keys``, by the leading hex digits of its last ``key``, or by a recent ``request``."""

    keys: tuple[BlockKey, ...] = ()
    key: str = ""
    request: str = ""


@dataclass(frozen=True, slots=True)
class LocatedBlocks:
    """Where one pool has the blocks of a prefix. LocateBlocksResponse in daemon.proto documents the fields."""

    keys: tuple[BlockKey, ...] = ()
    num_cached: int = 0
    num_in_memory: int = 0
    num_in_objects: int = 0
    host_slots: tuple[int, ...] = ()
    disk_slots: tuple[int, ...] = ()
    rank_keys: tuple[BlockKey, ...] = ()
    engine_hashes: tuple[bytes, ...] = ()
    pin: Pin | None = None
