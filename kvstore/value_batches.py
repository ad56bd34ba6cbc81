"""The messages with which a client reads or writes many values in one call. A value is named by its first block's key, or *head*.

The sidecar serves as many values of a request as its pool has room for, and *defers* the others. The client requests those again
once it has released its blocks. No caller thus waits for blocks while it holds some, and a batch may be larger than the pool.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.value_heads import count_blocks
from kvferry.types import BlockId, OwnerId

MAX_VALUES = 256
"""The maximum number of values in a request, which bounds how long it blocks the sidecar's event loop."""

# A response has one of these codes in place of the size of each value that was not served.
MISSING = -1
DEFERRED = -2
EXISTS = -3
KEPT = -4
"""The value exists and is whole. Only a request with ``kept_seconds`` can get this code, and then for all of its values."""


@dataclass(frozen=True, slots=True)
class LeaseValues:
    """Restores values and holds them for reading. With ``only_sizes``, the sidecar releases them itself."""

    owner: OwnerId
    heads: tuple[BlockKey, ...]
    namespace: Namespace
    retention_seconds: float
    only_sizes: bool


@dataclass(frozen=True, slots=True)
class ReserveValues:
    """Allocates blocks for values of ``sizes`` bytes, except for those whose heads exist in memory or on disk."""

    owner: OwnerId
    heads: tuple[BlockKey, ...]
    sizes: tuple[int, ...]
    namespace: Namespace
    retention_seconds: float
    key_salt: str


@dataclass(frozen=True, slots=True)
class CommitValues:
    """Publishes the values that ``owner`` has written into its blocks, and releases those."""

    owner: OwnerId
    heads: tuple[BlockKey, ...]


@dataclass(frozen=True, slots=True)
class DeleteValues:
    """Deletes the values with the heads ``keys``. With ``if_stored``, nothing is done unless the sidecar has the first."""

    keys: tuple[BlockKey, ...]
    if_stored: bool = False


@dataclass(frozen=True, slots=True)
class HeldValues:
    """The size in bytes or the code of each requested value, and the blocks of those that have a size, in the same order."""

    sizes: tuple[int, ...]
    blocks: tuple[BlockId, ...]


@dataclass(frozen=True, slots=True)
class DeletedValues:
    """A flag for each head that existed. Unless ``is_done``, a value is in use or the disk is slow, and the client retries."""

    found: bytes
    is_done: bool


def plan_reservation(sizes: Sequence[int], exist: Sequence[bool], room: int, block_bytes: int) -> tuple[tuple[int, ...], int]:
    """Return the size or the code of each value, and the number of blocks to allocate. Only one value may exceed ``room``."""
    results = []
    num_blocks = 0
    for nbytes, exists in zip(sizes, exist, strict=True):
        num_needed = count_blocks(nbytes, block_bytes)
        if exists:
            results.append(EXISTS)
        elif num_blocks and num_blocks + num_needed > room:
            results.append(DEFERRED)
        else:
            results.append(nbytes)
            num_blocks += num_needed
    return tuple(results), num_blocks
