"""Builds and takes apart handshake frames, independently of the code under test."""

from __future__ import annotations

import struct

import xxhash

MAGIC = b"KVFY03"
_HEADER = struct.Struct("<6sHI")
_DIGEST_BYTES = 8


def build_body(number: int, content: bytes) -> bytes:
    """Return the body of a frame with the type ``number``: ``content`` and its digest."""
    return content + xxhash.xxh3_64_digest(content, seed=number)


def build_frame(number: int, content: bytes) -> bytes:
    body = build_body(number, content)
    return _HEADER.pack(MAGIC, number, len(body)) + body


def split_frame(frame: bytes) -> tuple[int, bytes]:
    """Return a frame's type number, and its content without the digest."""
    _, number, _ = _HEADER.unpack_from(frame)
    return number, frame[_HEADER.size : -_DIGEST_BYTES]
