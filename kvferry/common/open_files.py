"""The process's limit on open files, of which each connection takes one.

A server keeps a reserve that new connections may not use, so that under overload it can still reach its engine, its peers and
the directory, and respond to probes.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import resource
import socket

from kvferry.errors import OverloadedError

log = logging.getLogger(__name__)

_MIN_RESERVE = 64
_HINT = "Retry later, or raise the hard limit: `ulimit -Hn`, or LimitNOFILE for systemd and container runtimes."


def raise_limit() -> None:
    """Raise the soft limit, which is often 1,024, to the hard limit. Does nothing in a sandbox that forbids it."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def count_usable() -> int:
    """Return the open-file limit minus the reserve that new connections may not use: an eighth of it, and at least 64."""
    limit = _get_limit()
    return max(limit // 2, limit - max(_MIN_RESERVE, limit // 8))


def count_control_connections() -> int:
    """Return how many of the usable files a sidecar sets aside for incoming gRPC connections."""
    return count_usable() // 4


def is_reserved(fd: int) -> bool:
    """Return whether a new descriptor is one of those reserved for overload.

    The kernel assigns the lowest free number, so a descriptor's number shows how many files are open.
    """
    return fd >= count_usable()


def refuse(sock: socket.socket) -> None:
    """Close a connection that was accepted while the process is near its open-file limit, and log why."""
    sock.close()
    log.warning("refused a connection: %s", create_limit_error("this process"))


def create_limit_error(process: str) -> OverloadedError:
    """Return the error for work that ``process``, such as "the router", has too few descriptors for."""
    return OverloadedError(f"{process} has no room for more connections", why=f"it may open {_get_limit()} files", hint=_HINT)


def explain_exhaustion(error: BaseException, process: str) -> OverloadedError | None:
    """Return the error to raise if ``error`` or its cause says that this process, not its peer, is out of descriptors."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in (errno.EMFILE, errno.ENFILE):
            return create_limit_error(process)
        cause = cause.__cause__
    return None


def _get_limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
