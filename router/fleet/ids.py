"""Unpredictable IDs for requests, their trails and their hand-offs."""

from __future__ import annotations

import secrets

_BATCH_BYTES = 1024


class IdSource:
    """Works like ``secrets.token_hex``, with one system call for many IDs. Only for the event loop's thread."""

    def __init__(self) -> None:
        self._digits = ""
        self._end = 0

    def draw(self, num_bytes: int) -> str:
        if self._end < 2 * num_bytes:
            self._digits = secrets.token_hex(_BATCH_BYTES)
            self._end = 2 * _BATCH_BYTES
        self._end -= 2 * num_bytes
        return self._digits[self._end : self._end + 2 * num_bytes]
