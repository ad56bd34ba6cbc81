"""Limits the number of concurrent calls per RPC method."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator

from kvferry.errors import OverloadedError

# A pending call uses about 50 KiB across both ends.
_MAX_CALLS = 4096
_MAX_PER_CALLER = 2048


class Places:
    """The concurrency limit of one method. Limits are separate so that waiting calls cannot block those that would end them."""

    def __init__(self, method: str) -> None:
        self._method = method
        self._callers: Counter[str] = Counter()

    @contextlib.contextmanager
    def taken(self, caller: str) -> Iterator[None]:
        """Hold a slot for the connection ``caller``. Raises OverloadedError at the per-connection or total limit."""
        if self._callers[caller] >= _MAX_PER_CALLER:
            raise self._full(f"{_MAX_PER_CALLER} calls of one caller")
        if self._callers.total() >= _MAX_CALLS:
            raise self._full(f"{_MAX_CALLS} calls")
        self._callers[caller] += 1
        try:
            yield
        finally:
            self._callers[caller] -= 1
            if not self._callers[caller]:
                del self._callers[caller]

    def _full(self, bound: str) -> OverloadedError:
        why = f"the limit of {bound} in flight is reached"
        return OverloadedError(f"{self._method} is overloaded", why=why, hint="Retry later.")
