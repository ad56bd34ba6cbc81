"""A compact set of (block key, tag) pairs, for the embedded directory. Pure (no I/O).

An entry is one 64-bit word: 48 bits of the key's hash, and a 16-bit tag. Another 14 bits of the hash select one of a fixed number
of sorted arrays, so growth never moves more than one of them. Keys with the same 62 bits are confused, which at worst costs a
needless request to a holder, or a resync.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore import native_pool

NUM_TAGS = 1 << 16
# With 100 million entries, an insertion moves 25 KB on average.
_NUM_BUCKETS = 1 << 14
_TAG_MASK = np.uint64(NUM_TAGS - 1)
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_SHIFT = np.uint64(32)
# Visiting a bucket takes as long as checking this many entries.
_BUCKET_COST = 2048
_NO_TAGS: frozenset[int] = frozenset()


class EntryTable:
    """Maps each block key to a set of tags below NUM_TAGS, in about 10 bytes for each pair.

    This is the pure-Python fallback; use :func:`create_entry_table`.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, array[int]] = {}
        self._unswept: list[int] = []

    def add(self, keys: Sequence[BlockKey], tag: int) -> list[BlockKey]:
        """Give ``tag`` to each key, and return the keys that did not have it."""
        added = []
        for key, (number, first) in zip(keys, _hash(keys), strict=True):
            bucket = self._buckets.get(number)
            if bucket is None:
                bucket = self._buckets[number] = array("Q")
            entry = first + tag
            index = bisect_left(bucket, entry)
            if index == len(bucket) or bucket[index] != entry:
                bucket.insert(index, entry)
                added.append(key)
        return added

    def remove(self, keys: Sequence[BlockKey], tag: int) -> list[BlockKey]:
        """Take ``tag`` from each key, and return the keys that had it."""
        removed = []
        for key, (number, first) in zip(keys, _hash(keys), strict=True):
            if bucket := self._buckets.get(number):
                entry = first + tag
                index = bisect_left(bucket, entry)
                if index < len(bucket) and bucket[index] == entry:
                    del bucket[index]
                    removed.append(key)
        return removed

    def find(self, keys: Sequence[BlockKey]) -> list[frozenset[int]]:
        """Return each key's tags. Equal sets are the same object."""
        found = []
        known: dict[bytes, frozenset[int]] = {}
        for number, first in _hash(keys):
            bucket = self._buckets.get(number)
            start = bisect_left(bucket, first) if bucket else 0
            if not bucket or start == len(bucket) or bucket[start] >= first + NUM_TAGS:
                found.append(_NO_TAGS)
                continue
            end = bisect_left(bucket, first + NUM_TAGS, start)
            tags = array("H", bucket[start:end].tobytes())[::4]  # The tag is the first quarter of a little-endian entry.
            packed = tags.tobytes()
            if packed not in known:
                known[packed] = frozenset(tags)
            found.append(known[packed])
        return found

    def has_other_tag(self, keys: Sequence[BlockKey], tag: int | None) -> bool:
        """Return whether any of ``keys`` has a tag other than ``tag``."""
        for number, first in _hash(keys):
            if bucket := self._buckets.get(number):
                index = bisect_left(bucket, first)
                while index < len(bucket) and bucket[index] < first + NUM_TAGS:
                    if bucket[index] - first != tag:
                        return True
                    index += 1
        return False

    def sweep(self, tags: Sequence[int], max_entries: int) -> dict[int, int]:
        """Remove ``tags`` from the next ``max_entries`` or so, and return how often each was found. Calls cycle through all."""
        is_swept = np.zeros(NUM_TAGS, np.bool_)
        is_swept[tags] = True
        self._unswept = self._unswept or list(self._buckets)
        removed = [np.zeros(0, np.uint16)]
        num_checked = 0
        while self._unswept and num_checked < max_entries:
            number = self._unswept.pop()
            entries = np.array(self._buckets[number], np.uint64)
            entry_tags = entries.astype(np.uint16)
            is_stale = is_swept[entry_tags]
            num_checked += _BUCKET_COST + len(entries)
            if is_stale.any():
                removed.append(entry_tags[is_stale])
                self._buckets[number] = array("Q", entries[~is_stale].tobytes())
        found, counts = np.unique(np.concatenate(removed), return_counts=True)
        return dict(zip(found.tolist(), counts.tolist(), strict=True))

    def count_by_tag(self) -> dict[int, int]:
        """Return each tag's number of entries. Raises AssertionError if a bucket is not sorted. O(entries)."""
        counts: Counter[int] = Counter()
        for bucket in self._buckets.values():
            if any(before >= after for before, after in pairwise(bucket)):
                raise AssertionError("a bucket's entries must be distinct and sorted")
            counts.update(entry % NUM_TAGS for entry in bucket)
        return counts


def create_entry_table() -> EntryTable:
    return native_pool.EntryTable(_NUM_BUCKETS) if native_pool.IS_AVAILABLE else EntryTable()


def _hash(keys: Sequence[BlockKey]) -> Iterator[tuple[int, int]]:
    """Return each key's bucket, and its entry with tag 0. Keys are mixed, because some kinds have constant bytes."""
    words = np.frombuffer(b"".join(keys), "<u8")
    mixed = words[::2] * _MULTIPLIER
    mixed = (mixed ^ (mixed >> _SHIFT) ^ words[1::2]) * _MULTIPLIER
    mixed = (mixed ^ (mixed >> _SHIFT)) * _MULTIPLIER
    mixed ^= mixed >> _SHIFT
    return zip((mixed % np.uint64(_NUM_BUCKETS)).tolist(), (mixed & ~_TAG_MASK).tolist(), strict=True)
