"""File locks that tell a sidecar whether a worker can still access a pool's shared memory (the *arena*).

Each worker gets its own open file description of the arena, with a lock on one byte. The kernel keeps the lock until every
descriptor and mapping of that description is gone. This works even if the worker is frozen or in another PID namespace.

The locked byte's offset, called ``number`` here, identifies the lock's holder. When the sidecar sends the descriptor, it does not
know which worker is asking, so it locks a provisional offset of at least ``FIRST_UNCLAIMED``. The worker then moves the lock to
the offset that identifies its engine.

An engine that allocates its own blocks may write anywhere in the arena. It therefore also locks an offset derived from its PID,
so that a restarted engine can check that the previous process no longer uses the arena.

A store's arena is a sparse file that takes its memory in the background. The sidecar locks one offset for each byte that has no
memory yet, so that workers can tell which ranges they may pin or prefault.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import struct
from contextlib import suppress

FIRST_UNCLAIMED = 1 << 48
_PROCESS_NUMBERS = range(1 << 46, 1 << 47)
# An engine process marks the pool's shared memory (arena) as in use with a one-byte file lock, whose offset must be unique to
# that process. The offset is derived from its PID plus this random number, because processes in different PID namespaces can have
# the same PID.
_SALT = secrets.randbelow(len(_PROCESS_NUMBERS) // 2)
# The sidecar locks this offset for as long as it serves a sparse arena. The following offsets stand for the arena's bytes.
_SPARSE = 3 << 46
_FLOCK = struct.Struct("hhqqi4x")  # The fields of ``struct flock``: type, whence, start, length and pid.


def open_locked(fd: int, number: int) -> int:
    """Reopen ``fd``'s file as a new open file description, and lock the byte at offset ``number``. Raises OSError."""
    opened = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    try:
        _set_lock(opened, fcntl.F_RDLCK, number, 1)
    except OSError:
        os.close(opened)
        raise
    return opened


def is_locked(fd: int, number: int, count: int = 1) -> bool:
    """Return whether another open file description of ``fd``'s file locks one of the ``count`` bytes from ``number`` on."""
    found = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, number, count, 0))
    return bool(_FLOCK.unpack(found)[0] != fcntl.F_UNLCK)


def claim(fd: int, membership: int) -> None:
    """Take a file lock on the pool's shared memory ``fd``, to show that this worker may still access its engine's blocks.

    The lock covers one byte, whose offset is the engine's ID number, ``membership``. The sidecar reuses a disconnected engine's
    blocks only once that byte is unlocked.

    This replaces the provisional lock that the sidecar put on ``fd`` before it knew the worker's engine. If locking fails, the
    provisional lock stays, and protects the blocks of every engine that the worker could belong to.
    """
    with suppress(OSError):
        _set_lock(fd, fcntl.F_RDLCK, membership, 1)
        _set_lock(fd, fcntl.F_UNLCK, FIRST_UNCLAIMED, 0)


def take_over(fd: int) -> bool:
    """Set a file lock that marks this process as the arena's only engine.

    Return False if another engine process still holds such a lock, and so may still write to the arena. If file locks are not
    supported, return True.
    """
    own = _PROCESS_NUMBERS[_SALT + os.getpid()]
    with suppress(OSError):
        if is_locked(fd, _PROCESS_NUMBERS.start, own - _PROCESS_NUMBERS.start) or is_locked(
            fd, own + 1, _PROCESS_NUMBERS.stop - own
        ):
            return False
        _set_lock(fd, fcntl.F_RDLCK, own, 1)
    return True


def unlock(fd: int) -> None:
    """Drop a worker's file locks on the arena, which tells the sidecar that the worker has stopped accessing it.

    Closing ``fd`` would not drop them while array views or forked children still map the arena.
    """
    with suppress(OSError):
        _set_lock(fd, fcntl.F_UNLCK, 0, 0)


def open_sparse(fd: int) -> int:
    """Mark the arena as sparse and without any memory, until the returned descriptor is closed. Raises OSError."""
    opened = open_locked(fd, _SPARSE)
    try:
        mark_unbacked(opened)
    except OSError:
        os.close(opened)
        raise
    return opened


def mark_unbacked(sparse_fd: int) -> None:
    """Mark the whole arena as having no memory. ``sparse_fd`` is the result of :func:`open_sparse`."""
    _set_lock(sparse_fd, fcntl.F_RDLCK, _SPARSE, FIRST_UNCLAIMED - _SPARSE)


def mark_backed(sparse_fd: int, offset: int, nbytes: int) -> None:
    _set_lock(sparse_fd, fcntl.F_UNLCK, _SPARSE + 1 + offset, nbytes)


def is_sparse(fd: int) -> bool:
    """Return whether a sidecar that is still running serves this arena as a sparse one."""
    try:
        return is_locked(fd, _SPARSE)
    except OSError:
        return False


def is_backed(fd: int, offset: int, nbytes: int) -> bool:
    """Return whether a range of a sparse arena has memory. The result is False once its sidecar has exited."""
    try:
        # The sidecar's locks vanish with it, so check afterwards that it is still there.
        return not is_locked(fd, _SPARSE + 1 + offset, nbytes) and is_sparse(fd)
    except OSError:
        return False


def find_unbacked(fd: int, offsets: range) -> range:
    """Return the first part of a sparse arena's range that has no memory, or an empty range at its end. Raises OSError."""
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, _SPARSE + 1 + offsets.start, len(offsets), 0)
    kind, _, start, length, _ = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, query))
    if kind == fcntl.F_UNLCK:
        return range(offsets.stop, offsets.stop)
    first = start - _SPARSE - 1
    return range(max(first, offsets.start), min(first + length, offsets.stop))


def _set_lock(fd: int, kind: int, start: int, length: int) -> None:
    """Lock or unlock a range. A ``length`` of 0 extends it without limit."""
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
