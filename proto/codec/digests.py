"""Protects gRPC messages against damage in transit. They carry block lists and keys, and TCP's own checksum has only 16 bits.

A message ends with one more field, the XXH3-64 of the bytes before it. No schema has its number, so other clients ignore it, and
need not send it.
"""

from __future__ import annotations

import xxhash

from kvferry.errors import ChecksumMismatchError, Where

_TAG = b"\xf9\xff\xff\xff\x0f"  # A fixed64 field with the highest number that protobuf allows.
_DIGEST_BYTES = 8
_FIELD_BYTES = len(_TAG) + _DIGEST_BYTES


def append_digest(message: bytes) -> bytes:
    return message + _TAG + xxhash.xxh3_64_digest(message)


def strip_digest(raw: bytes, method: str, peer: str) -> bytes:
    """Return a received message without its digest, if it has one. Raises ChecksumMismatchError if that does not match."""
    if raw[-_FIELD_BYTES:-_DIGEST_BYTES] != _TAG:
        return raw
    message = raw[:-_FIELD_BYTES]
    if xxhash.xxh3_64_digest(message) != raw[-_DIGEST_BYTES:]:
        raise ChecksumMismatchError(
            f"a message of {method} was damaged in transit",
            where=Where(peer=peer),
            hint="Check both hosts and the network between them for memory and link errors.",
        )
    return message
