"""Moves the memory that the router has at start-up to huge pages.

A request runs several hundred functions once each. Their code and constants lie on more small pages than the TLB covers.
"""

from __future__ import annotations

import contextlib
import ctypes
from pathlib import Path

_MADV_COLLAPSE = 25  # Linux 6.1. Unlike MADV_HUGEPAGE, it does not affect later page faults.
_STACK_BYTES = 8 << 20  # A thread's stack follows a guard page, and is mostly unused.
_MAX_REGION_BYTES = 256 << 20  # Larger regions are sparse reservations.


def collapse_heap() -> None:
    """Do nothing if the kernel lacks huge pages or the host has turned them off."""
    with contextlib.suppress(OSError):
        if "[never]" in Path("/sys/kernel/mm/transparent_hugepage/enabled").read_text():
            return
        madvise = ctypes.CDLL(None).madvise
        guard_end = 0
        for addresses, mode, _, _, _, *name in map(bytes.split, Path("/proc/self/maps").read_bytes().splitlines()):
            start, end = (int(each, 16) for each in addresses.split(b"-"))
            if mode == b"---p":
                guard_end = end
            is_stack = start == guard_end and end - start <= _STACK_BYTES
            if mode == b"rw-p" and name in ([], [b"[heap]"]) and not is_stack and end - start <= _MAX_REGION_BYTES:
                madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_COLLAPSE)
