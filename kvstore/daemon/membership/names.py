"""Keeps the default names of sidecars apart in containers that have one host name, as under ``docker run --network host``.

Such containers share no file, so a name is locked on what they may still share: their network namespace, or their user namespace.
The kernel releases both locks after a crash, so a restarted sidecar gets its name back.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import itertools
import os
import re
import socket
import struct
from collections.abc import Iterator

_FLOCK = struct.Struct("hhqqi4x")  # The type, whence, start, length and pid of `struct flock`.


@contextlib.contextmanager
def reserve_name(name: str, directory: str) -> Iterator[str]:
    """Yield the first of NAME, NAME-2, ... that no other sidecar of ``directory`` holds.

    A sandbox may forbid the locks. Routers then report the clash, as they do for hosts with one name.
    """
    if not directory:
        yield name
        return
    server = directory.partition("?")[0].rpartition("@")[2]  # All users see the locks, so they omit credentials.
    for number in itertools.count(1):
        candidate = name if number == 1 else f"{name}-{number}"
        with contextlib.ExitStack() as locks:
            if _lock_in_network(locks, candidate, server) and _lock_in_kernel(locks, candidate, server):
                yield candidate
                return


def _lock_in_network(locks: contextlib.ExitStack, name: str, server: str) -> bool:
    """Bind an abstract socket. This is the only lock that rootless containers share."""
    digest = hashlib.blake2b(repr((name, server)).encode(), digest_size=16).hexdigest()
    try:
        locks.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0kvferry-node-{digest}")
    except OSError as error:
        return error.errno != errno.EADDRINUSE
    return True


def _lock_in_kernel(locks: contextlib.ExitStack, name: str, server: str) -> bool:
    """Lock one byte of the user namespace's inode, which ordinary containers share with their host.

    That inode is read-only, so the lock is a shared one, and the check for other holders follows it. Of the directory, only its
    port or socket name counts, because each container may have another name for its host.
    """
    port = re.split(r"[:/]", server)[-1]
    digest = hashlib.blake2b(repr((name, port)).encode(), digest_size=7).digest()
    offset = int.from_bytes(digest)
    try:
        fd = os.open("/proc/self/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        locks.callback(os.close, fd)
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, offset, 1, 0))
        conflict = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0))
    except OSError:
        return True
    kind, _, _, length, _ = _FLOCK.unpack(conflict)
    return bool(kind == fcntl.F_UNLCK or length != 1)  # A longer lock is not a sidecar's, and could cover every name.
