"""Counts reads from peers by outcome. Pure."""

from __future__ import annotations

from collections import Counter

from kvferry.errors import Reason
from kvferry.node import ReadCount
from kvferry.types import Path

__all__ = ["ReadCounters"]

_COMPLETE = "complete"


class ReadCounters:
    """Read and block counters by outcome and path. Both are enums, so the table is bounded."""

    def __init__(self) -> None:
        self._reads: Counter[tuple[str, Path | None]] = Counter()
        self._blocks: Counter[tuple[str, Path | None]] = Counter()

    def complete(self, path: Path, blocks: int) -> None:
        """Count a successful read."""
        self._reads[_COMPLETE, path] += 1
        self._blocks[_COMPLETE, path] += blocks

    def failed(self, reason: Reason) -> None:
        """Count a failed read."""
        self._reads[reason.value, None] += 1

    def counts(self) -> tuple[ReadCount, ...]:
        """Return the non-zero counters in a stable order."""
        return tuple(ReadCount(*kind, self._reads[kind], self._blocks[kind]) for kind in sorted(self._reads, key=str))
