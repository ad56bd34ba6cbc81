"""Defines the keys and blocks in which values are stored. This format must stay readable. Pure (no I/O).

A value is a header followed by its bytes, cut into blocks. The key of the first block, the *head*, is derived from the caller's
key alone. The other blocks' keys also hash a random nonce, which each put chooses and writes into the header. A reader gets the
nonce from the head, and so never mixes in blocks of another put to the same key, even if those are still on disk or on a peer.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Hashable, Iterable
from functools import lru_cache

from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey, Fingerprint, Namespace
from kvferry.kvstore import native_pool
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.workers.client.spec import KVSpec


def make_value_spec(block_bytes: int) -> KVSpec:
    """Return a placeholder ``KVSpec`` with opaque blocks of ``block_bytes``, for a client that stores byte values but no KV."""
    return KVSpec(
        f"{VALUES_MODEL}{block_bytes}", layers=1, heads=1, head_dim=block_bytes, dtype="uint8", block_tokens=1, latent=True
    )


def hash_heads(spec: KVSpec, namespace: Namespace, keys: Iterable[str | bytes]) -> list[BlockKey]:
    """Hash the caller's ``keys`` into block keys. Each identifies the first block of the value stored under that key."""
    return hash_keys(make_seed(spec, namespace), keys)


def make_seed(spec: KVSpec, namespace: Namespace) -> bytes:
    """Return the bytes that precede each key in the hashes of :func:`hash_heads`."""
    return _make_seed(namespace, spec.fingerprint, spec.block_tokens, spec.shard)


def hash_keys(seed: bytes, keys: Iterable[str | bytes], marker: bytes = b"", outer_seed: bytes = b"") -> list[BlockKey]:
    """Hash each key after ``seed``. If they are given, hash the result again after ``outer_seed``, and embed ``marker``."""
    if isinstance(keys, (str, bytes)):
        raise InvalidRequestError("keys must be a sequence, not one string", field="keys")
    try:
        return native_pool.hash_names(seed, keys, marker, outer_seed)
    except (TypeError, ValueError, BufferError):
        raise InvalidRequestError("a key must be a string or bytes", field="keys") from None


@lru_cache
def _make_seed(namespace: Namespace, fingerprint: Fingerprint, block_tokens: int, shard: Hashable) -> bytes:
    root = json.dumps(["values", namespace, fingerprint.to_json(), block_tokens, shard])
    return hashlib.sha256(root.encode()).digest()
