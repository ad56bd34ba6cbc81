"""A bounded log of the puts or deletes of clients' values, with no Python object per entry. Pure (no I/O).

A change is a row of three 64-bit words. Two hold the key of the value's first block (its head). The third is the change's
timestamp: any older copy of the value is stale.
"""

from __future__ import annotations

import mmap
from struct import Struct
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.keys import KEY_BYTES, BlockKey

Rows = npt.NDArray[np.int64]

STAMP = 2
ROW_WORDS = 3
ROW_BYTES = 8 * ROW_WORDS
FROM_PEER = 0
FROM_EARLIER_RUN = 1
"""Where a logged put or delete came from: a peer, this sidecar before a restart, or (higher numbers) one of its pools."""

_ORIGIN = 3
_PREVIOUS = 4
_KEY = Struct("=qq")
_ENTRY = Struct("=5q")


class Marks(NamedTuple):
    """The timestamps that describe how complete a sidecar's bounded log of puts or deletes is.

    A full log overwrites its oldest entries. ``horizon`` is the newest timestamp that this log has overwritten, and
    ``own_horizon`` the newest among the changes that this sidecar made itself. ``fleet_horizon`` is the highest ``own_horizon``
    of any sidecar. ``received`` is the newest change that peers have sent, and peers' changes up to ``missed`` may never have
    arrived.

    The sidecar saves these timestamps in its state file, because it cannot recompute them from the log's remaining entries after
    a restart.
    """

    horizon: int = 0
    own_horizon: int = 0
    fleet_horizon: int = 0
    received: int = 0
    missed: int = 0


class ChangeLog:
    """A ring buffer of the latest ``capacity`` puts or deletes of values, with a hash index by key. Positions count from 1.

    Each entry links to the previous one in its hash bucket. Such a list ends at the first entry that the ring has overwritten.

    Attributes:
        end: The position of the next change.
        own_end: The position after the last change that this sidecar made.
        own_start: The position after the last of this sidecar's own changes that has been overwritten.
        horizon: The latest timestamp among the overwritten changes.
        own_horizon: The latest timestamp among the overwritten changes that this sidecar made.
        fleet_horizon: The highest ``own_horizon`` of any sidecar.
        received: The latest timestamp among the changes that peers have sent.
        missed: Peers' logs may have dropped changes up to this timestamp before they reached this sidecar.
    """

    def __init__(self, capacity: int) -> None:
        self.end = 1
        self.own_end = 1
        self.own_start = 1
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
        """Return the timestamp of a value's latest put or delete, or 0."""
        low, high = _KEY.unpack(head)
        position = self._buckets[low % self.capacity]
        while position and position >= self.end - self.capacity:
            entry: tuple[int, ...] = _ENTRY.unpack_from(self._memory, position % self.capacity * _ENTRY.size)
            if entry[0] == low and entry[1] == high:
                return entry[STAMP]
            position = entry[_PREVIOUS]
        return 0

    def append(self, head: BlockKey, stamp: int, origin: int) -> None:
        """Add a put or delete, which must be later than any change that the log has for the same value."""
        low, high = _KEY.unpack(head)
        bucket = low % self.capacity
        previous = self._buckets[bucket]
        if previous and previous >= self.end - self.capacity:
            entry = _ENTRY.unpack_from(self._memory, previous % self.capacity * _ENTRY.size)
            # Unlink the same value's previous entry, so that frequent changes of one value do not lengthen the hash chain.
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

    def merge(self, rows: Rows, origin: int) -> None:
        """Add the puts or deletes in ``rows`` that are newer than the log's entries for the same values."""
        for first in range(0, len(rows), self.capacity):
            batch = _keep_latest(rows[first : first + self.capacity])
            news = batch[batch[:, STAMP] > self._find_all(batch)]
            if len(news):
                self._append_all(news, origin)

    def read(self, start: int, end: int) -> tuple[Rows, Rows]:
        """Return the puts or deletes at the positions [start, end) that the log still has, and where each came from.

        An origin is FROM_PEER, FROM_EARLIER_RUN, or a higher number for one of this sidecar's pools.
        """
        entries = self._entries[np.arange(max(start, self.start), end) % self.capacity]
        return entries[:, :ROW_WORDS], entries[:, _ORIGIN]

    def _forget_own(self, position: int, stamp: int) -> None:
        self.own_start = position + 1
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
        rows = rows[np.argsort(rows[:, 0] % self.capacity, kind="stable")]
        buckets = rows[:, 0] % self.capacity
        latest = np.asarray(self._buckets)
        positions = np.arange(self.end, self.end + len(rows))
        previous = latest[buckets]
        entries = self._entries[previous % self.capacity]
        is_same_value = (previous >= self.start) & (entries[:, :STAMP] == rows[:, :STAMP]).all(axis=1)
        previous = np.where(is_same_value, entries[:, _PREVIOUS], previous)
        shares_bucket = buckets[1:] == buckets[:-1]
        previous[1:] = np.where(shares_bucket, positions[:-1], previous[1:])
        slots = positions % self.capacity
        if positions[-1] > self.capacity:
            forgotten = self._entries[slots]
            self.horizon = max(self.horizon, int(forgotten[:, STAMP].max()))
            if (is_own := forgotten[:, _ORIGIN] != FROM_PEER).any():
                self._forget_own(int(positions[is_own][-1]) - self.capacity, int(forgotten[is_own, STAMP].max()))
        self._entries[slots] = np.column_stack((rows, np.full(len(rows), origin), previous))
        is_last = np.append(~shares_bucket, True)
        latest[buckets[is_last]] = positions[is_last]
        self.end += len(rows)
        if origin != FROM_PEER:
            self.own_end = self.end


def parse_rows(data: bytes) -> Rows:
    return np.frombuffer(data, np.int64).reshape(-1, ROW_WORDS)


def list_heads(rows: Rows) -> list[BlockKey]:
    packed = rows[:, :STAMP].tobytes()
    return [BlockKey(packed[at : at + KEY_BYTES]) for at in range(0, len(packed), KEY_BYTES)]


def _keep_latest(rows: Rows) -> Rows:
    rows = rows[np.lexsort((rows[:, STAMP], rows[:, 1], rows[:, 0]))]
    is_last = np.append((rows[1:, :STAMP] != rows[:-1, :STAMP]).any(axis=1), True)
    latest: Rows = rows[is_last]
    return latest
