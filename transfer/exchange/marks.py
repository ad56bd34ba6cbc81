"""Revocation marks: a shared file in which a rank withdraws offers from a sidecar that may be frozen.

Such a sidecar can wake up and send memory that the rank has reused. It reads the mark after the last byte, and before it
confirms the transfer. An offer is revoked if the entry for its key is at least that key, so a shared entry errs on the safe side.
"""

from __future__ import annotations

import mmap
import os

from kvferry.common.memfd import create_memfd, is_shrink_sealed, memory_fence, seal_size

__all__ = ["Marks"]

_NUM_ENTRIES = 4096
_NUM_BYTES = 8 * _NUM_ENTRIES


class Marks:
    """Maps and owns the revocation marks in the file ``fd``, or in a new file.

    Use it under one lock. Raises OSError or ValueError if it cannot be mapped safely.
    """

    def __init__(self, fd: int | None = None) -> None:
        if fd is None:
            os.ftruncate(fd := create_memfd("kvferry-marks"), _NUM_BYTES)
            seal_size(fd)
        elif not is_shrink_sealed(fd):
            raise ValueError("the marks can be truncated")
        self._entries = memoryview(mmap.mmap(fd, _NUM_BYTES)).cast("Q")
        self.fd = fd

    def revoke(self, key: int) -> None:
        if not self.is_revoked(key):
            self._entries[key % _NUM_ENTRIES] = key
            memory_fence()  # The sidecar must be able to see the revocation before this rank reuses the offer's memory.

    def is_revoked(self, key: int) -> bool:
        memory_fence()  # The transfer's reads of the KV must complete before the revocation mark is read.
        return self.fd < 0 or self._entries[key % _NUM_ENTRIES] >= key

    def close(self, *, revokes_all: bool = False) -> None:
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            if revokes_all:
                self._entries.cast("B")[:] = b"\xff" * _NUM_BYTES
                memory_fence()
            self._entries.release()  # Releasing the last view unmaps the file.
            os.close(fd)
