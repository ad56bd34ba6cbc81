"""Sets space aside on a drive, so that deletes and erases can still be recorded after other files have filled it."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

SPARE_FILE = "order.spare"

_MIN_BYTES = 1 << 20
_MAX_BYTES = 96 << 20  # The longest log, and the rewritten one that replaces it.
_SHARE_OF_TIER = 1 / 128
_FIRST_RELEASE_BYTES = 64 << 10


@dataclass(eq=False)
class SpareSpace:
    """A preallocated file in ``directory`` that shrinks when a write needs its space. Its methods block on the drive.

    Attributes:
        tier_bytes: The size of the directory's disk tier. It is 0 until the tier has taken its own space, which comes first.
    """

    directory: Path
    tier_bytes: int = 0

    def top_up(self) -> None:
        """Grow the file to its full size, but to no more than half of the space that other files leave."""
        if self.tier_bytes:
            wanted = max(_MIN_BYTES, min(int(self.tier_bytes * _SHARE_OF_TIER), _MAX_BYTES))
            self._grow(wanted, max_share=0.5)

    def run(self, write: Callable[[], T]) -> T:
        """Call ``write``, and repeat it with more and more of the spare space while the drive is full. Raises OSError."""
        num_released = 0
        try:
            while True:
                try:
                    return write()
                except OSError as error:
                    if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not (size := self._measure()):
                        raise
                step = min(size, max(num_released, _FIRST_RELEASE_BYTES))
                self._shrink(size - step)
                num_released += step
        finally:
            if num_released:  # Take back what is left, before another program does.
                self._grow(self._measure() + num_released, max_share=1.0)

    def _measure(self) -> int:
        try:
            return (self.directory / SPARE_FILE).stat().st_size
        except OSError:
            return 0

    def _shrink(self, size: int) -> None:
        fd = os.open(self.directory / SPARE_FILE, os.O_RDWR)
        try:
            os.ftruncate(fd, size)
            os.fsync(fd)  # A journaling file system reuses the space only after that.
        finally:
            os.close(fd)

    def _grow(self, wanted: int, max_share: float) -> None:
        if (size := self._measure()) >= wanted:
            return
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            fd = os.open(self.directory / SPARE_FILE, os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, fd)
            stats = os.fstatvfs(fd)
            available = size + stats.f_bavail * stats.f_frsize
            if (end := min(wanted, int(available * max_share))) > size:
                os.posix_fallocate(fd, size, end - size)
