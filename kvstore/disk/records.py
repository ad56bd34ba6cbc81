"""Format of the disk tier's index file.

Objects in the object store use the same records. See docs/reference/compatibility.md before changing it.

The file starts with a 4 KiB JSON header that holds the format version, fingerprint and layout. One fixed-size record per slot
follows. Each record ends with its own checksum, so a torn record reads as an empty slot.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from struct import Struct

import xxhash

from kvferry.keys import BlockKey, Fingerprint, Namespace
from kvferry.layout import Axis, DType, FieldDifference, Kind, Layout, render_differences

DESCRIPTION_BYTES = 4096
_VERSION = 1
_MAX_VALUE_BYTES = 256  # If an index header would overflow, values longer than this are replaced by their digests.
# A block's entry in the disk index: key, parent block's key, checksum, write timestamp and tenant ID.
_CONTENT = Struct("<16s16sQQQ")
_SEAL = Struct("<Q")
RECORD_BYTES = _CONTENT.size + _SEAL.size
NO_RECORD = bytes(RECORD_BYTES)
_NO_PARENT = bytes(16)
NO_TENANT = 0
"""Tenant ID of blocks without a namespace, and of records that predate tenant IDs."""


# Do not modify a Record. The dataclass omits frozen=True only because that would triple the cost of reading one.
@dataclass(slots=True, unsafe_hash=True)
class Record:
    """Metadata of one stored block.

    Attributes:
        parent: Key of the preceding block, as reported by the pool's journal.
        checksum: XXH3-64 of the block's bytes.
        turn: When the block was written, in nanoseconds on the clock that all sidecars share. Earlier kvferry releases store a
            counter instead, which increases with every block written.
        tenant: ID of the block's namespace, from :func:`tenant_of`.
    """

    slot: int
    key: BlockKey
    parent: BlockKey | None
    checksum: int
    turn: int
    tenant: int = NO_TENANT

    def packed(self) -> bytes:
        """Serialize the record to RECORD_BYTES bytes. The slot is implied by the record's position in the file."""
        content = _CONTENT.pack(self.key, self.parent or _NO_PARENT, self.checksum, self.turn, self.tenant)
        return content + _SEAL.pack(xxhash.xxh3_64_intdigest(content))

    def pack_into(self, buffer: memoryview, offset: int) -> None:
        """Serialize the record into ``buffer``, without the trailing checksum that protects a record in the index file."""
        _CONTENT.pack_into(buffer, offset, self.key, self.parent or _NO_PARENT, self.checksum, self.turn, self.tenant)

    @staticmethod
    def unpack(slot: int, buffer: bytes | memoryview, offset: int = 0) -> Record:
        """Deserialize the index record at ``offset`` in ``buffer``, without verifying its checksum."""
        key, parent, checksum, turn, tenant = _CONTENT.unpack_from(buffer, offset)
        return Record(slot, key, None if parent == _NO_PARENT else parent, checksum, turn, tenant)


def read_records(data: bytes) -> Iterator[Record]:
    """Yield the valid records in ``data``, which starts at slot 0. Empty and torn records are skipped."""
    for slot in range(len(data) // RECORD_BYTES):
        packed = data[slot * RECORD_BYTES : (slot + 1) * RECORD_BYTES]
        if packed == NO_RECORD:
            continue
        content = packed[: _CONTENT.size]
        (seal,) = _SEAL.unpack(packed[_CONTENT.size :])
        if xxhash.xxh3_64_intdigest(content) == seal:
            yield Record.unpack(slot, content)


def tenant_of(namespace: Namespace) -> int:
    """Hash a namespace to the tenant ID in records. The name itself is not stored, because it gives access to the cache."""
    return int.from_bytes(hashlib.blake2b(namespace.encode(), digest_size=8).digest()) if namespace else NO_TENANT


def describe(layout: Layout, fingerprint: Fingerprint) -> bytes:
    """Return JSON that identifies a pool's model and block layout, whatever the pool's size.

    It is padded with spaces to at least DESCRIPTION_BYTES. Do not change these bytes, because names in object storage are derived
    from them.
    """
    parts = {"fingerprint": json.loads(fingerprint.to_json()), "layout": json.loads(replace(layout, blocks=0).to_json())}
    return json.dumps({"version": _VERSION, **parts}, sort_keys=True).encode().ljust(DESCRIPTION_BYTES)


def make_header(description: bytes) -> bytes:
    """Fit the JSON description of a model and KV layout into the index file's 4 KiB header.

    Long values, such as LongRoPE factors, are hashed if needed.
    """
    if len(description) <= DESCRIPTION_BYTES:
        return description
    parts = json.loads(description)
    for section in (parts["fingerprint"], parts["layout"]):
        for name, value in section.items():
            if len(encoded := json.dumps(value).encode()) > _MAX_VALUE_BYTES:
                section[name] = f"blake2b:{hashlib.blake2b(encoded, digest_size=16).hexdigest()}"
    return json.dumps(parts, sort_keys=True).encode().ljust(DESCRIPTION_BYTES)


def is_header(header: bytes) -> bool:
    """Return whether an index file's ``header`` is JSON with a model fingerprint and a layout, as opposed to being corrupt."""
    return bool(_flatten(header))


def find_newer_format(header: bytes) -> str | None:
    """Name the version, field or enum value in a header that only a newer release writes. Returns None if there is none."""
    # A newer header need not be JSON as a whole, so the version is located without parsing.
    if (version := re.search(rb'"version":\s*(\d+)', header)) and int(version[1]) > _VERSION:
        return f"format version {int(version[1])}"
    found = _flatten(header)
    known = {"version"} | {f"{cls.__name__.lower()}.{field.name}" for cls in (Fingerprint, Layout) for field in fields(cls)}
    if unknown := found.keys() - known:
        return f"the unknown field {min(unknown)}"
    for name, choices in (("layout.dtype", DType), ("layout.kind", Kind), ("layout.order", Axis)):
        values = found.get(name, [])
        for value in values if isinstance(values, list) else [values]:
            if value not in [choice.value for choice in choices]:
                return f"the unknown {name} {value!r}"
    return None


def described_differences(ours: bytes, theirs: bytes) -> str:
    """List the fields in which two headers differ, for a log message. Returns "" if the headers are equivalent."""
    if ours == theirs:
        return ""
    here = _flatten(ours)
    there = _flatten(theirs)
    if not there:
        return "the index header is corrupt"
    names = sorted(here.keys() | there.keys())
    found = [
        FieldDifference(name, str(here.get(name)), str(there.get(name))) for name in names if here.get(name) != there.get(name)
    ]
    return render_differences(found)


def _flatten(header: bytes) -> dict[str, object]:
    """Return a header's fields under names such as "layout.dtype", or no fields if it is corrupt."""
    try:
        parts = json.loads(header)
        nested = {f"{part}.{name}": value for part in ("fingerprint", "layout") for name, value in parts.pop(part).items()}
    except (ValueError, AttributeError, TypeError, KeyError, RecursionError):
        return {}
    return {**parts, **nested}
