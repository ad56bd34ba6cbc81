"""Shares a disk directory's space between *formats*. A format is the files for one model fingerprint and KV layout.

The first format is in the directory itself and each further one in a subdirectory, all with file format version 1. The format of
the running model is *active*. The others are truncated when it needs their space, least recently used first. The modification
time of a format's index file is the time of its last use.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvferry.common import logs
from kvferry.kvstore.disk.dirty_flags import list_flags
from kvferry.kvstore.disk.headers import repair_header
from kvferry.kvstore.disk.heartbeat import PIECE_BYTES, beat
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, RECORD_BYTES, described_differences, is_header, make_header
from kvferry.kvstore.disk.rows import CHUNK_SLOTS, Rows, Slots, parse_rows

log = logging.getLogger(__name__)

MAX_INACTIVE = 15
"""For how many earlier models or KV layouts a directory keeps files. Every weight update leaves one such set behind."""

_PREFIX = "format-"
_FILES = ("index", "blocks", "pins", "pins.new")


def list_formats(directory: Path) -> list[Path]:
    """Return ``directory`` and those of its subdirectories that may each hold the files of one model and KV layout."""
    return [directory, *sorted(path for path in directory.glob(_PREFIX + "[0-9a-f]" * 16) if path.is_dir())]


def find_format(directory: Path, description: bytes) -> Path | None:
    """Return the path within ``directory`` of the files for the model and KV layout in ``description``, or None."""
    header = make_header(description)
    return next((path for path in list_formats(directory) if not described_differences(header, read_header(path))), None)


def scan_index(path: Path) -> Iterator[tuple[Slots, Rows]]:
    """Read the index file in the directory ``path``, and yield its valid records in chunks of (slot numbers, rows)."""
    with (path / "index").open("rb") as index:
        first = 0
        index.seek(DESCRIPTION_BYTES)
        while data := index.read(CHUNK_SLOTS * RECORD_BYTES):
            beat()
            yield parse_rows(data, first)
            first += CHUNK_SLOTS


class FormatSpace:
    """Frees disk space for the current model's KV files by shrinking those of earlier models and KV layouts.

    The caller must hold the lock on ``directory``, which contains all these files. Raises OSError if the disk fails.

    Attributes:
        path: Where the current model's files are, or are to be created.
    """

    def __init__(self, directory: Path, description: bytes, nbytes: int) -> None:
        self._directory = directory
        self._nbytes = nbytes
        found = find_format(directory, description)
        others = (_Inactive.measure(path) for path in list_formats(directory) if path != found)
        self._inactive = sorted(others, key=lambda other: other.used_at)
        for other in list(self._inactive):
            self._shrink(other, other.count_used_slots())
        for other in self._inactive[:-MAX_INACTIVE]:
            self._shrink(other, 0)
        name = _PREFIX + hashlib.blake2b(make_header(description), digest_size=8).hexdigest()
        self.path = found or (directory / name if (directory / "index").exists() else directory)
        self.path.mkdir(mode=0o700, exist_ok=True)
        # If --disk-bytes has been lowered, the existing files may exceed it. The current model then loses the empty slots at
        # the end of its files. Other models' files shrink next, so that it keeps as many of its blocks as possible.
        current = _Inactive.measure(self.path)
        if current.nbytes > self.free_bytes:
            used_bytes = current.count_used_slots() * (current.slot_bytes + RECORD_BYTES)
            self.reclaim(min(nbytes, used_bytes))

    @property
    def free_bytes(self) -> int:
        """The disk space that is available to the current model, after the files of earlier models and layouts."""
        return self._nbytes - sum(other.nbytes for other in self._inactive)

    def reclaim(self, nbytes: int) -> None:
        """Shrink the files of earlier models and layouts, least recently used first, until the current one can use ``nbytes``."""
        while self._inactive and (missing := nbytes - self.free_bytes) > 0:
            oldest = self._inactive[0]
            self._shrink(oldest, max(0, oldest.nbytes - missing) // (oldest.slot_bytes + RECORD_BYTES))

    def touch(self) -> None:
        """Mark the current model's files as just used, so that they are evicted last when another model needs disk space."""
        now = time.time_ns()
        os.utime(self.path / "index", ns=(now, now))

    def _shrink(self, other: _Inactive, slots: int) -> None:
        if slots:
            other.truncate(slots)
            return
        self._inactive.remove(other)
        if other.slots:
            log.info("removing an inactive format from the disk tier: %s", logs.shown(folder=other.path))
        for name in _FILES:
            with contextlib.suppress(FileNotFoundError):
                # Truncate the file before deleting it, which frees its space even if a reader has it open.
                shrink_file(other.path / name, 0)
                (other.path / name).unlink()
        for flag in list_flags(other.path):
            flag.unlink()
        if other.path != self._directory:
            with contextlib.suppress(OSError):  # The directory stays if it has files that the disk tier did not write.
                other.path.rmdir()


@dataclass(eq=False)
class _Inactive:
    """The disk files of a model or KV layout that is no longer in use. ``used_at`` is their last use, in Unix nanoseconds."""

    path: Path
    slots: int
    slot_bytes: int
    used_at: int

    @classmethod
    def measure(cls, path: Path) -> _Inactive:
        """Return the capacity in blocks, the bytes per block and the time of last use of the disk cache at ``path``.

        The cache belongs to a model or layout that is not in use, and the caller needs these sizes to shrink it. Its header may
        not state the bytes per block, so they are computed as the data file's size divided by the number of index records.

        A crash during a resize can only make that result too large, because the index shrinks first and grows last. This is safe:
        shrinking then frees less space, but never cuts off a block that should stay.
        """
        try:
            index = (path / "index").stat()
            blocks = (path / "blocks").stat()
        except FileNotFoundError:
            return cls(path, 0, 0, 0)
        slots = max(0, index.st_size - DESCRIPTION_BYTES) // RECORD_BYTES
        return cls(path, slots, -(-blocks.st_size // max(1, slots)), index.st_mtime_ns)

    @property
    def nbytes(self) -> int:
        return self.slots * (self.slot_bytes + RECORD_BYTES)

    def count_used_slots(self) -> int:
        """Return the highest occupied disk slot plus one, or 0 if the files are empty or their index header is corrupt."""
        if not self.slots:
            return 0
        if not is_header(read_header(self.path)):
            log.warning("discarding the disk cache, whose index header is corrupt: %s", logs.shown(folder=self.path))
            return 0
        with (self.path / "index").open("rb") as index:
            for first in reversed(range(0, self.slots, CHUNK_SLOTS)):
                index.seek(DESCRIPTION_BYTES + first * RECORD_BYTES)
                if data := index.read(CHUNK_SLOTS * RECORD_BYTES).rstrip(b"\0"):
                    return first + -(-len(data) // RECORD_BYTES)
                beat()
        return 0

    def truncate(self, slots: int) -> None:
        if slots < self.slots:
            os.truncate(self.path / "index", DESCRIPTION_BYTES + slots * RECORD_BYTES)
            os.utime(self.path / "index", ns=(self.used_at, self.used_at))
            shrink_file(self.path / "blocks", slots * self.slot_bytes)
            self.slots = slots


def shrink_file(file: Path | int, size: int) -> None:
    """Truncate a file, given by path or descriptor, to ``size``. Freeing terabytes takes long, so it is done in pieces."""
    for end in range(os.stat(file).st_size - PIECE_BYTES, size, -PIECE_BYTES):  # noqa: PTH116 - it may be a descriptor
        os.truncate(file, end)
        beat()
    os.truncate(file, size)


def read_header(path: Path) -> bytes:
    """Return the header of the index file in the directory ``path``, with a flipped bit repaired, or b"" if there is no file."""
    try:
        with (path / "index").open("rb") as index:
            return repair_header(index.read(DESCRIPTION_BYTES))
    except FileNotFoundError:
        return b""
