"""The hashes under which routers know the blocks in an engine's own cache.

Engines compute them too and send them to routers, so the hash function must stay the same across releases. Pure (no I/O).
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from kvferry import native

_MASK = (1 << 64) - 1


def hash_blocks(parent: int | tuple[str, ...], tokens: Sequence[int] | npt.NDArray[np.uint32], block_size: int) -> list[int]:
    """Return a chained hash for each full block of ``tokens``, by which routers recognize cached prefixes.

    Routers cannot use an engine's own hashes, which depend on its configuration and may be randomly seeded.

    ``parent`` is the hash of the previous block or, at the start of a prompt, the adapter's name and the cache salt, if any.
    """
    if not isinstance(parent, int):
        parent = int.from_bytes(hashlib.blake2b(json.dumps(parent).encode(), digest_size=8).digest(), signed=True)
    packed = tokens if isinstance(tokens, np.ndarray) else np.fromiter(tokens, np.int64).astype(np.uint32)
    return native.hashing.chain_hashes(parent, packed, block_size)


def shorten_hash(engine_hash: int | bytes) -> int:
    """Reduce an engine's block hash, which may be bytes or an integer, to its low 64 bits as an unsigned integer."""
    return int.from_bytes(engine_hash[-8:]) if isinstance(engine_hash, bytes) else engine_hash & _MASK
