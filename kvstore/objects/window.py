"""Adapts the number of concurrent uploads to the object store's latency. Pure (no I/O)."""

from __future__ import annotations

MIN_UPLOADS = 4
_MAX_UPLOADS = 64
_MAX_BYTES = 256 << 20
# Concurrency is reduced when an upload takes longer than this. That indicates a saturated link, on which more uploads would only
# make lookups and writes time out.
_TARGET_SECONDS = 0.5


class UploadWindow:
    """An adaptive limit, ``size``, on the number of concurrent uploads of objects of ``object_bytes`` bytes."""

    def __init__(self, object_bytes: int) -> None:
        self.size = MIN_UPLOADS
        self._max_size = min(_MAX_UPLOADS, _MAX_BYTES // object_bytes)

    def record_success(self, seconds: float) -> None:
        """Allow one more concurrent upload if this one took less than _TARGET_SECONDS, and otherwise one fewer, within bounds."""
        self.size = max(MIN_UPLOADS, min(self._max_size, self.size + (1 if seconds < _TARGET_SECONDS else -1)))

    def record_failure(self) -> None:
        self.size = MIN_UPLOADS
