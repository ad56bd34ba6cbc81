"""A bounded log of the puts or deletes of clients' values, with no Python object per entry. Pure (no I/O).

A change is a row of three 64-bit words. Two hold the key of the value's first block (its head). The third is the change's
timestamp: any older copy of the value is stale.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore import native_pool

Rows = npt.NDArray[np.int64]

STAMP = 2
ROW_WORDS = 3
ROW_BYTES = 8 * ROW_WORDS
FROM_PEER = 0
FROM_EARLIER_RUN = 1
"""The origin of a put or delete that this sidecar logged before it restarted. Higher numbers identify local pools."""

_MAX_SCANNED = 1 << 16  # Reading the origins of this many entries takes less than a millisecond.
_ORIGIN = 3
_PREVIOUS = 4
_KEY = Struct("=qq")
_ROW = Struct(f"={KEY_BYTES}sq")
_ENTRY = Struct("=5q")


class Marks(NamedTuple):
    """Timestamps that tell which entries may be missing from a sidecar's log of clients' puts or deletes.

    Sidecars exchange these entries, and a full log overwrites its oldest ones. The timestamps are saved to a file, because they
    cannot be recomputed from the remaining entries after a restart.

    Attributes:
        horizon: The time of the newest overwritten entry.
        own_horizon: The time of the newest overwritten entry that originated on this sidecar.
        fleet_horizon: The highest ``own_horizon`` of any sidecar.
        received: The time of the newest entry received from a peer.
        missed: The time up to which peers may have overwritten entries before this sidecar received them.
    """

    horizon: int = 0
    own_horizon: int = 0
    fleet_horizon: int = 0
    received: int = 0
    missed: int = 0


class ChangeLog:
    """Logs when clients put or deleted values in the store, so that sidecars can recognize stale copies of a value.

    The log is a ring buffer of the latest ``capacity`` changes, made on this sidecar or received from peers. Positions in it
    count from 1. For lookups by key, each entry links to the previous one in its hash bucket, until that one is overwritten.

    Attributes:
        index: The entries and the hash buckets, with which the native core does :meth:`find`.
        end: The position of the next change.
        own_end: The position after this sidecar's newest change.
        own_latest: The timestamp of this sidecar's newest change.
        loaded_end: The position after the changes that were loaded from files.
        horizon: The timestamp of the newest overwritten change. The log may be incomplete up to this time.
        own_horizon: Like ``horizon``, but only for changes that this sidecar made.
        fleet_horizon: The highest ``own_horizon`` of any sidecar.
        received: The timestamp of the newest change received from a peer.
        missed: This sidecar may have missed changes up to this timestamp, because peers overwrote them before sending them.
    """

    def __init__(self, capacity: int) -> None:
        self.end = 1
        self.own_end = 1
        self.own_latest = 0
        self.loaded_end = 1
        self.horizon = 0
        self.own_horizon = 0
        self.fleet_horizon = 0
        self.received = 0
        self.missed = 0
        self.capacity = capacity
        # An anonymous mapping takes memory only as the log fills.
        self._memory = mmap.mmap(-1, capacity * _ENTRY.size, mmap.MAP_PRIVATE)
        self._entries = np.frombuffer(self._memory, np.int64).reshape(capacity, -1)
        self._buckets = memoryview(mmap.mmap(-1, capacity * 8, mmap.MAP_PRIVATE)).cast("q")
        self.index = (self._memory, self._buckets)

    @property
    def start(self) -> int:
        """The log position of the oldest put or delete that the ring buffer has not overwritten."""
        return max(1, self.end - self.capacity)

    @property
    def marks(self) -> Marks:
        return Marks(self.horizon, self.own_horizon, self.fleet_horizon, self.received, self.missed)

    def merge_marks(self, marks: Marks) -> None:
        for name, stamp in marks._asdict().items():
            setattr(self, name, max(getattr(self, name), stamp))

    def find(self, head: BlockKey) -> int:
        """Return the timestamp of the latest logged put or delete of a client's key-value entry, or 0 if there is none.

        ``head`` is the key of the entry's first block.
        """
        low, high = _KEY.unpack(head)
        position = self._buckets[low % self.capacity]
        while position and position >= self.end - self.capacity:
            entry: tuple[int, ...] = _ENTRY.unpack_from(self._memory, position % self.capacity * _ENTRY.size)
            if entry[0] == low and entry[1] == high:
                return entry[STAMP]
            position = entry[_PREVIOUS]
        return 0

    def encode_latest(self, heads: Sequence[BlockKey]) -> bytes:
        """Return the latest change to each of ``heads`` that has one, as rows for a message."""
        stamps = find_latest((self,), heads)
        return b"".join(_ROW.pack(head, stamp) for head, stamp in zip(heads, stamps, strict=True) if stamp)

    def append(self, head: BlockKey, stamp: int, origin: int) -> None:
        """Add a put or delete, which must be later than any change that the log has for the same value."""
        low, high = _KEY.unpack(head)
        bucket = low % self.capacity
        previous = self._buckets[bucket]
        if previous and previous >= self.end - self.capacity:
            entry = _ENTRY.unpack_from(self._memory, previous % self.capacity * _ENTRY.size)
            # The newest entry in this hash bucket may be an older change of the same key. If so, unlink it, so that a frequently
            # changed key does not lengthen the bucket's chain.
            if entry[0] == low and entry[1] == high:
                previous = entry[_PREVIOUS]
        offset = self.end % self.capacity * _ENTRY.size
        if self.end > self.capacity:
            forgotten = _ENTRY.unpack_from(self._memory, offset)
            self.horizon = max(self.horizon, forgotten[STAMP])
            if forgotten[_ORIGIN] != FROM_PEER:
                self._forget_own(self.end - self.capacity, forgotten[STAMP])
        _ENTRY.pack_into(self._memory, offset, low, high, stamp, origin, previous)
        self._buckets[bucket] = self.end
        self.end += 1
        if origin != FROM_PEER:
            self.own_end = self.end
            self.own_latest = max(self.own_latest, stamp)

    def merge(self, rows: Rows, origin: int) -> None:
        """Add each put or delete in ``rows`` that is newer than the log's entry for the same key."""
        for first in range(0, len(rows), self.capacity):
            news = self.select_news(rows[first : first + self.capacity])
            if len(news):
                self._append_all(_keep_latest(news), origin)

    def select_news(self, rows: Rows) -> Rows:
        """Return the puts or deletes in ``rows`` that are newer than the log's entry for the same key."""
        news: Rows = rows[rows[:, STAMP] > self._find_all(rows)]
        return news

    def read(self, start: int, end: int) -> tuple[Rows, Rows]:
        """Return the log's put or delete records at positions [start, end), skipping those that it has already discarded.

        The second result gives each record's origin: FROM_PEER for another sidecar, FROM_EARLIER_RUN for this sidecar before a
        restart, or a higher number that identifies a local pool.
        """
        entries = self._entries[np.arange(max(start, self.start), end) % self.capacity]
        return entries[:, :ROW_WORDS], entries[:, _ORIGIN]

    def read_own(self, start: int, max_rows: int) -> tuple[Rows, int]:
        """Return the next of this sidecar's own changes from the position ``start`` on, and the position from which to go on."""
        start = max(start, self.start)
        end = min(start + _MAX_SCANNED, self.end)
        positions = np.arange(start, end)
        positions = positions[self._entries[positions % self.capacity, _ORIGIN] != FROM_PEER]
        if len(positions) > max_rows:
            end = int(positions[max_rows])
        return self._entries[positions[:max_rows] % self.capacity, :ROW_WORDS], end

    def _forget_own(self, position: int, stamp: int) -> None:
        self.own_horizon = max(self.own_horizon, stamp)
        self.fleet_horizon = max(self.fleet_horizon, stamp)

    def _find_all(self, rows: Rows) -> Rows:
        stamps = np.zeros(len(rows), np.int64)
        pending = np.arange(len(rows))
        positions = np.asarray(self._buckets)[rows[:, 0] % self.capacity]
        while (is_live := positions >= self.start).any():
            pending = pending[is_live]
            entries = self._entries[positions[is_live] % self.capacity]
            is_match = (entries[:, :STAMP] == rows[pending, :STAMP]).all(axis=1)
            stamps[pending[is_match]] = entries[is_match, STAMP]
            positions = np.where(is_match, 0, entries[:, _PREVIOUS])
        return stamps

    def _append_all(self, rows: Rows, origin: int) -> None:
        """Add changes in the order of their stamps, so that the oldest is forgotten first. Each must have a key of its own."""
        rows = rows[np.argsort(rows[:, STAMP])]
        by_bucket = np.argsort(rows[:, 0] % self.capacity, kind="stable")
        rows = rows[by_bucket]
        positions = self.end + by_bucket
        buckets = rows[:, 0] % self.capacity
        latest = np.asarray(self._buckets)
        previous = latest[buckets]
        entries = self._entries[previous % self.capacity]
        is_same_value = (previous >= self.start) & (entries[:, :STAMP] == rows[:, :STAMP]).all(axis=1)
        previous = np.where(is_same_value, entries[:, _PREVIOUS], previous)
        shares_bucket = buckets[1:] == buckets[:-1]
        previous[1:] = np.where(shares_bucket, positions[:-1], previous[1:])
        slots = positions % self.capacity
        if positions.max() > self.capacity:
            forgotten = self._entries[slots]
            self.horizon = max(self.horizon, int(forgotten[:, STAMP].max()))
            if (is_own := forgotten[:, _ORIGIN] != FROM_PEER).any():
                self._forget_own(int(positions[is_own].max()) - self.capacity, int(forgotten[is_own, STAMP].max()))
        self._entries[slots] = np.column_stack((rows, np.full(len(rows), origin), previous))
        is_last = np.append(~shares_bucket, True)
        latest[buckets[is_last]] = positions[is_last]
        self.end += len(rows)
        if origin != FROM_PEER:
            self.own_end = self.end
            self.own_latest = max(self.own_latest, int(rows[:, STAMP].max()))


def find_latest(logs: Sequence[ChangeLog], heads: Sequence[BlockKey]) -> list[int]:
    """Return the stamp of each value's latest change in any of ``logs``, or 0."""
    return native_pool.find_changes(heads, logs)


def parse_rows(data: bytes) -> Rows:
    return np.frombuffer(data, np.int64).reshape(-1, ROW_WORDS)


def parse_changes(data: bytes) -> dict[BlockKey, int]:
    """Return the stamp of each head in the rows of a message."""
    return dict(_ROW.iter_unpack(data))


def list_heads(rows: Rows) -> list[BlockKey]:
    packed = rows[:, :STAMP].tobytes()
    return [BlockKey(packed[at : at + KEY_BYTES]) for at in range(0, len(packed), KEY_BYTES)]


def _keep_latest(rows: Rows) -> Rows:
    rows = rows[np.lexsort((rows[:, STAMP], rows[:, 1], rows[:, 0]))]
    is_last = np.append((rows[1:, :STAMP] != rows[:-1, :STAMP]).any(axis=1), True)
    latest: Rows = rows[is_last]
    return latest
