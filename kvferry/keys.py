"""Block keys and model fingerprints, which determine when one request may reuse another's KV blocks.

Block keys form a hash chain: ``key(i) = H(key(i-1), token IDs of block i)``. The root covers the namespace, fingerprint, block
size and extra keys. A key therefore identifies the whole prefix up to its block and never matches in another namespace or model
(invariant I8). Keys are stored data; see docs/reference/compatibility.md before changing them.
"""

from __future__ import annotations

import hashlib
import json
import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from types import MappingProxyType
from typing import NewType
from urllib.parse import unquote

from kvferry.layout import FieldDifference, known_fields, select_stored_fields

__all__ = [
    "KEY_BYTES",
    "NAMED_SALT",
    "NO_NAMESPACE",
    "BlockKey",
    "Fingerprint",
    "Namespace",
    "block_keys",
    "derive_namespace",
    "fingerprint_differences",
    "get_tenant",
    "hash_names",
    "hash_root",
    "is_derived",
    "namespace_label",
]

NAMED_SALT = "named:"
"""Starts the key salt of blocks that are stored by name instead of by tokens. The rest is the seed of their keys, in hex."""

Namespace = NewType("Namespace", str)
"""A tenant's cache salt. Treat it as a secret: any client that knows it can get hits on the tenant's cached prefixes."""

NO_NAMESPACE = Namespace("")
"""The namespace of requests that specify none."""

_DERIVED = re.compile(r".*~[0-9a-f]{40}", re.DOTALL)
# Percent-encodes the escape character and the characters that vLLM refuses in a cache salt.
_ESCAPES = {ord(char): f"%{ord(char):02X}" for char in "%@/\\\0"}

BlockKey = NewType("BlockKey", bytes)
"""A hash of KEY_BYTES bytes that identifies a block and its prefix. :func:`block_keys` defines it."""

KEY_BYTES = 16
"""With 128 bits, the probability of a collision among 2^40 stored blocks is below 2^-48."""

_NUM_V1_FIELDS = 6


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The model properties that must match for one worker to use KV computed by another.

    Append new fields with a default. They affect keys and stored data only when they differ from it.

    Attributes:
        model: Architecture name.
        revision: Digest of the configuration and weights.
        dtype: Compute dtype, followed by any engine-specific details of the byte format.
        quantization: Quantization method, or "none".
        rope: Rotary embedding parameters as canonical JSON.
        adapter: LoRA adapter, or "none".
    """

    model: str
    revision: str
    dtype: str
    quantization: str = "none"
    rope: str = ""
    adapter: str = "none"

    def digest(self) -> str:
        """Return a hash of the fingerprint as 16 hex digits."""
        return _digest(self)

    def to_json(self) -> str:
        """Return the canonical JSON that block keys hash."""
        return _json(self)

    @staticmethod
    def from_json(text: str) -> Fingerprint:
        """Parse the output of :meth:`to_json` from any release. Raises ValueError if it is malformed.

        Missing fields take their defaults. Unknown fields are handled by :meth:`with_unknown_fields`.
        """
        raw = known_fields(Fingerprint, text)
        if not all(isinstance(value, str) for value in raw.values()):
            raise ValueError("fingerprint fields must be strings")
        fingerprint = Fingerprint(**raw)
        unknown = {name: value for name, value in json.loads(text).items() if name not in raw}
        return fingerprint.with_unknown_fields(json.dumps(unknown, sort_keys=True).encode()) if unknown else fingerprint

    def with_unknown_fields(self, encoded: bytes) -> Fingerprint:
        """Fold a digest of a newer release's fields into ``revision``. Dropping them would make different models match."""
        return replace(self, revision=f"{self.revision}+unknown-fields:{_hash(encoded).hex()}")


@lru_cache(maxsize=64)  # The result is cached because every node announcement needs it.
def _json(fingerprint: Fingerprint) -> str:
    return json.dumps(select_stored_fields(fingerprint, _NUM_V1_FIELDS), sort_keys=True)


@lru_cache(maxsize=64)  # The result is cached because every request needs it.
def _digest(fingerprint: Fingerprint) -> str:
    return hashlib.blake2b(fingerprint.to_json().encode(), digest_size=8).hexdigest()


def fingerprint_differences(ours: Fingerprint, theirs: Fingerprint) -> list[FieldDifference]:
    """Return the fields in which two fingerprints differ."""
    return [
        FieldDifference(f.name, getattr(ours, f.name), getattr(theirs, f.name))
        for f in fields(Fingerprint)
        if getattr(ours, f.name) != getattr(theirs, f.name)
    ]


def derive_namespace(name: str, salt: str) -> Namespace:
    """Return the namespace ``NAME~HASH`` for one cache salt of a tenant. Stored block keys depend on this derivation."""
    digest = hashlib.sha256(json.dumps([name, salt]).encode()).hexdigest()[:40]
    return Namespace(f"{name.translate(_ESCAPES)}~{digest}")


def is_derived(value: str) -> bool:
    """Return whether a value has the form that :func:`derive_namespace` returns."""
    return "~" in value and _DERIVED.fullmatch(value) is not None


@lru_cache(maxsize=1024)
def get_tenant(namespace: Namespace) -> Namespace:
    """Return the name that quotas, bandwidth weights and usage apply to: NAME for ``NAME~HASH``, otherwise the namespace."""
    return Namespace(unquote(namespace.rpartition("~")[0]) or namespace) if is_derived(namespace) else namespace


def namespace_label(namespace: Namespace) -> str:
    """Return a label that does not show the namespace, for public output such as /metrics: 8 hex digits, or "none"."""
    return hashlib.blake2b(namespace.encode(), digest_size=4).hexdigest() if namespace else "none"


def block_keys(
    namespace: Namespace,
    fingerprint: Fingerprint,
    block_tokens: int,
    token_ids: Sequence[int],
    extra_keys: Sequence[bytes] = (),
    block_extras: Mapping[int, bytes] = MappingProxyType({}),
) -> list[BlockKey]:
    """Return the key of each full block of ``token_ids``, in order. A trailing partial block has no key.

    Every field is length-prefixed before hashing, so different inputs never serialize to the same bytes. ``block_extras``
    has further input, such as the digest of an image, by the index of the first block that depends on it.
    """
    parent = hash_root(namespace, fingerprint, block_tokens, extra_keys)
    num_tokens = len(token_ids) - len(token_ids) % block_tokens
    block_bytes = 4 * block_tokens
    packed = struct.pack(f"<{num_tokens}I", *token_ids[:num_tokens])
    # The loop computes _hash(parent, block), with the constant parts prepared once.
    initial = hashlib.blake2b(struct.pack("<I", KEY_BYTES), digest_size=KEY_BYTES)
    length = struct.pack("<I", block_bytes)
    keys: list[BlockKey] = []
    for start in range(0, len(packed), block_bytes):
        state = initial.copy()
        state.update(parent + length + packed[start : start + block_bytes])
        if block_extras and (extra := block_extras.get(len(keys))):
            state.update(struct.pack("<I", len(extra)) + extra)
        parent = state.digest()
        keys.append(BlockKey(parent))
    return keys


def hash_root(namespace: Namespace, fingerprint: Fingerprint, block_tokens: int, extra_keys: Sequence[bytes] = ()) -> bytes:
    """Return the parent of a prompt's first block key."""
    return _hash(namespace.encode(), fingerprint.to_json().encode(), struct.pack("<I", block_tokens), *extra_keys)


def _hash(*parts: bytes) -> bytes:
    state = hashlib.blake2b(digest_size=KEY_BYTES)
    for part in parts:
        state.update(struct.pack("<I", len(part)))
        state.update(part)
    return state.digest()


def hash_names(salt: str, names: Iterable[str | bytes]) -> list[BlockKey]:
    """Return the key of each named block, which does not depend on the others. ``salt`` starts with NAMED_SALT."""
    root = hashlib.blake2b(bytes.fromhex(salt.removeprefix(NAMED_SALT)), digest_size=KEY_BYTES)
    keys = []
    for name in names:
        state = root.copy()
        state.update(name.encode(errors="surrogatepass") if isinstance(name, str) else name)
        keys.append(BlockKey(state.digest()))
    return keys
