"""Identifiers, enums and small value types shared by all components."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import NewType

__all__ = [
    "PROBE_PREFIX",
    "BlockId",
    "BlockState",
    "DevicePath",
    "DiskWrite",
    "Epoch",
    "Eviction",
    "GrantId",
    "Incarnation",
    "NodeAddress",
    "NodeId",
    "OwnerId",
    "Path",
    "Pin",
    "PoolCounts",
    "RequestId",
    "Role",
    "Verify",
    "decode_owner",
    "is_probe",
    "member_owner",
    "membership_of",
    "prefill_owner",
    "request_of",
]

NodeId = NewType("NodeId", str)
"""The name of a daemon and its worker. It is stable across restarts."""

Incarnation = NewType("Incarnation", str)
"""A random ID (16 hex digits) that changes on each process start. Peers are addressed by node and incarnation."""

RequestId = NewType("RequestId", str)
"""Identifies one attempt at a client request. A retry gets a new ID, so late messages from earlier attempts match nothing."""

OwnerId = NewType("OwnerId", str)
"""Identifies a holder of pool blocks: a request ID and a side (prefill or decode)."""

GrantId = NewType("GrantId", int)
"""An unsigned 64-bit grant ID, unique within one incarnation of the granting daemon."""

Epoch = NewType("Epoch", int)
"""An unsigned 32-bit counter that increases when a grant is reissued, so that writes under the old grant are rejected."""

BlockId = NewType("BlockId", int)
"""Index of a block in one pool, 0 ≤ id < blocks."""

# Clients choose request IDs, and a sidecar refuses an owner of more than 256 characters, including its suffix.
_MAX_OWNER_REQUEST = 224


def prefill_owner(request: RequestId) -> OwnerId:
    """Return the owner ID under which the prefill side of ``request`` holds blocks."""
    return OwnerId(f"{request}/prefill")


def decode_owner(request: RequestId) -> OwnerId:
    """Return the owner ID under which the decode side of ``request`` holds blocks."""
    return OwnerId(f"{request}/decode")


def member_owner(request: RequestId, membership: int) -> OwnerId:
    """Return the owner ID under which an engine holds the blocks of ``request`` in a store pool.

    ``membership`` identifies the engine in a shared pool, and is 0 in an unshared one. A long request ID is shortened.
    """
    if len(request) > _MAX_OWNER_REQUEST:
        digest = hashlib.sha256(request.encode(errors="surrogatepass")).hexdigest()
        request = RequestId(request[: _MAX_OWNER_REQUEST - len(digest)] + digest)
    return OwnerId(f"{request}/prefill@{membership}") if membership else prefill_owner(request)


def membership_of(owner: OwnerId) -> int:
    """Return the number that identifies an owner's engine in a shared store pool, or 0. See :func:`member_owner`."""
    side, _, number = owner.rpartition("/")[2].partition("@")
    return int(number) if side == "prefill" and number.isdecimal() and len(number) <= 20 else 0


def request_of(owner: OwnerId) -> RequestId:
    """Return the request ID contained in an owner ID."""
    return RequestId(owner.rpartition("/")[0] or owner)


PROBE_PREFIX = "probe-"
"""The request ID prefix of a lookup that a store leaves out of its hit statistics, such as a prompt's second one."""


def is_probe(request: RequestId) -> bool:
    return request.startswith(PROBE_PREFIX)


class BlockState(Enum):
    """The state of a pool block. ``kvstore/pool/allocator.py`` defines when each state applies."""

    FREE = "free"
    OWNED = "owned"
    LEASED = "leased"
    QUARANTINED = "quarantined"

    __hash__ = object.__hash__  # Enum.__hash__ runs in Python, and the pool hashes a state on every block transition.


class Pin(Enum):
    """Eviction protection for a cached block. ``SOFT`` blocks are evicted last; ``HARD`` blocks are never evicted."""

    SOFT = "soft"
    HARD = "hard"


class Eviction(Enum):
    """The name of an eviction policy implemented in ``kvstore/eviction/``."""

    S3FIFO = "s3fifo"
    LRU = "lru"
    TTL = "ttl"
    GDSF = "gdsf"
    ADAPTIVE = "adaptive"


class DiskWrite(Enum):
    """When cached blocks are written to the disk tier."""

    THROUGH = "through"
    """Write-through: soon after the block is cached."""
    BACK = "back"
    """Write-back: when memory runs low."""


class Role(Enum):
    """The phases of a request that a worker runs."""

    PREFILL = "prefill"
    DECODE = "decode"
    BOTH = "both"
    STORE = "store"
    """Runs no requests. The node caches blocks for an engine whose own KV cache is elsewhere."""

    @cached_property
    def prefills(self) -> bool:
        return self in (Role.PREFILL, Role.BOTH)

    @cached_property
    def decodes(self) -> bool:
        return self in (Role.DECODE, Role.BOTH)


class Path(Enum):
    """The transport that actually carried a transfer. It is always reported, so a slow fallback is never silent."""

    RDMA = "rdma"
    SHM = "shm"
    TCP = "tcp"
    STAGED = "staged"
    """Accelerator memory is staged through a ring of pinned host memory, and shm or tcp carries the data from there."""
    RDMA_DIRECT = "rdma-direct"
    """RDMA from one accelerator's memory into another's."""
    NIXL = "nixl"
    """The decode rank has read the prefill rank's memory with NIXL, which chooses its own transport."""


class DevicePath(Enum):
    """How KV moves between the memories of two accelerators."""

    AUTO = "auto"
    """The first of RDMA, NIXL and STAGED that works between the two ranks."""
    STAGED = "staged"
    RDMA = "rdma"
    NIXL = "nixl"


class Verify(Enum):
    """Which received blocks are checked against the sender's checksums before they are used for decoding."""

    OFF = "off"
    SAMPLED = "sampled"
    """Verify a subset of the blocks, which varies between transfers. That is skipped on TCP, which checks every byte."""
    FULL = "full"


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """Identifies one incarnation of a node."""

    node: NodeId
    incarnation: Incarnation

    def __str__(self) -> str:
        return f"{self.node}@{self.incarnation[:8]}"


@dataclass(frozen=True, slots=True)
class PoolCounts:
    """The number of pool blocks in each state. ``free``, ``owned``, ``leased`` and ``quarantined`` sum to the pool size.

    Attributes:
        cached: Free blocks that keep their content under a block key until they are reused.
        idle: Approximate number of blocks that replicas of hot prefixes may replace. 0 if not computed.
    """

    free: int
    owned: int
    leased: int
    quarantined: int
    cached: int = 0
    idle: int = 0

    @property
    def total(self) -> int:
        return self.free + self.owned + self.leased + self.quarantined
