"""Zeroes KV blocks in the disk tier's data file, and keeps their disk space reserved."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Iterator

import numpy as np

from kvferry.kvstore.disk.rows import Slots

_KEEP_SIZE = 0x01
_PUNCH_HOLE = 0x02
_ZERO_RANGE = 0x10
_PIECE_BYTES = 4 << 20
# Slots are zeroed in batches that finish within a drive's timeout, even if they must be overwritten byte by byte.
_BATCH_BYTES = 256 << 20
_MAX_BATCH_SLOTS = 4096

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def count_zeroed_at_once(slot_bytes: int) -> int:
    return max(1, min(_BATCH_BYTES // slot_bytes, _MAX_BATCH_SLOTS))


def find_runs(slots: Slots) -> Iterator[tuple[int, int]]:
    """Yield the first slot and the length of each run of consecutive ``slots``."""
    if len(slots):
        starts = np.concatenate(([0], np.flatnonzero(np.diff(slots) != 1) + 1))
        lengths = np.diff(starts, append=len(slots))
        yield from zip(slots[starts].tolist(), lengths.tolist(), strict=True)


def zero_slots(fd: int, slots: Slots, slot_bytes: int) -> None:
    """Make slots read as zeros. On ext4 and XFS this changes only metadata, so it does not wear the drive. Raises OSError."""
    for first, count in find_runs(slots):
        offset = first * slot_bytes
        nbytes = count * slot_bytes
        if _try_fallocate(fd, _ZERO_RANGE | _KEEP_SIZE, offset, nbytes):
            continue
        if _try_fallocate(fd, _PUNCH_HOLE | _KEEP_SIZE, offset, nbytes):
            _try_fallocate(fd, _KEEP_SIZE, offset, nbytes)
        else:
            _overwrite(fd, offset, offset + nbytes)


def _try_fallocate(fd: int, mode: int, offset: int, nbytes: int) -> bool:
    """Call fallocate(2). Return False if the file system lacks this mode, or the space for it."""
    if not _libc.fallocate(fd, mode, offset, nbytes):
        return True
    code = ctypes.get_errno()
    if code not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EINTR, errno.ENOSPC):
        raise OSError(code, os.strerror(code))
    return False


def _overwrite(fd: int, offset: int, end: int) -> None:
    buffer = np.frombuffer(mmap.mmap(-1, _PIECE_BYTES), np.uint8)  # An anonymous mapping is page-aligned, as O_DIRECT requires.
    while offset < end and (nbytes := os.preadv(fd, [buffer[: end - offset].data], offset)):
        piece = buffer[:nbytes]
        if piece.any():
            piece.fill(0)
            nbytes = os.pwrite(fd, piece.data, offset)
        offset += nbytes
