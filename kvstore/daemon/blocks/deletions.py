"""Keeps new readers away from blocks that are being deleted, so that overlapping reads cannot delay a deletion for ever.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.keys import BlockKey

__all__ = ["Deletions"]

# A block cannot be deleted while it is being read. So that the delete is not starved, each attempt locks out new readers for this
# long. The caller retries within this time until the existing readers have finished.
_SECONDS = 1.0


class Deletions:
    """Tracks the keys of blocks that are being deleted, so that new readers are kept away and cannot delay the deletion.

    An entry expires unless the deleting caller renews it.
    """

    def __init__(self) -> None:
        self._until: dict[BlockKey, float] = {}

    @property
    def is_empty(self) -> bool:
        return not self._until

    def begin(self, keys: Iterable[BlockKey], now: float) -> None:
        self._until = {key: until for key, until in self._until.items() if until > now} | dict.fromkeys(keys, now + _SECONDS)

    def end(self, keys: Iterable[BlockKey]) -> None:
        for key in keys:
            self._until.pop(key, None)

    def is_pending(self, key: BlockKey, now: float) -> bool:
        return self._until.get(key, now) > now
