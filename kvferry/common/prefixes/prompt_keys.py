"""Computes a prompt's block keys at a cost that grows with the tokens that this process has not hashed recently.

A prompt is hashed in chunks. A chunk's keys are remembered under all of their inputs: the key before the chunk, which covers the
namespace, model, weights, adapter and earlier tokens, and the chunk's own tokens. A remembered key is therefore never stale, and
does not depend on how an engine hashes or caches blocks.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import cast

import numpy as np

from kvferry import native
from kvferry.keys import KEY_BYTES, BlockKey, Fingerprint, Namespace, hash_root

_TOKEN_BYTES = 4
_MAX_CHUNK_TOKENS = 1024
_MAX_CHUNK_BLOCKS = 64
# The number of token chunks whose keys are cached. A chunk takes at most 9 KB, so 4 million tokens take 36 MB.
_MAX_CHUNKS = 4096


def pack_tokens(tokens: Sequence[int]) -> array[int]:
    """Return a copy of token IDs as an array of uint32, which is cheap to slice, hash and pickle."""
    if isinstance(tokens, array | memoryview) and memoryview(tokens).format in ("i", "I"):
        return array("I", tokens.tobytes())
    if type(tokens) is list and (packed := native.hashing.pack_tokens(tokens)):
        return array("I", packed)
    return array("I", tokens)


def hash_prompt(
    namespace: Namespace,
    fingerprint: Fingerprint,
    block_tokens: int,
    token_ids: Sequence[int],
    extra_keys: Sequence[bytes] = (),
    block_extras: Mapping[int, bytes] = MappingProxyType({}),
) -> list[BlockKey]:
    """Return the store's key for each full block of a prompt, reusing the cached keys of recently hashed prefixes.

    The keys equal those of :func:`kvferry.keys.block_keys`. It is fastest if ``token_ids`` is an array of uint32.
    """
    packed = pack_tokens(token_ids).tobytes()
    block_bytes = block_tokens * _TOKEN_BYTES
    num_blocks = len(packed) // block_bytes
    parent = hash_root(namespace, fingerprint, block_tokens, extra_keys)
    keys: list[BlockKey] = []
    for index in sorted(index for index, extra in block_extras.items() if extra and index < num_blocks):
        start = index * block_bytes
        keys += _hash_chunks(parent, packed[len(keys) * block_bytes : start], block_tokens)
        parent = _hash_with_extra(keys[-1] if keys else parent, packed[start : start + block_bytes], block_extras[index])
        keys.append(BlockKey(parent))
    keys += _hash_chunks(parent, packed[len(keys) * block_bytes :], block_tokens)
    return keys


def _hash_chunks(parent: bytes, packed: bytes, block_tokens: int) -> list[BlockKey]:
    """Return the chained keys of the blocks in the ``packed`` tokens. ``parent`` is the key that precedes the first.

    Keys are cached in fixed-size chunks of blocks. The blocks after the last whole chunk are hashed on every call.
    """
    chunk_bytes = min(_MAX_CHUNK_TOKENS // block_tokens, _MAX_CHUNK_BLOCKS) * block_tokens * _TOKEN_BYTES
    keys: list[BlockKey] = []
    start = 0
    # Keys of blocks larger than a chunk are not cached, because a prompt has few of them and they are cheap to hash again.
    while 0 < chunk_bytes <= len(packed) - start:
        keys += _recall_chunk(parent, packed[start : start + chunk_bytes], block_tokens)
        parent = keys[-1]
        start += chunk_bytes
    keys += _hash_blocks(parent, packed[start:], block_tokens)
    return keys


@lru_cache(_MAX_CHUNKS)
def _recall_chunk(parent: bytes, packed: bytes, block_tokens: int) -> tuple[BlockKey, ...]:
    return tuple(_hash_blocks(parent, packed, block_tokens))


def _hash_blocks(parent: bytes, packed: bytes, block_tokens: int) -> list[BlockKey]:
    return cast("list[BlockKey]", native.hashing.chain_keys(parent, np.frombuffer(packed, np.uint32), block_tokens))


def _hash_with_extra(parent: bytes, packed: bytes, extra: bytes) -> bytes:
    fields = [struct.pack("<I", len(field)) + field for field in (parent, packed, extra)]
    return hashlib.blake2b(b"".join(fields), digest_size=KEY_BYTES).digest()
