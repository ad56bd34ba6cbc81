"""Has glibc's malloc reuse the buffers of long prompts.

By default it returns them to the kernel after each request, and the next one pays for several hundred page faults.
"""

from __future__ import annotations

import ctypes

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_MAX_SPARE_BYTES = 8 << 20
_MAX_REUSED_BYTES = 2 << 20  # A larger buffer gets a mapping of its own, which is freed with it.


def keep_spare_memory() -> None:
    """Do nothing with a C library that lacks mallopt(3)."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_TRIM_THRESHOLD, _MAX_SPARE_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MAX_REUSED_BYTES)
