"""Keeps new readers away from blocks that are being deleted, so that overlapping reads cannot delay a deletion for ever.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvferry.keys import BlockKey
from kvferry.kvstore.order.stamps import MAX_STAMP

# A block cannot be deleted while it is being read. So that the delete is not starved, each attempt locks out new readers for this
# long. The caller retries within this time until the existing readers have finished.
_SECONDS = 1.0


class Deletions:
    """Tracks the keys of blocks that are being deleted, so that new readers are kept away and cannot delay the deletion.

    An entry expires unless the deleting caller renews it. It does not apply to a value that was put after its ``stamp``.
    """

    def __init__(self) -> None:
        self._entries: dict[BlockKey, tuple[float, int]] = {}  # The expiry and the stamp.
        self._last_expiry = 0.0

    @property
    def is_empty(self) -> bool:
        return not self._entries

    def begin(self, keys: Iterable[BlockKey], now: float, stamp: int = MAX_STAMP) -> None:
        self._last_expiry = now + _SECONDS
        self._entries = {key: (expiry, begun) for key, (expiry, begun) in self._entries.items() if expiry > now}
        self._entries.update(dict.fromkeys(keys, (self._last_expiry, stamp)))

    def end(self, keys: Iterable[BlockKey]) -> None:
        for key in keys:
            self._entries.pop(key, None)

    def is_pending(self, key: BlockKey, now: float, find_put_stamp: Callable[[BlockKey], int] = lambda _: 0) -> bool:
        if now >= self._last_expiry:
            self._entries.clear()  # Lookups take a faster path while there is no entry.
        expiry, stamp = self._entries.get(key, (now, 0))
        return expiry > now and find_put_stamp(key) < stamp
