"""How a vLLM that starts its own sidecar tells routers what is in its prefix cache: as hashes, never as tokens.

A router polls ``PATH?rank=R&after=CURSOR`` on the API server, and gets :class:`CacheChanges` in MessagePack.
"""

from __future__ import annotations

import msgspec

__all__ = ["PATH", "CacheChanges"]

PATH = "/v1/kvferry/cache"
"""The route is under ``/v1``, so that vLLM's API key protects it."""


class CacheChanges(msgspec.Struct):
    """What has changed in one data-parallel engine's cache since a cursor. Blocks are named by 64 bits of vLLM's own hash.

    Attributes:
        cursor: The value of ``after`` for the next request.
        is_snapshot: The cursor was unknown or too old, so this lists all blocks.
        is_complete: Every cached block could be hashed.
        stored: The :func:`kvferry.common.prefixes.prefix_hashes.hash_blocks` hash of each block without a cache salt.
        salted: The hashes of the blocks that have a cache salt. A salt may be secret, so it is not sent.
    """

    cursor: str
    is_snapshot: bool
    is_complete: bool
    block_tokens: int
    stored: dict[int, int]
    salted: dict[int, int]
    removed: list[int]
