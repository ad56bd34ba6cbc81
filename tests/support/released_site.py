"""The ``sitecustomize`` of a released checkout. It makes this Python behave like the one that those releases ran on.

They predate Python 3.14, and some need what only a distribution's build has.
"""

import ctypes
import fcntl
import os
import select
import threading

_CONSTANTS = {
    os: {"MFD_CLOEXEC": 1, "MFD_ALLOW_SEALING": 2, "MFD_HUGETLB": 4},
    fcntl: {"F_ADD_SEALS": 1033, "F_GET_SEALS": 1034, "F_SEAL_SEAL": 1, "F_SEAL_SHRINK": 2, "F_SEAL_GROW": 4},
    select: {"EPOLLEXCLUSIVE": 1 << 28},
}
_init_condition = threading.Condition.__init__


def _create_memfd(name, flags=1):
    if (fd := ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), flags)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd


def _accept_any_lock(condition, lock=None):
    """Since Python 3.14, a condition needs its lock's ``locked``."""
    if lock is not None and not hasattr(lock, "locked"):
        lock.locked = None
    _init_condition(condition, lock)


for module, constants in _CONSTANTS.items():
    vars(module).update(constants)
vars(os).setdefault("memfd_create", _create_memfd)
if hasattr(threading.RLock(), "locked"):  # The engines have an older Python.
    threading.Condition.__init__ = _accept_any_lock
