"""Decides when to check that the objects of a prefix in use still exist, since a lifecycle rule expires them by age.

Pure (no I/O).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from kvferry.keys import BlockKey

# The rate limit on checks that uploaded objects still exist, because the provider bills each check. The burst is large enough to
# check all objects of a 130,000-token prompt, with 16 tokens per block, at once.
_CHECKS_PER_SECOND = 10.0
_MAX_BURST = 1024.0
_MAX_WAITING = 1 << 16


class Rechecks:
    """A rate-limited FIFO queue of the objects whose existence is to be checked. Each is named by its last block key."""

    def __init__(self, now: float) -> None:
        self._waiting: OrderedDict[BlockKey, None] = OrderedDict()
        self._allowance = _MAX_BURST
        self._updated_at = now

    def add(self, ends: Iterable[BlockKey]) -> None:
        if len(self._waiting) < _MAX_WAITING:
            self._waiting.update(dict.fromkeys(ends))

    def record_upload(self) -> None:
        """Record an upload, which allows one extra check that an object has not expired from the object store.

        These checks are rate-limited, and an object that is found missing is uploaded again. The extra check keeps the limit from
        slowing the repair of a long prefix whose objects have all expired.
        """
        self._allowance += 1

    def take(self, max_runs: int, now: float) -> list[BlockKey]:
        """Remove and return the objects whose existence the rate limit allows checking now."""
        self._allowance = min(_MAX_BURST, self._allowance + (now - self._updated_at) * _CHECKS_PER_SECOND)
        self._updated_at = now
        num_runs = max(0, min(max_runs, len(self._waiting), int(self._allowance)))
        self._allowance -= num_runs
        return [self._waiting.popitem(last=False)[0] for _ in range(num_runs)]
