"""The keys and blocks of values, which are stored data. Pure.

A value is a header followed by its bytes, cut into a chain of blocks. Only the first block, the *head*, has a key that depends on
the caller's key alone. The others also depend on a nonce in the header, so blocks of two puts never form one chain, whichever
tiers they come from.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterable
from typing import NamedTuple

from kvferry.errors import InvalidRequestError, ProtocolError
from kvferry.keys import KEY_BYTES, NAMED_SALT, BlockKey, Namespace, hash_names
from kvferry.kvstore.value_heads import HEAD_MAGIC
from kvferry.workers.client.spec import KVSpec

__all__ = ["HEADER_BYTES", "NONCE_BYTES", "VALUES_MODEL", "Header", "hash_heads", "make_value_spec"]

NONCE_BYTES = 16
_HEADER = struct.Struct(f"<8sQ{NONCE_BYTES}s32x")  # The padding aligns the value to a cache line.
VALUES_MODEL = "kvferry values/"
HEADER_BYTES = _HEADER.size


class Header(NamedTuple):
    """The start of a head block. ``nbytes`` is the size of the value."""

    nbytes: int
    nonce: bytes

    @staticmethod
    def parse(data: bytes) -> Header:
        magic, nbytes, nonce = _HEADER.unpack(data)
        if magic != HEAD_MAGIC:
            raise ProtocolError("the stored value has an unknown format", hint="Delete it, or put it again.")
        return Header(nbytes, nonce)

    def pack(self) -> bytes:
        return _HEADER.pack(HEAD_MAGIC, *self)

    def count_blocks(self, block_bytes: int) -> int:
        return -(-(HEADER_BYTES + self.nbytes) // block_bytes)

    def list_keys(self, head: BlockKey, block_bytes: int) -> tuple[BlockKey, ...]:
        """Return the keys of all blocks of the value."""
        seeds = (head + self.nonce + index.to_bytes(4, "little") for index in range(1, self.count_blocks(block_bytes)))
        return head, *(BlockKey(hashlib.blake2b(seed, digest_size=KEY_BYTES).digest()) for seed in seeds)


def make_value_spec(block_bytes: int) -> KVSpec:
    """Describe the pool of a client that has no spec of its own."""
    return KVSpec(
        f"{VALUES_MODEL}{block_bytes}", layers=1, heads=1, head_dim=block_bytes, dtype="uint8", block_tokens=1, latent=True
    )


def hash_heads(spec: KVSpec, namespace: Namespace, keys: Iterable[str | bytes]) -> list[BlockKey]:
    """Return the key of each value's head in the pool of ``spec``."""
    if isinstance(keys, str | bytes):
        raise InvalidRequestError("keys must be a sequence, not one string", field="keys")
    root = json.dumps(["values", namespace, spec.fingerprint.to_json(), spec.block_tokens, spec.shard])
    try:
        return hash_names(NAMED_SALT + hashlib.sha256(root.encode()).hexdigest(), keys)
    except TypeError:
        raise InvalidRequestError("a key must be a string or bytes", field="keys") from None
