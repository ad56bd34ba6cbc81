"""Tells a damaged index header from one of a newer release, and repairs a flipped bit. Pure (no I/O).

A header's *seal* is its checksum, written as spaces and tabs at the end of the padding. It is whitespace after the JSON, so
releases without seals ignore it. A header without a seal is repaired only if flipping one bit makes it valid, and the result is
unambiguous.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, fields
from functools import lru_cache

import xxhash

from kvferry.keys import Fingerprint
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, find_newer_format, is_header
from kvferry.layout import Layout

_SEAL_BYTES = 64
_SEAL_START = DESCRIPTION_BYTES - _SEAL_BYTES
_AS_WHITESPACE = bytes.maketrans(b"01", b" \t")
_CORRUPT = bytes(DESCRIPTION_BYTES)


def seal_header(header: bytes) -> bytes:
    """Return the JSON header of a disk index file with a checksum at the end of its padding, if there is room.

    The checksum is encoded as spaces and tabs, so that earlier kvferry releases ignore it.
    """
    if header[_SEAL_START:].strip():
        return header
    return header[:_SEAL_START] + _compute_seal(header)


# The result is cached: searching for a flipped bit takes up to 0.2 s, and opening a disk reads its header several times.
@lru_cache(maxsize=32)
def repair_header(header: bytes) -> bytes:
    """Return the header of a disk cache file, after correcting a single flipped bit if it has one.

    Return all zeros if the header is damaged beyond repair.
    """
    if len(header) < DESCRIPTION_BYTES or _has_valid_seal(header):
        return header
    if b"\t" in header[_SEAL_START:]:
        for candidate in _flip_each_bit(header, range(DESCRIPTION_BYTES)):
            if _has_valid_seal(candidate):
                return candidate
    if _is_known(header):
        return header
    outside_padding = (at for at in range(DESCRIPTION_BYTES) if header[at : at + 2].strip())
    candidates = list(filter(_is_known, _flip_each_bit(header, outside_padding)))
    if candidates:
        meanings = [json.loads(candidate) for candidate in candidates]
        return candidates[0] if meanings.count(meanings[0]) == len(meanings) else _CORRUPT
    return _CORRUPT if _lacks_fields(header) else header


def _compute_seal(header: bytes) -> bytes:
    checksum = xxhash.xxh3_64_intdigest(header[:_SEAL_START])
    return f"{checksum:064b}".encode().translate(_AS_WHITESPACE)


def _has_valid_seal(header: bytes) -> bool:
    return header[_SEAL_START:] == _compute_seal(header)


def _is_known(header: bytes) -> bool:
    """Return whether an index file's header is well-formed and uses only a format that this kvferry version understands."""
    return is_header(header) and find_newer_format(header) is None and bool(json.loads(header).get("version"))


def _lacks_fields(header: bytes) -> bool:
    """Return whether an index header lacks its format version, or has version 1 but lacks a required field.

    Either indicates corruption, because newer kvferry releases may add fields to version 1 but never remove any.
    """
    if not is_header(header):
        return False
    parts = json.loads(header)
    if parts.get("version") != 1:
        return "version" not in parts
    for name, cls in (("fingerprint", Fingerprint), ("layout", Layout)):
        if any(field.default is MISSING and field.name not in parts[name] for field in fields(cls)):
            return True
    return False


def _flip_each_bit(header: bytes, offsets: Iterable[int]) -> Iterator[bytes]:
    changed = bytearray(header)
    for offset in offsets:
        for bit in range(8):
            changed[offset] = header[offset] ^ (1 << bit)
            yield bytes(changed)
        changed[offset] = header[offset]
