"""Balances a link's rails across ports and backs off from ports that fail. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvferry.transfer.verbs.device import Gid, Port

__all__ = ["PortChoice"]

_MIN_BACKOFF_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 300.0
_BACKOFF_RESET_SECONDS = 2 * _MAX_BACKOFF_SECONDS


@dataclass(frozen=True, slots=True)
class _Backoff:
    """A port's latest failure time, the end of its backoff, and the number of consecutive backoff periods."""

    failed_at: float
    until: float
    num_periods: int


class PortChoice:
    """Port selection for one link, which reports each rail that connects or fails.

    A failed port enters exponential backoff, during which it is chosen only as a last resort.
    """

    def __init__(self) -> None:
        self._rails: Counter[Port] = Counter()
        self._backoffs: dict[Port, _Backoff] = {}

    def choose(self, ways: Sequence[tuple[Port, Gid]], now: float) -> tuple[Port, Gid]:
        """Return the candidate with the fewest rails that is not in backoff. Ties go to the earlier candidate.

        If all are in backoff, return the one that failed least recently.
        """

        def order(way: tuple[Port, Gid]) -> tuple[float, int]:
            backoff = self._backoffs.get(way[0])
            return (backoff.failed_at if backoff and now < backoff.until else -math.inf), self._rails[way[0]]

        return min(ways, key=order)

    def made(self, port: Port) -> None:
        """Record that a rail connected on ``port``, which ends its backoff."""
        self._rails[port] += 1
        if port in self._backoffs:  # Keep the history so that a flapping port backs off longer each time.
            self._backoffs[port] = replace(self._backoffs[port], until=-math.inf)

    def broke(self, port: Port, now: float) -> None:
        """Record that an established rail on ``port`` failed."""
        self._rails[port] -= 1
        self.failed(port, now)

    def failed(self, port: Port, now: float) -> None:
        """Record a failed connection attempt on ``port``. A failure during backoff does not extend it."""
        previous = self._backoffs.get(port)
        if previous and now < previous.until:
            self._backoffs[port] = replace(previous, failed_at=now)
            return
        num_periods = previous.num_periods + 1 if previous and now - previous.failed_at < _BACKOFF_RESET_SECONDS else 1
        seconds = min(_MIN_BACKOFF_SECONDS * 2.0 ** min(num_periods - 1, 16), _MAX_BACKOFF_SECONDS)
        self._backoffs[port] = _Backoff(now, now + seconds, num_periods)

    def is_back(self, now: float) -> bool:
        """Return whether an unused port has finished its backoff while another port carries several rails."""
        recovered = any(now >= backoff.until and not self._rails[port] for port, backoff in self._backoffs.items())
        return recovered and max(self._rails.values(), default=0) > 1
