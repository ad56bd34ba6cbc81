"""Checks the bytes of a hand-off channel that crosses a network without TLS. Pure (no I/O).

Its messages name the blocks to read and write, so a changed byte could move the wrong KV. Each write is therefore one record: its
size, the size's complement, the XXH3-64 of its data, and the data. The complement keeps a reader from waiting for bytes that a
damaged size announces.
"""

from __future__ import annotations

import struct

import xxhash

from kvferry.errors import ChecksumMismatchError, Stage, Where

_HEADER = struct.Struct("<IIQ")
_ALL_BITS = 0xFFFFFFFF


def seal_record(data: bytes) -> bytes:
    return _HEADER.pack(len(data), len(data) ^ _ALL_BITS, xxhash.xxh3_64_intdigest(data)) + data


class RecordReader:
    """Extracts the data from a stream of records, each of which has at most ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._received = bytearray()

    def read(self, data: bytes) -> bytes:
        """Take received bytes, and return the data of all records that are now complete.

        Raises ChecksumMismatchError if a record is damaged, and ValueError if it is too large.
        """
        received = self._received
        received += data
        contents = []
        while len(received) >= _HEADER.size:
            size, complement, digest = _HEADER.unpack_from(received)
            if size ^ complement != _ALL_BITS:
                raise _create_damage_error()
            if size > self._max_bytes:
                raise ValueError(f"a record has {size} bytes")
            end = _HEADER.size + size
            if len(received) < end:
                break
            content = received[_HEADER.size : end]
            if xxhash.xxh3_64_intdigest(content) != digest:
                raise _create_damage_error()
            contents.append(content)
            del received[:end]
        return b"".join(contents)


def _create_damage_error() -> ChecksumMismatchError:
    return ChecksumMismatchError(
        "a message between two sidecars was damaged in transit",
        where=Where(stage=Stage.HANDOFF),
        hint="Check both hosts and the network between them for memory and link errors.",
    )
