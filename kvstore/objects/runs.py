"""Storage format of the object tier: each object holds a run of RUN_BLOCKS consecutive blocks of a prefix.

An object contains the blocks' bytes followed by one record per block. It is named after the key of its last block, which covers
all earlier tokens, so concurrent writers produce interchangeable objects. The name's prefix identifies model, layout and format
version, so a release never reads or deletes objects of another format.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from kvferry.common.protocol.extra_keys import get_page_id, is_extra
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.disk.records import NO_TENANT, RECORD_BYTES, Record, describe, read_records
from kvferry.kvstore.pool.journal import Stored
from kvferry.layout import Layout

__all__ = ["RUN_BLOCKS", "Run", "build_trailer", "folder_of", "is_intact", "locate_extras", "name_of"]

RUN_BLOCKS = 8
"""Blocks per object. Longer runs amortize request latency, but the incomplete last run of a prefix is never uploaded. With 16
concurrent requests at 30 ms latency, 8 is within 25% of the best throughput for both 128 KiB and 1 MiB blocks."""

TRAILER_BYTES = RUN_BLOCKS * RECORD_BYTES
REFRESH_SECONDS = 12 * 3600
"""An object in use is written again at this age, which is half of the shortest expiry that S3 offers."""

Bytes = npt.NDArray[np.uint8]

Run = tuple[Stored, ...]
"""RUN_BLOCKS consecutive blocks of one prefix."""


class Origin(NamedTuple):
    """The ID of a run's tenant, and the stamp at which its blocks entered the uploader's memory."""

    tenant: int
    stamp: int


UNKNOWN_ORIGIN = Origin(NO_TENANT, 0)
"""The objects of earlier releases record neither a tenant nor a timestamp."""


def folder_of(layout: Layout, fingerprint: Fingerprint) -> str:
    """Return the object name prefix for this layout, fingerprint and format version."""
    described = describe(layout, fingerprint) + str(RUN_BLOCKS).encode()
    return f"{fingerprint.digest()}-{hashlib.blake2b(described, digest_size=8).hexdigest()}"


def name_of(folder: str, keys: Sequence[BlockKey]) -> str:
    """Return the object name of the run with these keys."""
    last = keys[-1]
    return f"{locate_extras(folder, last) if is_extra(last) else folder}/{last.hex()}"


def locate_extras(folder: str, page: BlockKey) -> str:
    """Return the subfolder for those objects of SGLang's extra pools (windows and states) that end at ``page``."""
    return f"{folder}/{get_page_id(page).hex()}"


def build_trailer(run: Run, memory: Bytes, origin: Origin = UNKNOWN_ORIGIN) -> bytes:
    """Return the object's trailer of checksum records. ``memory`` holds the run's blocks back to back."""
    contents = np.split(memory, len(run))
    return b"".join(
        Record(place, block.key, block.parent, xxhash.xxh3_64_intdigest(content.data), origin.stamp, origin.tenant).packed()
        for place, (block, content) in enumerate(zip(run, contents, strict=True))
    )


def read_origin(trailer: bytes) -> Origin:
    record = next(read_records(trailer), None)
    return UNKNOWN_ORIGIN if record is None else Origin(record.tenant, record.turn)


def is_intact(data: Bytes, keys: Sequence[BlockKey], block_bytes: int) -> bool:
    """Return whether a downloaded object has the expected size, keys and checksums."""
    size = len(keys) * block_bytes
    if len(data) != size + len(keys) * RECORD_BYTES:
        return False
    records = list(read_records(data[size:].tobytes()))
    contents = np.split(data[:size], len(keys))
    return [record.key for record in records] == list(keys) and all(
        record.checksum == xxhash.xxh3_64_intdigest(content.data) for record, content in zip(records, contents, strict=True)
    )
