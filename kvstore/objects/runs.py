"""Storage format of the object tier: each object holds a run of RUN_BLOCKS consecutive blocks of a prefix.

An object contains the blocks' bytes followed by one record per block. It is named after the key of its last block, which covers
all earlier tokens, so concurrent writers produce interchangeable objects. The name's prefix identifies model, layout and format
version, so a release never reads or deletes objects of another format.

A hybrid model can reuse a prefix only up to a position at which its sliding window or recurrent state is stored, and needs every
block before that position. A *short run* holds the blocks between the last full run and such a position. vLLM's windows and
states, its *tails*, have runs of their own. The names of both kinds have a suffix, so earlier releases do not read them.
"""

from __future__ import annotations

import hashlib
import re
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

RUN_BLOCKS = 8
"""Blocks per object.

Larger objects amortize request latency, but the last blocks of a prefix are usually not uploaded unless they fill an object. With
16 concurrent requests at 30 ms latency, 8 is within 25% of the best throughput for both 128 KiB and 1 MiB blocks.
"""

TRAILER_BYTES = RUN_BLOCKS * RECORD_BYTES
REFRESH_SECONDS = 12 * 3600
"""An object in use is uploaded again at this age, so that a lifecycle rule does not delete it.

This is half of the shortest expiry that S3 offers.
"""

FOLDER_PATTERN = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}")
NAME_PATTERN = re.compile(rf"{FOLDER_PATTERN.pattern}(/[0-9a-f]{{12}})?/[0-9a-f]{{32}}(\.short|\.tail\d+)?")

Bytes = npt.NDArray[np.uint8]

Run = tuple[Stored, ...]
"""The consecutive KV blocks that one object in the bucket holds, of a prefix, a sliding window or a recurrent state."""


class Origin(NamedTuple):
    """The tenant ID of an object, and a stamp. An erase with a later stamp covers its blocks."""

    tenant: int
    stamp: int


UNKNOWN_ORIGIN = Origin(NO_TENANT, 0)
"""The origin that is assumed for objects of earlier kvferry releases, which record neither a tenant nor a timestamp."""


def folder_of(layout: Layout, fingerprint: Fingerprint) -> str:
    """Return the object name prefix for this layout, fingerprint and format version."""
    described = describe(layout, fingerprint) + str(RUN_BLOCKS).encode()
    return f"{fingerprint.digest()}-{hashlib.blake2b(described, digest_size=8).hexdigest()}"


def get_weights(name: str) -> str:
    """Return the fingerprint's digest from the name of an object or folder."""
    return name.partition("-")[0]


def name_of(folder: str, keys: Sequence[BlockKey]) -> str:
    """Return the name of the object that holds the consecutive blocks with these ``keys``."""
    last = keys[-1]
    return f"{locate_extras(folder, last) if is_extra(last) else folder}/{last.hex()}"


def name_short_run(folder: str, last: BlockKey) -> str:
    """Return the name of an object that holds fewer blocks than the usual RUN_BLOCKS. ``last`` is its last block's key."""
    return f"{locate_extras(folder, last)}/{last.hex()}.short"


def name_tail_run(folder: str, boundary: BlockKey, index: int) -> str:
    """Return the name of an object that holds part of a hybrid model's sliding window or recurrent state for a prefix.

    ``boundary`` is the key of the prefix's last block. ``index`` numbers the parts, starting with the last.
    """
    return f"{folder}/{boundary.hex()}.tail{index}"


def split_tail(tail: Run) -> list[Run]:
    """Split the blocks of a sliding window or recurrent state into groups, each to be uploaded as one bucket object.

    The groups are cut and returned from the end backwards. All sidecars thus produce the same objects, even if some of them also
    upload earlier blocks.
    """
    return [tail[max(0, end - RUN_BLOCKS) : end] for end in range(len(tail), 0, -RUN_BLOCKS)]


def count_blocks(object_bytes: int, block_bytes: int) -> int:
    """Return the number of blocks in an object of this size."""
    return max(0, object_bytes - TRAILER_BYTES) // block_bytes


def locate_extras(folder: str, page: BlockKey) -> str:
    """Return the bucket subfolder for the extra objects of the prefix whose last block has the key ``page``.

    A regular object holds a fixed number of KV blocks. An extra object holds either the leftover blocks at the end of a prefix,
    or data that SGLang's HiCache keeps outside its main KV pool.
    """
    return f"{folder}/{get_page_id(page).hex()}"


def build_trailer(run: Run, memory: Bytes, origin: Origin = UNKNOWN_ORIGIN) -> bytes:
    """Build the trailer that ends an uploaded object: one record per block, with its key, checksum, tenant and timestamp.

    ``memory`` holds the blocks of ``run`` back to back. The trailer is padded to a fixed TRAILER_BYTES, so that it can be read
    from the object's end without knowing the block size, as is needed to erase a tenant's data.
    """
    contents = np.split(memory, len(run))
    records = b"".join(
        Record(place, block.key, block.parent, xxhash.xxh3_64_intdigest(content.data), origin.stamp, origin.tenant).packed()
        for place, (block, content) in enumerate(zip(run, contents, strict=True))
    )
    return records.ljust(TRAILER_BYTES, b"\0")


def read_origin(trailer: bytes) -> Origin:
    record = next(read_records(trailer), None)
    return UNKNOWN_ORIGIN if record is None else Origin(record.tenant, record.turn)


def read_keys(trailer: bytes) -> list[BlockKey]:
    return [record.key for record in read_records(trailer)]


def is_intact(data: Bytes, keys: Sequence[BlockKey], block_bytes: int) -> bool:
    """Return whether a downloaded object has the expected size, keys and checksums."""
    size = len(keys) * block_bytes
    if not keys or len(data) != size + TRAILER_BYTES:
        return False
    records = list(read_records(data[size:].tobytes()))
    contents = np.split(data[:size], len(keys))
    return [record.key for record in records] == list(keys) and all(
        record.checksum == xxhash.xxh3_64_intdigest(content.data) for record, content in zip(records, contents, strict=True)
    )
