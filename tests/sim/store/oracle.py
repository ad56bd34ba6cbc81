"""Knows what reads may and must return, from the history of calls and the documented file format. It asks the product nothing."""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass, field

import numpy as np
import xxhash

from tests.sim.store.drives import list_formats, read_file
from tests.sim.store.plan import BLOCK_BYTES

VALUE_HEADER_BYTES = 64
_WORDS = BLOCK_BYTES // 8
_RECORD = struct.Struct("<16s16sQQQQ")  # key, parent, checksum, turn, tenant, seal


def fill_blocks(tags):
    """Return the bytes of one block for each tag. Every word names its block and its place in it."""
    return ((np.array(tags, np.uint64)[:, None] << np.uint64(16)) + np.arange(_WORDS, dtype=np.uint64)).view(np.uint8)


def find_tags(data):
    """Return the tags of which ``data`` has any sector. Blocks must begin at multiples of the sector size."""
    sectors = np.frombuffer(data, np.uint64, len(data) // 512 * 64).reshape(-1, 64)
    first = sectors[:, VALUE_HEADER_BYTES // 8]
    second = sectors[:, VALUE_HEADER_BYTES // 8 + 1]
    return set((first[second == first + np.uint64(1)] >> np.uint64(16)).tolist())


@dataclass(eq=False)
class Chain:
    """A prefix of immutable blocks. Chains of one tenant and model may begin with the same tags."""

    tenant: str
    model: str
    tags: list[int]

    def __str__(self):
        return f"chain {self.tags[-1]} of {self.tenant}"


@dataclass(eq=False)
class Version:
    """A put of a value, or a delete if it has no ``data``. ``visible_at`` is when it was acknowledged or first read."""

    tags: list[int]
    data: bytes | None
    started_at: float
    visible_at: float = math.inf


@dataclass(eq=False)
class Value:
    """One key's history. ``seen`` has the start, end and version of each acknowledged write and each hit."""

    tenant: str
    model: str
    name: str
    versions: list[Version] = field(default_factory=list)
    seen: list[tuple[float, float, Version]] = field(default_factory=list)

    def __str__(self):
        return f"value {self.name} of {self.tenant}"

    def record(self, version, started_at, now):
        version.visible_at = min(version.visible_at, now)
        self.seen.append((started_at, now, version))

    def check_hit(self, data, started_at, now):
        """Return what is wrong with a read that returned ``data``, if anything."""
        version = next((each for each in self.versions if each.data == data), None)
        if version is None:
            return f"wrong bytes: {self} was never put with this content"
        if any(other is not version and version.visible_at < start and end < started_at for start, end, other in self.seen):
            return f"stale value: {self} has version {version.tags[0]}, which was replaced or deleted before this read began"
        self.record(version, started_at, now)
        return None

    def find_settled(self):
        """Return the put that every read must find, or None after a delete, or after writes that overlapped or failed."""
        if not self.versions:
            return None
        *earlier, last = self.versions
        is_last = last.visible_at < math.inf and all(each.visible_at < last.started_at for each in earlier[-4:])
        return last if is_last and last.data is not None else None


class Media:
    """The intact blocks on some drives, found by their content."""

    def __init__(self, drives):
        self._links = {}  # the key and parent key of each copy, by tag
        for folder in (folder for drive in drives for folder in list_formats(drive)):
            index = read_file(folder / "index", 4096, 1 << 16)
            num_slots = min(len(index) // _RECORD.size, -(-len(index.rstrip(b"\0")) // _RECORD.size))
            blocks = read_file(folder / "blocks", 0, num_slots * BLOCK_BYTES)
            for slot in range(num_slots):
                record = index[slot * _RECORD.size :][: _RECORD.size]
                block = blocks[slot * BLOCK_BYTES : (slot + 1) * BLOCK_BYTES]
                key, parent, checksum, _, _, seal = _RECORD.unpack(record)
                if seal == xxhash.xxh3_64_intdigest(record[:-8]) and checksum == xxhash.xxh3_64_intdigest(block):
                    tag = int.from_bytes(block[VALUE_HEADER_BYTES : VALUE_HEADER_BYTES + 8], "little") >> 16
                    self._links.setdefault(tag, []).append((key, parent))

    def count_intact(self, tags):
        """Return the length of the longest prefix of ``tags`` whose blocks are intact and linked."""
        parents = {bytes(16)}
        for count, tag in enumerate(tags):
            if not (parents := {key for key, parent in self._links.get(tag, ()) if parent in parents}):
                return count
        return len(tags)


class Memory:
    """What one pool generation must still have. It vouches for nothing once more blocks were in play than the pool has.

    Attributes:
        tags: The blocks of acknowledged puts.
        is_disk_suspect: A drive was damaged while this generation may have had the same blocks in memory.
    """

    def __init__(self, num_blocks):
        self.tags = set()
        self.is_disk_suspect = False
        self._room = num_blocks
        self._touched = set()
        self._num_in_flight = 0

    def begin(self, tags, *, writes):
        """Count a call that may bring ``tags`` into the pool. A write has blocks of its own until it ends."""
        self._touched.update(tags)
        self._num_in_flight += len(tags) * writes
        if len(self._touched) + self._num_in_flight > self._room:
            self.forget()

    def end_write(self, tags):
        self._num_in_flight -= len(tags)
        if self._room:
            self.tags.update(tags)

    def forget(self):
        self._room = 0
        self.tags.clear()

    def count_present(self, tags):
        return next((count for count, tag in enumerate(tags) if tag not in self.tags), len(tags))
