"""Keeps new readers away from blocks that are being deleted, so that overlapping reads cannot delay a deletion for ever.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.keys import BlockKey

__all__ = ["Deletions"]

# A pending deletion keeps new readers from its blocks for this long. While earlier readers remain, the deleting caller retries
# within this time, which renews it.
_SECONDS = 1.0


class Deletions:
    """The keys whose deletion has begun recently and has not ended."""

    def __init__(self) -> None:
        self._until: dict[BlockKey, float] = {}

    def begin(self, keys: Iterable[BlockKey], now: float) -> None:
        self._until = {key: until for key, until in self._until.items() if until > now} | dict.fromkeys(keys, now + _SECONDS)

    def end(self, keys: Iterable[BlockKey]) -> None:
        for key in keys:
            self._until.pop(key, None)

    def is_pending(self, key: BlockKey, now: float) -> bool:
        return self._until.get(key, now) > now
