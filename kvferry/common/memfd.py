"""Anonymous shared-memory files, their seals, and the ordering of accesses to them.

Python builds that target an old glibc, such as conda-forge's, lack ``os.memfd_create`` and the related constants on any host.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import threading

# These constants come from linux/memfd.h and linux/fcntl.h.
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_MFD_HUGETLB = 4
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_F_SEAL_SEAL = 1
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4


def create_memfd(name: str, *, huge_pages: bool = False) -> int:
    """Return the descriptor of an empty file that can be sealed. Raises OSError."""
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING | (_MFD_HUGETLB if huge_pages else 0)
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), flags)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def seal_size(fd: int) -> None:
    """Fix a memfd's size permanently."""
    fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)


def is_shrink_sealed(fd: int) -> bool:
    """Return whether a file cannot be truncated. Raises OSError if it does not support seals."""
    return bool(fcntl.fcntl(fd, _F_GET_SEALS) & _F_SEAL_SHRINK)


def memory_fence() -> None:
    """Order this thread's earlier loads and stores before its later ones, as other processes see them.

    Python has no fence, but releasing a lock and then acquiring it is one on x86-64 and AArch64. The opposite order is not.
    """
    lock = threading.Lock()
    lock.acquire()
    lock.release()
    lock.acquire()
