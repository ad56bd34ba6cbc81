"""How much memory this process holds, as a measure that does not depend on which tests ran before."""

from __future__ import annotations

import ctypes
import gc
import sys
from pathlib import Path

_BLOCK_BYTES = 100  # of a small object of Python, on average; for large ones it asks the C library


class _Mallinfo(ctypes.Structure):
    """mallinfo(3): what the C library has given out is ``uordblks``, and ``hblkhd`` by mappings of their own."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    ]


_libc = ctypes.CDLL(None)
_libc.mallinfo2.restype = _Mallinfo


def held_bytes() -> int:
    """About these were allocated and not freed, by Python and by C, with the shared memory that is mapped.

    Nothing of it is a resident size: those fall when the kernel takes pages back that nobody uses, and grow again later.
    """
    gc.collect()
    given = _libc.mallinfo2()
    return int(given.uordblks + given.hblkhd) + _mapped_shared_bytes() + _BLOCK_BYTES * sys.getallocatedblocks()


def _mapped_shared_bytes() -> int:
    places = [line.split(maxsplit=2)[:2] for line in Path("/proc/self/maps").read_text().splitlines()]
    ranges = [place.split("-") for place, permissions in places if permissions.endswith("s")]
    return sum(int(end, 16) - int(begin, 16) for begin, end in ranges)
