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
from kvferry.keys import NAMED_SALT, BlockKey, Fingerprint, Namespace, hash_names
from kvferry.kvstore.value_heads import HEADER_BYTES, NONCE_BYTES, VALUES_MODEL, Header
from kvferry.workers.client.spec import KVSpec

__all__ = ["HEADER_BYTES", "NONCE_BYTES", "VALUES_MODEL", "Header", "hash_heads", "make_value_spec"]


def make_value_spec(block_bytes: int) -> KVSpec:
    """Return a placeholder ``KVSpec`` with opaque blocks of ``block_bytes``, for a client that stores byte values but no KV."""
    return KVSpec(
        f"{VALUES_MODEL}{block_bytes}", layers=1, heads=1, head_dim=block_bytes, dtype="uint8", block_tokens=1, latent=True
    )


def hash_heads(spec: KVSpec, namespace: Namespace, keys: Iterable[str | bytes]) -> list[BlockKey]:
    """Hash the caller's ``keys`` into block keys. Each identifies the first block of the value stored under that key."""
    if isinstance(keys, str | bytes):
        raise InvalidRequestError("keys must be a sequence, not one string", field="keys")
    salt = _make_salt(namespace, spec.fingerprint, spec.block_tokens, spec.shard)
    try:
        return hash_names(salt, keys)
    except TypeError:
        raise InvalidRequestError("a key must be a string or bytes", field="keys") from None


@lru_cache
def _make_salt(namespace: Namespace, fingerprint: Fingerprint, block_tokens: int, shard: Hashable) -> str:
    root = json.dumps(["values", namespace, fingerprint.to_json(), block_tokens, shard])
    return NAMED_SALT + hashlib.sha256(root.encode()).hexdigest()
