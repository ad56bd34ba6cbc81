"""The rules by which a sidecar and its engine share a socket directory, also from different containers and users."""

from __future__ import annotations

import os
import stat
from pathlib import Path

_PRIVATE_NAME = "sidecar"


def resolve_socket_dir(path: Path) -> Path:
    """Return the directory that holds the sockets for the configured ``path``.

    The root of a shared volume, such as a Kubernetes emptyDir, belongs to root and is writable by others. The sidecar cannot make
    it private, so both sides use a subdirectory.
    """
    try:
        status = path.stat()
    except OSError:
        return path
    is_volume = stat.S_ISDIR(status.st_mode) and status.st_uid == 0 and status.st_mode & stat.S_IWOTH
    return path / _PRIVATE_NAME if is_volume else path


def allow_sidecar(socket_path: Path) -> None:
    """Let a sidecar of another user connect to a socket that the engine has bound. The private directory keeps others out."""
    directory = socket_path.parent.stat()
    if directory.st_uid == os.geteuid() or directory.st_mode & 0o077:
        return
    # The socket is in another user's private directory, which only root can enter, so the chmod below runs as root. It must not
    # follow symlinks, or that user could replace the socket with one and make any file world-writable.
    fd = os.open(socket_path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if stat.S_ISSOCK(os.fstat(fd).st_mode):
            Path(f"/proc/self/fd/{fd}").chmod(0o666)
    finally:
        os.close(fd)


def explain_denied(directory: Path) -> str | None:
    """Return the cause and remedy if this process may not enter a socket directory, or None if it may or there is none."""
    for path in (*reversed(directory.parents), directory):
        try:
            owner = path.stat().st_uid
        except OSError:
            return None
        if not os.access(path, os.X_OK, effective_ids=True):
            return (
                f"{path} is private to user {owner}, and the engine runs as user {os.geteuid()}. "
                "Run the engine as the sidecar's user, or as root with the DAC_OVERRIDE capability."
            )
    return None
