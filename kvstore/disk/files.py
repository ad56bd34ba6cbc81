"""File I/O for the disk tier. Its directory contains ``blocks``, an array of slots, and ``index``, which describes them.

Writes of blocks use neither fsync nor barriers. A killed process loses no completed write, and checksums detect writes torn by a
power failure. Start-up validates only the index records. Contents are verified when read, because a full scan takes minutes.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import mmap
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path

import numpy as np
import numpy.typing as npt
import xxhash

from kvferry.common import logs
from kvferry.errors import ConfigError
from kvferry.kvstore.disk.dirty_flags import set_flag
from kvferry.kvstore.disk.formats import list_formats, read_header, shrink_file
from kvferry.kvstore.disk.headers import repair_header, seal_header
from kvferry.kvstore.disk.heartbeat import PIECE_BYTES, beat
from kvferry.kvstore.disk.records import (
    DESCRIPTION_BYTES,
    NO_RECORD,
    RECORD_BYTES,
    Record,
    described_differences,
    find_newer_format,
    make_header,
    read_records,
)
from kvferry.kvstore.disk.rows import Rows, Slots, parse_rows
from kvferry.kvstore.disk.zeroing import find_runs, zero_slots

log = logging.getLogger(__name__)

Bytes = npt.NDArray[np.uint8]

# Alignment of file offsets and buffers for O_DIRECT: the page size, and the largest logical block size of common disks.
_ALIGNMENT = 4096


class DiskFolder:
    """Creates the disk tier's directory if needed and locks it until :meth:`close` or process exit.

    Raises:
        ConfigError: The directory is inaccessible, is locked by another daemon, or holds data in a newer format.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            path.mkdir(parents=True, exist_ok=True)
            self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            hint = "Set --disk-dir to a writable directory."
            raise ConfigError(f"cannot open the disk tier in {path}", why=str(error), hint=hint) from error
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            taken = error.errno == errno.EWOULDBLOCK
            is_being_swept = taken and _try_shared_lock(self._fd)
            os.close(self._fd)
            if is_being_swept:
                why = "erased data is being removed from it"
                raise ConfigError(f"cannot lock the disk tier in {path}", why=why) from OSError(errno.EBUSY, why)
            raise ConfigError(
                f"cannot lock the disk tier in {path}",
                why="another sidecar is using the directory" if taken else str(error),
                hint="Give each sidecar a --disk-dir of its own.",
            ) from error
        if why := next(filter(None, map(_check_format, list_formats(path))), ""):
            os.close(self._fd)
            hint = "The files were not modified. Upgrade kvferry, choose another --disk-dir, or delete them to discard the cache."
            raise ConfigError(f"cannot open the disk tier in {path}", why=why, hint=hint)

    def close(self) -> None:
        os.close(self._fd)


class DiskFiles:
    """Reads and writes the disk tier's slots. Several threads may use different slots concurrently.

    Every method raises OSError if the disk fails or is full.

    Args:
        folder: The directory that contains the files.
        description: The JSON that identifies the model and KV layout, from ``records.describe``. Files for another model or
            layout are emptied. Files in a newer format are left untouched, and OSError is raised.
        block_bytes: Size of one block.
        nbytes: Disk space for the slots and their records.
    """

    def __init__(self, folder: Path, description: bytes, block_bytes: int, nbytes: int) -> None:
        if why := _check_format(folder):
            raise OSError(errno.ENOTSUP, why)
        self.slot_bytes = measure_slot(block_bytes)
        self.slots = nbytes // (self.slot_bytes + RECORD_BYTES)
        self._block_bytes = block_bytes
        self._index = os.open(folder / "index", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self._content, self.direct = open_direct(folder / "blocks")
        except OSError:
            os.close(self._index)
            raise
        try:
            self._prepare(make_header(description))
            # Writes detect that one of these files was deleted by its link count falling to 0. A FUSE file system may report 0
            # from the start. Leave such files out of the check, or every write would fail.
            self._linked = [fd for fd in (self._index, self._content) if os.fstat(fd).st_nlink]
            self._dirty_flag = set_flag(folder)
        except OSError:
            self._close_descriptors()
            raise

    def close(self) -> None:
        with contextlib.suppress(OSError):  # The flag then stays, as after a crash.
            self.sync_contents()
            self.sync()
            self._dirty_flag.unlink()
        self._close_descriptors()

    def grow(self, nbytes: int) -> None:
        """Add slots until the files take ``nbytes``. Other threads may use the existing ones meanwhile."""
        if (slots := nbytes // (self.slot_bytes + RECORD_BYTES)) > self.slots:
            _reserve(self._content, slots * self.slot_bytes, self.slots * self.slot_bytes)
            _reserve(self._index, DESCRIPTION_BYTES + slots * RECORD_BYTES, DESCRIPTION_BYTES + self.slots * RECORD_BYTES)
            self.slots = slots

    def check(self) -> None:
        """Test the drive by reading the first page of the ``blocks`` file, writing it back and syncing.

        No other thread may be writing.
        """
        if self.slots:
            page = memoryview(mmap.mmap(-1, _ALIGNMENT))
            _read(self._content, page, 0)
            write_all(self._content, page, 0)
        os.fdatasync(self._content)
        os.fdatasync(self._index)

    def records(self) -> Iterator[Record]:
        """Return the valid records in the index file."""
        size = self.slots * RECORD_BYTES
        return read_records(os.pread(self._index, size, DESCRIPTION_BYTES))

    def read_rows(self, first: int, count: int) -> tuple[Slots, Rows]:
        """Read up to ``count`` index records from slot ``first`` on. Return the valid ones as arrays of slot numbers and rows."""
        size = max(0, min(count, self.slots - first)) * RECORD_BYTES
        return parse_rows(os.pread(self._index, size, DESCRIPTION_BYTES + first * RECORD_BYTES), first)

    def checksum(self, memory: Bytes, place: int) -> int:
        """Return the checksum of the block in slot ``place`` of the buffer ``memory``."""
        return _checksum(memory, place * self.slot_bytes, self._block_bytes)

    def forget(self, records: Sequence[Record]) -> None:
        """Mark the disk slots of ``records`` as empty in the index file. The blocks' data is not overwritten."""
        for record in records:
            write_all(self._index, NO_RECORD, DESCRIPTION_BYTES + record.slot * RECORD_BYTES)

    def forget_slots(self, slots: Slots) -> None:
        """Do :meth:`forget` by slot number, with one write for each run of consecutive ``slots``."""
        for first, count in find_runs(slots):
            write_all(self._index, NO_RECORD * count, DESCRIPTION_BYTES + first * RECORD_BYTES)

    def sync(self) -> None:
        """Make the changes to the index file survive a power failure."""
        os.fdatasync(self._index)

    def zero(self, slots: Slots) -> None:
        """Zero the block data in these disk slots, which must no longer have index records."""
        zero_slots(self._content, slots, self.slot_bytes)

    def sync_contents(self) -> None:
        os.fsync(self._content)

    def write(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> None:
        """Write blocks to disk. Each record is written only after its block's contents.

        Args:
            memory: A page-aligned buffer, divided into slots.
            blocks: For each block, its slot in ``memory`` and the record that names its slot on disk.
        """
        self.write_contents(memory, blocks)
        self.write_records([record for _, record in blocks])

    def write_contents(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> None:
        """Write blocks' data to disk, after clearing the index records of the blocks that they overwrite.

        Each item of ``blocks`` is a pair: the block's position in the page-aligned buffer ``memory``, counted in blocks, and its
        new index record, which says where on disk it goes.
        """
        for place, first, count in _coalesce(blocks):
            write_all(self._index, NO_RECORD * count, DESCRIPTION_BYTES + first * RECORD_BYTES)
            part = memory[place * self.slot_bytes : (place + count) * self.slot_bytes]
            write_all(self._content, part.data, first * self.slot_bytes)

    def write_records(self, records: Sequence[Record]) -> None:
        """Write the index records of blocks whose data has already been written to disk.

        Raises OSError if one of the open cache files has been deleted, because the blocks would then not survive a restart.
        """
        if not all(os.fstat(fd).st_nlink for fd in self._linked):
            raise OSError(errno.ENOENT, "the cache's files were deleted")
        for at, first, count in _coalesce(list(enumerate(records))):
            packed = b"".join(map(Record.packed, records[at : at + count]))
            write_all(self._index, packed, DESCRIPTION_BYTES + first * RECORD_BYTES)

    def read(self, memory: Bytes, records: Sequence[Record]) -> int:
        """Read blocks into consecutive slots of ``memory`` and return how many precede the first corrupt one.

        The corrupt block's record is erased. A read error counts as corruption; if the whole disk has failed, the erase raises.
        """
        first = min(self.read_into(memory, list(enumerate(records))), default=len(records))
        self.forget(records[first : first + 1])
        return first

    def read_into(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> list[int]:
        """Read blocks into the given slots of ``memory``, and return the slots whose block is corrupt or unreadable."""
        return read_verified(self._content, memory, blocks, self._block_bytes)

    def read_contents(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> None:
        """Read blocks from disk into the given slots of ``memory`` without verifying them.

        Read errors are ignored, so the caller must compare checksums to find corrupt and unreadable blocks.
        """
        _read_slots(self._content, memory, blocks, self.slot_bytes)

    def _close_descriptors(self) -> None:
        os.close(self._index)
        os.close(self._content)

    def _prepare(self, header: bytes) -> None:
        """Resize and preallocate the disk cache's files, and write ``header``, which describes the model and KV layout.

        Existing blocks are kept if they fit within the new size and were written for the same model and layout.
        """
        stored = os.pread(self._index, DESCRIPTION_BYTES, 0)
        found = repair_header(stored)
        if why := described_differences(header, found):
            if found:
                log.warning("discarding the disk cache, which does not match the attached engine: %s", logs.shown(why=why))
            os.ftruncate(self._index, 0)
            shrink_file(self._content, 0)
        elif found != stored:
            log.warning("repairing a flipped bit in the header of the disk cache. Check the drive.")
        size = self.slots * self.slot_bytes
        index_size = DESCRIPTION_BYTES + self.slots * RECORD_BYTES
        # Shrink the index file first and grow it last, so that even after a crash it has no more records than the blocks file has
        # slots. formats.py infers the slot size from the two file sizes. Extra records would make it underestimate that size, and
        # cut off valid blocks when it truncates the files.
        os.ftruncate(self._index, min(index_size, os.fstat(self._index).st_size))
        _reserve(self._content, size)
        shrink_file(self._content, size)
        _reserve(self._index, index_size)
        write_all(self._index, seal_header(header), 0)


def lock_for_sweep(directory: Path) -> int | None:
    """Lock a disk cache directory, so that erased blocks can be deleted from its files while no pool has them open.

    Returns a descriptor that holds the lock until it is closed. A pool that opens the directory meanwhile waits. Returns None if
    a pool is already using the directory. Raises OSError.
    """
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    if _try_shared_lock(fd):
        return fd
    os.close(fd)
    return None


def _try_shared_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def measure_slot(block_bytes: int) -> int:
    """Return the disk space of one block, which is ``block_bytes`` rounded up to the alignment that O_DIRECT requires."""
    return -(-block_bytes // _ALIGNMENT) * _ALIGNMENT


def read_verified(fd: int, memory: Bytes, blocks: Sequence[tuple[int, Record]], block_bytes: int) -> list[int]:
    """Read blocks from a ``blocks`` file into the given slots of ``memory``, and return the slots that fail their checksum."""
    slot_bytes = measure_slot(block_bytes)
    _read_slots(fd, memory, blocks, slot_bytes)
    return [place for place, record in blocks if _checksum(memory, place * slot_bytes, block_bytes) != record.checksum]


def _read_slots(fd: int, memory: Bytes, blocks: Sequence[tuple[int, Record]], slot_bytes: int) -> None:
    def fill(runs: Iterable[tuple[int, int, int]]) -> None:
        for place, first, count in runs:
            _read(fd, memory[place * slot_bytes : (place + count) * slot_bytes].data, first * slot_bytes)

    try:
        fill(_coalesce(blocks))
    except OSError:
        for place, record in blocks:
            with contextlib.suppress(OSError):  # Skip a block that cannot be read. It then fails its checksum.
                fill([(place, record.slot, 1)])


def open_direct(path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> tuple[int, bool]:
    """Open or create a file, with O_DIRECT if the file system supports it. Returns the descriptor and whether it does."""
    try:
        return os.open(path, flags | os.O_DIRECT, 0o600), True
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    return os.open(path, flags, 0o600), False


def _checksum(memory: Bytes, start: int, nbytes: int) -> int:
    return xxhash.xxh3_64_intdigest(memory[start : start + nbytes].data)


def _check_format(folder: Path) -> str | None:
    """Return the reason if the directory holds a disk tier in a newer format, otherwise None."""
    try:
        feature = find_newer_format(read_header(folder))
    except OSError:
        # This function only checks the format version. An unreadable index file is reported later, when the disk tier opens it.
        return None
    return feature and f"it was written by a newer kvferry release and uses {feature}"


def _reserve(fd: int, size: int, start: int = 0) -> None:
    """Preallocate a file so that later writes cannot run out of space. Allocates nothing if it does not fit."""
    stats = os.fstatvfs(fd)
    allocated = os.fstat(fd).st_blocks * 512
    free = stats.f_bavail * stats.f_frsize
    if size - allocated > free:
        raise OSError(errno.ENOSPC, f"the disk tier needs {size} bytes, but only {allocated + free} are available")
    for offset in range(start, size, PIECE_BYTES):
        os.posix_fallocate(fd, offset, min(PIECE_BYTES, size - offset))
        beat()


def _coalesce(blocks: Sequence[tuple[int, Record]]) -> Iterator[tuple[int, int, int]]:
    """Coalesce blocks that are adjacent both in memory and on disk. Yields (buffer slot, disk slot, number of blocks)."""
    for _, group in groupby(enumerate(blocks), key=lambda each: (each[1][0] - each[0], each[1][1].slot - each[0])):
        run = list(group)
        _, (place, record) = run[0]
        yield place, record.slot, len(run)


def write_all(fd: int, data: bytes | memoryview, offset: int) -> None:
    view = memoryview(data)
    done = 0
    while done < len(view):
        done += os.pwrite(fd, view[done:], offset + done)


def _read(fd: int, view: memoryview, offset: int) -> None:
    """Fill ``view`` from the file, stopping at end of file. The caller's checksum detects a short read."""
    done = 0
    while done < len(view) and (got := os.preadv(fd, [view[done:]], offset + done)):
        done += got
