"""A shared file in which a prefill rank marks the prompts whose KV its sidecar must no longer send.

A frozen sidecar can wake up and send memory that the rank has reused. The sidecar therefore checks the prompt's mark after it has
sent the last byte. If the prompt is marked, it fails the transfer instead of confirming it, so the receiver discards the data.

The file is an array of integers. To revoke a prompt, the rank raises the entry at ``key % length`` to the prompt's integer key. A
prompt counts as revoked if its entry is at least its key. Entries never decrease, so two prompts that share one can cause a
needless revocation, but never a missed one.
"""

from __future__ import annotations

import mmap
import os

from kvferry.common.memfd import create_memfd, is_shrink_sealed, memory_fence, seal_size

_NUM_ENTRIES = 4096
_NUM_BYTES = 8 * _NUM_ENTRIES


class Marks:
    """Memory-maps and owns the shared file in which a rank marks KV that its sidecar must no longer send.

    A new file is created if ``fd`` is None. The class is not thread-safe. Raises OSError if the file cannot be mapped, and
    ValueError if it is too short or could be truncated.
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
            memory_fence()  # The sidecar must see that the prompt's KV is revoked before this rank overwrites that KV.

    def is_revoked(self, key: int) -> bool:
        # After sending KV, the sidecar calls this to check that the prefill rank has not reclaimed that memory. The fence keeps
        # the CPU from moving the check before the reads of the KV, which could let an overwrite go unnoticed.
        memory_fence()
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
