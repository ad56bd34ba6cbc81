"""Runs the daemon command in its arguments, with a memfd standing in for the dma-buf that soft-RoCE cannot register.

It uses the ctypes binding, unless the first argument is ``--pyverbs``.
"""

import ctypes
import mmap
import sys
import threading

from kvferry.cli import main
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.constants import IBV_ACCESS_LOCAL_WRITE, IBV_ACCESS_REMOTE_WRITE
from kvferry.transfer.verbs.registration import register_memory

_address_lock = threading.Lock()  # The ranks of a sidecar use the same offsets.


def register_memfd(adapter, fd, offset, nbytes, *, writable=False):
    """Return an MR like a dma-buf's: its addresses start at ``offset``, and the process cannot read them."""
    first = offset - offset % mmap.PAGESIZE
    libc = ctypes.CDLL(None)
    address = ctypes.c_void_p(first)
    size = ctypes.c_size_t(offset + nbytes - first)
    libc.mmap.restype = ctypes.c_void_p
    with _address_lock:
        assert libc.mmap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(first)) == first
        region = register_memory(adapter.pd, offset, nbytes, IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE * writable)
        libc.munmap(address, size)
    return region


if __name__ == "__main__":
    if sys.argv[1] != "--pyverbs":
        sys.modules["pyverbs"] = None
    Adapter.register_dma_buf = register_memfd
    sys.argv[1:] = sys.argv[sys.argv.index("daemon") :]
    sys.exit(main())
