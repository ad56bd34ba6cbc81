"""Hashes every byte of weight files, and records the digests, so that other ranks and restarts need not read the files again.

A record is a small file in the user's cache directory. Its name covers the weight file's inode and change time, so any write
makes it unreachable. Without a usable cache directory, each process reads the weights itself.
"""

from __future__ import annotations

import fcntl
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import xxhash

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import ModelFilesError

_CHUNK_BYTES = 1 << 20  # A chunk is still in the CPU's cache when it is hashed.
_MAX_THREADS = 8
_DIGEST = re.compile(rb"[0-9a-f]{32}")
# The coarsest resolution of file times. A file that is younger than this could change again and keep its times.
_TICK_SECONDS = 2.0
_RECORD_SECONDS = 30 * 86400.0
# A process that holds a record's lock for longer than a read at this rate would take is presumed frozen.
_MIN_BYTES_PER_SECOND = 20e6
_POLL_SECONDS = 0.01
_WEIGHT_SUFFIXES = ("safetensors", "bin", "pt")
_STARTED_AT = time.time()

_noted: dict[Path, tuple[int, int, int]] = {}  # The version of each file before this process loaded it.


def hash_files(paths: Sequence[Path]) -> list[str]:
    """Return the XXH3-128 digest of each file. It is no defence against a crafted file.

    Raises:
        ModelFilesError: A file is unreadable, or was written while it was read.
    """
    with ThreadPoolExecutor(_MAX_THREADS, "kvferry-hash") as threads:
        return list(threads.map(_hash_file, paths))


def note_checkpoint(directory: Path) -> None:
    """Remember the files in a directory from which this process is about to load weights, for :func:`require_unchanged`."""
    for suffix in _WEIGHT_SUFFIXES:
        for path in directory.glob(f"*.{suffix}"):
            with suppress(OSError):
                _noted[path] = _read_version(path)


def require_unchanged() -> None:
    """Forget the noted files. Raise ModelFilesError if one has changed, because its digest may not be of the loaded weights."""
    noted = dict(_noted)
    _noted.clear()
    for path, version in noted.items():
        with suppress(FileNotFoundError):
            if _read_version(path) == version:
                continue
        raise ModelFilesError(f"{path} has changed while it was loaded", hint="Put each checkpoint into a new directory.")


def start_hashing(find_files: Callable[[], Sequence[Path]]) -> None:
    """Hash files in the background while an engine loads them, so that :func:`hash_files` finds their records."""

    def run() -> None:
        with suppress(ModelFilesError, OSError):  # The later call reports what is wrong.
            for path in find_files():
                _hash_file(path)

    threading.Thread(target=run, name="kvferry-hash", daemon=True).start()


def _read_version(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _hash_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            with _lock_record(path, status) as record:
                if record is None:
                    return _read_and_hash(file, status)
                digest = _read_record(record, status)
                if digest is None:
                    digest = _read_and_hash(file, status)
                    with suppress(OSError):
                        os.pwrite(record.fileno(), digest.encode(), 0)
                return digest
    except OSError as error:
        raise ModelFilesError(f"cannot read {path}", why=error.strerror or str(error)) from error


def _read_and_hash(file: BinaryIO, before: os.stat_result) -> str:
    state = xxhash.xxh3_128()
    chunk = memoryview(bytearray(_CHUNK_BYTES))
    while num_bytes := os.readv(file.fileno(), [chunk]):
        state.update(chunk[:num_bytes])
    after = os.fstat(file.fileno())
    if (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
        raise ModelFilesError(f"{file.name} was written while it was read", hint="Put each checkpoint into a new directory.")
    return state.hexdigest()


@contextmanager
def _lock_record(path: Path, status: os.stat_result) -> Iterator[BinaryIO | None]:
    """Yield a file's record, which may be empty, once no other process is computing it. Yield None if it cannot have one."""
    with ExitStack() as stack:
        record = None
        if time.time() - status.st_ctime >= _TICK_SECONDS:
            with suppress(OSError, RuntimeError):  # Path.home() raises RuntimeError for a user without a home.
                opened = stack.enter_context(_open_record(path, status))
                _wait_for_lock(opened, _TICK_SECONDS + status.st_size / _MIN_BYTES_PER_SECOND)
                # Closing the file would not release the lock if the engine has forked meanwhile.
                stack.callback(fcntl.flock, opened, fcntl.LOCK_UN)
                record = opened
        yield record


def _open_record(path: Path, status: os.stat_result) -> BinaryIO:
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "kvferry", "digests")
    name = hash_values(ascii(path.resolve()), status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    if not (directory / name).exists():
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _remove_old_records(directory)
    return os.fdopen(os.open(directory / name, os.O_RDWR | os.O_CREAT, 0o600), "rb")


def _remove_old_records(directory: Path) -> None:
    for record in directory.iterdir():
        with suppress(FileNotFoundError):
            if time.time() - record.stat().st_mtime > _RECORD_SECONDS:
                record.unlink()


def _wait_for_lock(record: BinaryIO, max_seconds: float) -> None:
    deadline = time.monotonic() + max_seconds
    while True:
        try:
            fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_SECONDS)
        else:
            return


def _read_record(record: BinaryIO, status: os.stat_result) -> str | None:
    # Images such as SquashFS have times in whole seconds, which reproducible builds make equal for different content. Only the
    # processes that run at the same time can then rely on each other's records.
    may_be_image = status.st_ctime_ns % 1_000_000_000 == 0
    if may_be_image and os.fstat(record.fileno()).st_mtime < _STARTED_AT:
        return None
    content = record.read()
    return content.decode() if _DIGEST.fullmatch(content) else None
