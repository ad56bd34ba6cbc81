"""Runs the daemon command in its arguments, with a memfd standing in for the dma-buf that soft-RoCE cannot register."""

import ctypes
import mmap
import sys

from kvferry.cli import main
from kvferry.transfer.verbs.connection import Adapter


def register_memfd(adapter, fd, offset, nbytes):
    """Return an MR like a dma-buf's: its addresses start at ``offset``, and the process cannot read them."""
    libc, address, size = ctypes.CDLL(None), ctypes.c_void_p(offset), ctypes.c_size_t(nbytes)
    libc.mmap.restype = ctypes.c_void_p
    assert libc.mmap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(offset)) == offset
    region = adapter.register(offset, nbytes, readable=False)
    libc.munmap(address, size)
    return region


if __name__ == "__main__":
    Adapter.register_dma_buf = register_memfd
    sys.argv[1:] = sys.argv[sys.argv.index("daemon") :]
    sys.exit(main())
