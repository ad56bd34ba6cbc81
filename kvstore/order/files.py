"""Reads and writes the files that let a sidecar recognize stale data after a restart.

They record when single keys were written or deleted, and when data was erased in bulk. docs/design/formats.md describes them.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from struct import Struct

import numpy as np
import xxhash

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.order.changes import FROM_PEER, ROW_WORDS, STAMP, ChangeLog, Marks, Rows
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.gaps import DiskGaps
from kvferry.kvstore.value_heads import get_marker

STATE_FILE = "order.state"
LOG_FILE = "order.log"
IS_DELETE = 1
IS_OWN = 2
"""This flag of a record in the log of puts and deletes means that this sidecar made the change, and not a peer."""
LEASE_KEY = BlockKey(bytes(KEY_BYTES))
"""The reserved key of a special record in the sidecar's log of clients' puts and deletes.

That record holds a deadline. Until then, the sidecar may acknowledge a put without first syncing the log to disk.
"""

# A delete whose key has this prefix, followed by a marker, is the floor of a remove_all. Up to 0.7, it is a harmless delete.
_REMOVAL_PREFIX = b"kvffloor"

PIECE_BYTES = 1 << 20
"""A long log is read and written in pieces of this size, so that a slow drive can be told from one that hangs."""

# The sidecar logs its latest key-value puts and deletes to a file, so that stale data stays invalid after a crash. The file keeps
# this many of each.
_RECENT_RECORDS = 1 << 15
_RECORDS_PER_WRITE = 512

_FLAGS = IS_DELETE | IS_OWN
_RECORD = Struct("<4q")
RECORD_BYTES = _RECORD.size
_KEY = Struct("<2q")
_SALT = 0x6B76_666F_7264_6572


@dataclass(frozen=True, slots=True)
class SavedState:
    """What a sidecar saves in the file ``order.state``, so that it serves no deleted or replaced data after a restart.

    Sidecars log each put and delete of a client's key, and send these logs to each other. An erase invalidates data in bulk, such
    as all of a tenant's.

    Attributes:
        stamp: When the file was written, in nanoseconds on the clock that all sidecars share.
        wall_time: The host's clock at that time, in nanoseconds.
        marks: Timestamps that tell how complete the put log and the delete log are. A full log drops its oldest entries.
        floors: Each erase, with a cutoff time. It applies to the data that this sidecar stored before the cutoff.
        peers: The name of each known sidecar, by its RPC address.
        boot_id: The host's boot ID.
        uptime: The monotonic clock's seconds when the file was written. It is valid only until the host reboots.
        disk_gaps: The puts and deletes that each set of disk cache files missed while it was closed or out of service.
        lost_until: A crash may have lost the log entries of this sidecar's puts up to this timestamp.
        closed_lease: The end of the latest lease whose log entries are all on disk. A lease is a period in which the sidecar may
            acknowledge puts before it has logged them on disk.
        is_swept: Whether the sidecar was shutting down and had removed all erased blocks from its disks.
        log_id: The ID by which peers recognize this sidecar's logs across restarts.
        followed: How far this sidecar has read each peer's put log and delete log, as timestamps by log ID. Earlier entries have
            arrived or are known to be lost.
        has_watermarks: Whether ``followed`` also advances while a peer makes no changes. It does not in 0.7 and earlier.
    """

    stamp: int
    wall_time: int
    marks: list[Marks]
    floors: list[tuple[Floor, int]]
    peers: dict[str, str]
    boot_id: str = ""
    uptime: float = 0.0
    disk_gaps: dict[str, DiskGaps] = field(default_factory=dict)
    lost_until: int = 0
    closed_lease: int = 0
    is_swept: bool = False
    log_id: int = 0
    followed: dict[int, tuple[int, ...]] = field(default_factory=dict)
    has_watermarks: bool = True

    def encode(self) -> bytes:
        floors = []
        for floor, cutoff in self.floors:
            scope = floor.scope
            floors.append([scope.tenant, scope.weights, scope.marker.hex(), floor.stamp, floor.kept.hex(), cutoff])
        fields = {
            "stamp": self.stamp,
            "wall_time": self.wall_time,
            "boot_id": self.boot_id,
            "uptime": self.uptime,
            "floors": floors,
            "peers": self.peers,
            "marks": self.marks,
            "disk_gaps": {name: [gaps.applied, gaps.own, gaps.fleet] for name, gaps in self.disk_gaps.items()},
            "lost_until": self.lost_until,
            "closed_lease": self.closed_lease,
            "is_swept": self.is_swept,
            "log_id": self.log_id,
            "followed": self.followed,
            "has_watermarks": self.has_watermarks,
        }
        text = "".join(json.JSONEncoder().iterencode(fields)).encode()  # json.dumps would hold the GIL throughout.
        line = b"%s %s\n" % (xxhash.xxh3_64_hexdigest(text).encode(), text)
        return line + b"\n" + line  # Store the state twice, so that one flipped bit cannot undo an erase.

    @staticmethod
    def decode(data: bytes) -> SavedState | None:
        """Parse the first intact one of the state file's two checksummed copies, or return None if both are corrupt."""
        for line in data.split(b"\n"):
            checksum, _, text = line.partition(b" ")
            if checksum != xxhash.xxh3_64_hexdigest(text).encode():
                continue
            fields = json.loads(text)
            floors = []
            for tenant, weights, marker, stamp, kept, cutoff in fields["floors"]:
                scope = Scope(tenant, weights, bytes.fromhex(marker))
                floors.append((Floor(scope, stamp, bytes.fromhex(kept)), cutoff))
            return SavedState(
                fields["stamp"],
                fields["wall_time"],
                [Marks(*each) for each in fields.get("marks", ())],
                floors,
                fields["peers"],
                fields.get("boot_id", ""),
                fields.get("uptime", 0.0),
                {name: DiskGaps(*gaps) for name, gaps in fields.get("disk_gaps", {}).items()},
                fields.get("lost_until", 0),
                fields.get("closed_lease", 0),
                fields.get("is_swept", False),
                fields.get("log_id", 0),
                {int(log_id): tuple(stamps) for log_id, stamps in fields.get("followed", {}).items()},
                fields.get("has_watermarks", False),
            )
        return None


class RecentChanges:
    """Logs the latest puts and deletes by this sidecar's clients, so that stale data stays invalid after a crash.

    The log is a ring buffer in a file next to the sidecar's Unix sockets. Puts use its even slots and deletes its odd ones, so
    that neither overwrites the other.

    Attributes:
        error: Why the file lacks some records, or "". They are written with the next ones, or by :meth:`retry`.
    """

    def __init__(self, path: Path) -> None:
        self.error = ""
        self._unwritten: tuple[list[bytes], list[bytes]] = ([], [])
        self._path = path
        self._fd: int | None = None
        self._slots = [0, 1]

    def resume(self, slots: Rows) -> None:
        """After a restart, continue writing the on-disk ring buffer of puts and deletes where the previous process stopped.

        ``slots`` has the positions of the existing records in that file, oldest first.
        """
        for parity in (0, 1):
            if len(used := slots[slots % 2 == parity]):
                self._slots[parity] = int(used[-1]) + 2

    def add(self, changes: Sequence[tuple[BlockKey, int]], *, is_delete: bool) -> None:
        records = self._unwritten[is_delete]
        records += [encode_record(head, stamp, IS_OWN | is_delete) for head, stamp in changes]
        self.retry()

    def retry(self) -> str:
        """Write the records that the file lacks, and return :attr:`error`."""
        self.error = ""
        for parity, records in enumerate(self._unwritten):
            try:
                while records:
                    slot = self._slots[parity] % (2 * _RECENT_RECORDS)
                    num_fitting = min(len(records), _RECENT_RECORDS - slot // 2, _RECORDS_PER_WRITE)
                    self._write(records[:num_fitting], slot * RECORD_BYTES)
                    self._slots[parity] = slot + 2 * num_fitting
                    del records[:num_fitting]
            except OSError as error:
                self.error = f"{self._path}: {error.strerror or error}"
                del records[:-_RECENT_RECORDS]
        return self.error

    def _write(self, records: Sequence[bytes], offset: int) -> None:
        """Write to every other slot from ``offset`` on, in one system call that rewrites the slots between them unchanged."""
        nbytes = (2 * len(records) - 1) * RECORD_BYTES
        if self._fd is None:
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        data: bytes | bytearray = records[0]
        if len(records) > 1:
            data = bytearray(os.pread(self._fd, nbytes, offset).ljust(nbytes, b"\0"))
            for start, record in zip(range(0, nbytes, 2 * RECORD_BYTES), records, strict=True):
                data[start : start + RECORD_BYTES] = record
        _write_all(self._fd, data, offset)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def encode_record(head: BlockKey, stamp: int, flags: int) -> bytes:
    low, high = _KEY.unpack(head)
    return _RECORD.pack(low, high, stamp, (low ^ high ^ stamp ^ _SALT) & ~_FLAGS | flags)


def encode_removal(floor: Floor) -> tuple[BlockKey, int]:
    """Return the key and the stamp of the delete that stands for the floor of a remove_all that spares no value."""
    return BlockKey((_REMOVAL_PREFIX + floor.scope.marker).ljust(KEY_BYTES, b"\0")), floor.stamp


def list_removals(rows: Rows) -> list[Floor]:
    """Return the floors among the (key, timestamp) ``rows`` of a log file."""
    found = rows[rows[:, 0] == int.from_bytes(_REMOVAL_PREFIX, "little")]
    return [Floor(Scope(marker=get_marker(BlockKey(row.tobytes()))), int(row[STAMP])) for row in found]


def encode_records(rows: Rows, flags: Rows) -> bytes:
    return np.column_stack((rows, _compute_checks(rows) | flags)).tobytes()


def encode_changes(changes: ChangeLog, start: int, end: int, flags: int) -> Iterator[bytes]:
    """Yield the records of a log's positions [start, end) in pieces, each of which holds the GIL only briefly."""
    num_rows = PIECE_BYTES // RECORD_BYTES
    for first in range(max(start, changes.start), end, num_rows):
        rows, origins = changes.read(first, min(first + num_rows, end))
        yield encode_records(rows, np.where(origins == FROM_PEER, 0, IS_OWN) | flags)


def decode_records(data: bytes) -> tuple[Rows, Rows, Rows]:
    """Parse the log file's puts and deletes, skipping corrupt records.

    Return three arrays, oldest first: the (key, timestamp) rows, their IS_DELETE and IS_OWN flags, and their record numbers in
    ``data``.
    """
    whole = data[: len(data) - len(data) % RECORD_BYTES]
    records = np.frombuffer(whole, np.int64).reshape(-1, ROW_WORDS + 1)
    indices = np.flatnonzero(records[:, ROW_WORDS] & ~_FLAGS == _compute_checks(records))
    indices = indices[np.argsort(records[indices, STAMP], kind="stable")]
    return records[indices, :ROW_WORDS], records[indices, ROW_WORDS] & _FLAGS, indices


def read_file(path: Path, on_progress: Callable[[], None]) -> bytes:
    """Return a file's content, or no bytes if it does not exist. Calls ``on_progress`` between pieces. Raises OSError."""
    pieces = []
    try:
        with _opened(path, os.O_RDONLY) as fd:
            size = os.fstat(fd).st_size
            for offset in range(0, size or 1, PIECE_BYTES):
                if offset:
                    on_progress()
                pieces.append(os.pread(fd, min(PIECE_BYTES, size - offset), offset))
    except (FileNotFoundError, NotADirectoryError):
        return b""
    return b"".join(pieces)


def write_file(path: Path, pieces: Sequence[bytes], offset: int, on_progress: Callable[[], None], flags: int = 0) -> None:
    """Write durably at an offset. Calls ``on_progress`` whenever a part of a long write is on the drive. Raises OSError."""
    with _opened(path, os.O_RDWR | flags) as fd:
        synced = offset
        for piece in pieces:
            if offset - synced >= PIECE_BYTES:
                os.fdatasync(fd)
                synced = offset
                on_progress()
            _write_all(fd, piece, offset)
            offset += len(piece)
        os.fdatasync(fd)


def _write_all(fd: int, data: bytes | bytearray, offset: int) -> None:
    left = memoryview(data)
    while left:
        num_written = os.pwrite(fd, left, offset)
        offset += num_written
        left = left[num_written:]


def replace_file(path: Path, pieces: Sequence[bytes], on_progress: Callable[[], None]) -> None:
    """Replace a file atomically and durably. Raises OSError."""
    temporary = path.with_name(f"{path.name}.new")
    write_file(temporary, pieces, 0, on_progress, os.O_CREAT | os.O_TRUNC)
    temporary.replace(path)
    with _opened(path.parent, os.O_RDONLY | os.O_DIRECTORY) as fd:
        os.fsync(fd)


@contextmanager
def _opened(path: Path, flags: int) -> Iterator[int]:
    fd = os.open(path, flags, 0o600)
    try:
        yield fd
    finally:
        os.close(fd)


def _compute_checks(rows: Rows) -> Rows:
    return (rows[:, 0] ^ rows[:, 1] ^ rows[:, STAMP] ^ _SALT) & ~_FLAGS
