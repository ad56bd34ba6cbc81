"""Storage format of the object tier: each object holds a run of RUN_BLOCKS consecutive blocks of a prefix.

An object contains the blocks' bytes followed by one record per block. It is named after the key of its last block, which covers
all earlier tokens, so concurrent writers produce interchangeable objects. The name's prefix identifies model, layout and format
version, so a release never reads or deletes objects of another format.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence

import numpy as np
import numpy.typing as npt
import xxhash

from kvferry.common.protocol.extra_keys import get_page_id, is_extra
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.disk.backlog import Backlog
from kvferry.kvstore.disk.records import RECORD_BYTES, Record, describe, read_records
from kvferry.kvstore.pool.journal import Changes, Removed, Stored
from kvferry.layout import Layout

__all__ = ["RUN_BLOCKS", "Run", "RunBacklog", "checksummed", "folder_of", "locate_extras", "name_of", "sound"]

RUN_BLOCKS = 8
"""Blocks per object. Longer runs amortize request latency, but the incomplete last run of a prefix is never uploaded. With 16
concurrent requests at 30 ms latency, 8 is within 25% of the best throughput for both 128 KiB and 1 MiB blocks."""

Bytes = npt.NDArray[np.uint8]

Run = tuple[Stored, ...]
"""RUN_BLOCKS consecutive blocks of one prefix."""


class RunBacklog:
    """FIFO queue of complete runs that a pool has cached and that have not been uploaded yet."""

    def __init__(self) -> None:
        self._ends = Backlog()
        self._stored: dict[BlockKey, tuple[int, Stored]] = {}  # Each block's index within its prefix, and its journal event.

    @property
    def position(self) -> int:
        """Journal position of the first change that has not been applied."""
        return self._ends.position

    def follow(self, changes: Changes) -> None:
        """Apply the pool's changes since :attr:`position`."""
        if changes.anew:
            self._stored.clear()
        for event in changes.events:
            if isinstance(event, Removed):
                self._stored.pop(event.key, None)
            elif event.parent is None:
                self._stored[event.key] = (0, event)
            elif (before := self._stored.get(event.parent)) is not None:
                self._stored[event.key] = (before[0] + 1, event)
        self._ends.follow(changes, lambda key: (self._stored[key][0] + 1) % RUN_BLOCKS != 0 if key in self._stored else True)

    def next(self, most: int, skip: Collection[BlockKey] = ()) -> tuple[Run, ...]:
        """Return up to ``most`` of the oldest runs, leaving them queued. Omit those whose last key is in ``skip``."""
        while True:
            ends = [end for end in self._ends.next(most + len(skip)) if end.key not in skip][: max(0, most)]
            runs = tuple(run for end in ends if (run := self._run(end)) is not None)
            if len(runs) == len(ends):  # Otherwise incomplete runs were dequeued, and later ones take their place.
                return runs

    def select_ends(self, keys: Sequence[BlockKey]) -> Sequence[BlockKey]:
        """Return those of the consecutive, cached ``keys`` that end a run."""
        first = self._stored.get(keys[0]) if keys else None
        return () if first is None else keys[RUN_BLOCKS - 1 - first[0] % RUN_BLOCKS :: RUN_BLOCKS]

    def requeue(self, ends: Iterable[BlockKey]) -> None:
        """Queue the runs with these last keys again, if they are still cached."""
        cached = filter(None, map(self._stored.get, ends))
        events = tuple(event for index, event in cached if (index + 1) % RUN_BLOCKS == 0)
        self._ends.follow(Changes(self.position, events), lambda _: False)

    def unchanged(self, run: Run) -> bool:
        """Return whether all blocks of the run have stayed cached since :meth:`next` returned it."""
        return all(block.key in self._stored and self._stored[block.key][1] is block for block in run)

    def done(self, run: Run) -> None:
        """Remove an uploaded run from the queue."""
        self._ends.done(run[-1])

    def _run(self, end: Stored) -> Run | None:
        """Return the run that ends at ``end``. If one of its blocks was evicted, dequeue the run and return None."""
        run = [end]
        while len(run) < RUN_BLOCKS:
            parent = run[-1].parent
            if parent is None or parent not in self._stored:
                self._ends.done(end)
                return None
            run.append(self._stored[parent][1])
        return tuple(reversed(run))


def folder_of(layout: Layout, fingerprint: Fingerprint) -> str:
    """Return the object name prefix for this layout, fingerprint and format version."""
    described = describe(layout, fingerprint) + str(RUN_BLOCKS).encode()
    return f"{fingerprint.digest()}-{hashlib.blake2b(described, digest_size=8).hexdigest()}"


def name_of(folder: str, keys: Sequence[BlockKey]) -> str:
    """Return the object name of the run with these keys."""
    last = keys[-1]
    return f"{locate_extras(folder, last) if is_extra(last) else folder}/{last.hex()}"


def locate_extras(folder: str, page: BlockKey) -> str:
    """Return the subfolder with the runs of extra pools that end in a page."""
    return f"{folder}/{get_page_id(page).hex()}"


def checksummed(run: Run, memory: Bytes) -> bytes:
    """Return the object's trailer of checksum records. ``memory`` holds the run's blocks back to back."""
    contents = np.split(memory, len(run))
    return b"".join(
        Record(place, block.key, block.parent, xxhash.xxh3_64_intdigest(content.data), 0).packed()
        for place, (block, content) in enumerate(zip(run, contents, strict=True))
    )


def sound(data: Bytes, keys: Sequence[BlockKey], block_bytes: int) -> bool:
    """Return whether a downloaded object has the expected size, keys and checksums."""
    size = len(keys) * block_bytes
    if len(data) != size + len(keys) * RECORD_BYTES:
        return False
    records = list(read_records(data[size:].tobytes()))
    contents = np.split(data[:size], len(keys))
    return [record.key for record in records] == list(keys) and all(
        record.checksum == xxhash.xxh3_64_intdigest(content.data) for record, content in zip(records, contents, strict=True)
    )
