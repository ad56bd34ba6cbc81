"""Drives that fail, stall, fill up, tear and flip. Their files are real, and each system call on them takes simulated time."""

from __future__ import annotations

import errno
import fcntl
import importlib
import io
import math
import os
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

from tests.sim.loop import current
from tests.sim.store.plan import BLOCK_BYTES

_SECTOR_BYTES = 512
_HEADER_BYTES = 4096
_RECORD_BYTES = 64
_BOOT_ID = "current"
_REAL = SimpleNamespace(**vars(os), io_open=io.open)


@dataclass(eq=False)
class Drive:
    """``fault`` is "", "fail", "read_only", "stall", "hang", "slow_open" or "fill_up". A hang lasts for a whole round.

    Files can grow by ``free_bytes`` in total.
    """

    path: Path
    fault: str = ""
    free_bytes: float = math.inf
    waiting: list = field(default_factory=list)

    def repair(self):
        self.fault = ""
        self.free_bytes = math.inf
        while self.waiting:
            self.waiting.pop(0)()


class FileSystem:
    """Replaces the functions of ``os`` for the files under ``root``, whose subdirectories are drives."""

    def __init__(self, root, loop, random, io_seconds):
        self._prefix = f"{root}/"
        self._loop = loop
        self._random = random
        self._io_seconds = io_seconds
        self._drives = {}
        self._open = {}  # drive, path and process, by descriptor
        self._unsynced = defaultdict(list)  # the offset and earlier content of each write, by path

    def get_drive(self, name):
        if name not in self._drives:
            self._drives[name] = Drive(Path(self._prefix + name))
        return self._drives[name]

    def list_patches(self):
        names = ("open", "close", "pread", "preadv", "pwrite", "fsync", "ftruncate", "fstatvfs", "posix_fallocate")
        patches = [(os, name, getattr(self, f"_{name}_file")) for name in names]
        with suppress(ImportError):  # Releases have no such module.
            flags = importlib.import_module("kvferry.kvstore.disk.dirty_flags")
            patches.append((flags, "read_boot_id", lambda: _BOOT_ID))
        return [*patches, (os, "fdatasync", self._fsync_file), (io, "open", self._open_stream)]

    def unlock(self, process):
        """Release the locks of a process that has died."""
        for fd, (_, _, owner) in self._open.items():
            if owner is process:
                fcntl.flock(fd, fcntl.LOCK_UN)

    def write_back(self):
        """Make all writes so far durable, as the kernel does after a while."""
        self._unsynced.clear()

    def lose_power(self, drives):
        """Undo a random number of each file's latest writes, unless they were synced."""
        for path in [path for path in self._unsynced if self._find_drive(path) in drives]:
            writes = self._unsynced.pop(path)
            for offset, before in reversed(writes[self._random.choice((0, self._random.randint(0, len(writes)))) :]):
                _overwrite(path, offset, before)
        # Simulated hosts share one boot ID, so the flags on these drives get that of an earlier boot instead.
        for drive in drives:
            for flag in list(drive.path.rglob(f"dirty-{_BOOT_ID}-*")):
                flag.replace(flag.with_name("dirty-earlier-0"))

    def damage(self, drive):
        """Flip a bit in some of a drive's blocks or records, or in all of them."""
        name, start, size = self._random.choice([("blocks", 0, BLOCK_BYTES)] * 3 + [("index", _HEADER_BYTES, _RECORD_BYTES)])
        share = self._random.choice((0.1, 0.5, 1.0))
        for folder in list_formats(drive):
            for slot in range(-(-len(read_file(folder / "index", _HEADER_BYTES).rstrip(b"\0")) // _RECORD_BYTES)):
                if self._random.random() < share:
                    offset = start + slot * size + self._random.randrange(size)
                    _overwrite(folder / name, offset, bytes(byte ^ 4 for byte in read_file(folder / name, offset, 1)))

    def close(self):
        while self._open:
            _REAL.close(self._open.popitem()[0])

    def _find_drive(self, path):
        name = os.fspath(path) if isinstance(path, str | Path) else ""
        if not name.startswith(self._prefix):
            return None
        parts = name[len(self._prefix) :].split("/")
        return self._drives.get("/".join(parts[:2])) or self.get_drive(parts[0])  # A drive may be mounted inside another.

    def _wait(self, drive, *, writes=False, reads_index=False):
        self._loop.pause(self._io_seconds * self._random.random())
        while self._loop.is_on_thread and (drive.fault in ("stall", "hang") or (drive.fault == "slow_open" and reads_index)):
            self._loop.block(drive.waiting.append)
        if drive.fault == "fail" or (drive.fault == "read_only" and writes):
            code = errno.EIO if drive.fault == "fail" else errno.EROFS
            raise OSError(code, os.strerror(code))

    def _open_stream(self, path, *args, **options):
        if drive := self._find_drive(path):
            self._wait(drive)
        return _REAL.io_open(path, *args, **options)

    def _open_file(self, path, flags, mode=0o777, **options):
        if (drive := self._find_drive(path)) is None:
            return _REAL.open(path, flags, mode, **options)
        self._wait(drive, writes=bool(flags & os.O_ACCMODE))
        fd = _REAL.open(path, flags & ~os.O_DIRECT, mode)
        if flags & os.O_ACCMODE != os.O_WRONLY:  # The pin file is a stream, which closes its descriptor itself.
            self._open[fd] = drive, os.fspath(path), current()
        return fd

    def _close_file(self, fd):
        self._open.pop(fd, None)
        _REAL.close(fd)

    def _pread_file(self, fd, size, offset):
        if fd in self._open:
            self._wait(self._open[fd][0], reads_index=offset >= _HEADER_BYTES + self._random.choice((0, 512)))
        return _REAL.pread(fd, size, offset)

    def _preadv_file(self, fd, buffers, offset):
        self._wait(self._open[fd][0])
        return _REAL.preadv(fd, buffers, offset)

    def _pwrite_file(self, fd, data, offset):
        """Write all of ``data``, or only its first sectors, so that a crash can tear a block."""
        drive, path, _ = self._open[fd]
        self._wait(drive, writes=True)
        if len(data) > _SECTOR_BYTES and offset and self._random.random() < 0.1:
            data = data[: self._random.randrange(_SECTOR_BYTES, len(data), _SECTOR_BYTES)]
        self._resize(fd, max(offset + len(data), _REAL.fstat(fd).st_size))
        if offset or not path.endswith("index"):  # The header is written once, together with the file's metadata.
            self._unsynced[path].append((offset, _REAL.pread(fd, len(data), offset)))
        return _REAL.pwrite(fd, data, offset)

    def _fsync_file(self, fd):
        if fd in self._open:
            drive, path, _ = self._open[fd]
            self._wait(drive, writes=True)
            self._unsynced.pop(path, None)

    def _ftruncate_file(self, fd, size):
        if fd in self._open:
            self._wait(self._open[fd][0], writes=True)
            self._resize(fd, size)
        _REAL.ftruncate(fd, size)

    def _posix_fallocate_file(self, fd, offset, size):
        """Extend a file without allocating its pages, most of which a run never writes."""
        if _REAL.fstat(fd).st_size < offset + size:
            if fd in self._open:
                self._resize(fd, offset + size)
            _REAL.ftruncate(fd, offset + size)

    def _resize(self, fd, size):
        """Account for a file's new size. Raises OSError if its drive has no room."""
        drive = self._open[fd][0]
        growth = size - _REAL.fstat(fd).st_size
        if growth > drive.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        drive.free_bytes -= growth

    def _fstatvfs_file(self, fd):
        """Report a full drive as short of space even for files that exist, as if --disk-bytes had been raised."""
        return SimpleNamespace(f_bavail=-(1 << 30) if self._open[fd][0].fault == "fill_up" else 1 << 30, f_frsize=BLOCK_BYTES)


def list_formats(drive):
    """Return a drive's directories that have an index and blocks."""
    folders = [drive.path, *sorted(drive.path.glob("format-*"))]
    return [each for each in folders if (each / "index").exists() and (each / "blocks").exists()]


def read_file(path, offset, size=1 << 20):
    """Read from the medium, whatever fault its drive has."""
    with _REAL.io_open(path, "rb", buffering=0) as file:
        return _REAL.pread(file.fileno(), size, offset)


def read_written(path):
    """Return a file's content without its holes."""
    parts = []
    end = 0
    with _REAL.io_open(path, "rb", buffering=0) as file, suppress(OSError):  # Seeking fails after the last part.
        while True:
            start = file.seek(end, os.SEEK_DATA)
            end = file.seek(start, os.SEEK_HOLE)
            parts.append(_REAL.pread(file.fileno(), end - start, start))
    return b"".join(parts)


def _overwrite(path, offset, data):
    if Path(path).exists() and offset + len(data) <= Path(path).stat().st_size:
        with _REAL.io_open(path, "r+b", buffering=0) as file:
            _REAL.pwrite(file.fileno(), data, offset)
