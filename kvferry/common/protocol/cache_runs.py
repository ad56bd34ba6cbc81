"""How an engine reports its prefix cache to routers: as runs of hashes, never as tokens.

``GET PATH?rank=R&interval=SECONDS`` returns an endless stream for one data-parallel rank. Each frame is a ``LENGTH`` and an
:class:`Update` in MessagePack. The first updates are a snapshot, and later ones are changes, at most one per interval.
An idle engine sends an empty frame every ``HEARTBEAT_SECONDS``.
"""

from __future__ import annotations

import hashlib
import struct

import msgspec

PATH = "/v1/kvferry/cache/runs"
LENGTH = struct.Struct("<I")
HEARTBEAT_SECONDS = 15.0
HASH_BYTES = 8
UNKNOWN_SALT = 1
RUN_BLOCKS = 64
"""Cached blocks are reported in runs. A new run starts at every multiple of this many blocks, and wherever prompts diverge."""


class Run(msgspec.Struct, array_like=True, gc=False):
    """Consecutive cached blocks. The first hash is the run's key.

    Attributes:
        hashes: Their :func:`kvferry.common.prefixes.prefix_hashes.hash_blocks` hashes, as little-endian 64-bit integers.
        engine_hash: 64 bits of the engine's own hash of the first block.
        salt_digest: See :func:`digest_salt`.
        stored_at: When the last block was stored, on the clock of ``Update.now``.
    """

    hashes: bytes
    engine_hash: int
    salt_digest: int
    stored_at: float


class Update(msgspec.Struct):
    """The runs of cached blocks that have changed since the engine's previous update to the router.

    Attributes:
        number: Counts the updates of a stream. 0 starts a snapshot, and after a gap the router must reconnect.
        runs: The new content of each key, or None if the run is gone.
        block_tokens: The tokens per hash, or 0 until the first block is stored.
        page_tokens: The tokens per block of the engine itself, which may be fewer.
        has_more: Further changes did not fit, and follow at once.
        is_complete: Every cached block could be hashed.
        now: The engine's monotonic clock. It last dropped all blocks at ``cleared_at``, and any at ``removed_at``.
    """

    number: int
    runs: dict[int, Run | None]
    block_tokens: int
    page_tokens: int
    has_more: bool
    is_complete: bool
    now: float
    cleared_at: float
    removed_at: float


def digest_salt(salt: str) -> int:
    """Return a 64-bit hash to report in place of a cache salt, which may be secret. Returns 0 for no salt."""
    if not salt:
        return 0
    return int.from_bytes(hashlib.blake2b(salt.encode(errors="replace"), digest_size=8).digest())
