"""Balances a link's rails across ports and backs off from ports that fail. Pure (no I/O)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from kvferry.common.backoff import compute_delay
from kvferry.transfer.verbs.device import Gid, IPAddress, Port
from kvferry.transfer.verbs.selection import Tier

__all__ = ["PortChoice"]

_MIN_BACKOFF_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 300.0
_MAX_PROVEN_BACKOFF_SECONDS = 15.0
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
        self._tiers: Mapping[Port, Tier] = {}
        self._num_failures: Counter[Port] = Counter()
        self._num_link_failures = 0
        self._blocked: Collection[Port] = ()
        # The time of the next rail move is cached, because every poll of the link asks for it.
        self._next_move: float | None = None

    def set_tiers(self, tiers: Mapping[Port, Tier]) -> None:
        """Rank the ports that can reach the peer. Until this is called, all are equal."""
        self._tiers = tiers
        self._next_move = None

    def set_evidence(self, proven: Collection[Port], blocked: Collection[Port]) -> None:
        """Shorten the backoff of the ports that are known to reach the peer, and move no rail to those known not to."""
        self._blocked = blocked
        self._next_move = None
        for port, backoff in self._backoffs.items():
            if port in proven:
                self._backoffs[port] = replace(backoff, until=min(backoff.until, backoff.failed_at + _MAX_PROVEN_BACKOFF_SECONDS))

    def is_backing_off(self, port: Port, now: float) -> bool:
        return self._get_failure_time(port, now) > -math.inf

    @property
    def has_failed(self) -> bool:
        """Whether any rail or attempt of the link has failed."""
        return bool(self._backoffs)

    def move(self, old: Port, new: Port) -> None:
        """Count one rail under its port's new description instead of the old one, after the port's properties have changed."""
        self.remove(old)
        self._rails[new] += 1

    def choose(self, ways: Sequence[tuple[Port, Gid]], now: float) -> tuple[Port, Gid]:
        """Return the candidate of the best tier with the fewest rails that is not in backoff. Ties go to the earlier one.

        If all are in backoff, return the one that failed least recently.
        """
        return min(ways, key=lambda way: (self._get_failure_time(way[0], now), *self._rank(way[0])))

    def choose_safest(self, ways: Sequence[tuple[Port, Gid]], now: float, peer: IPAddress) -> tuple[Port, Gid]:
        """Choose a port like :meth:`choose`, but after a failure to connect, return the one that is most likely to work.

        There is no time to try all ports of a fabric that the peer is not on. So prefer a port that has a rail, then one in the
        subnet of the peer's TCP address, then the kind of port that has failed least.
        """
        failed = Counter((port.link_layer, port.gbps) for port in self._num_failures)

        def order(way: tuple[Port, Gid]) -> tuple[object, ...]:
            port, gid = way
            risk = not self._rails[port], peer not in gid.network, failed[port.link_layer, port.gbps]
            return self._get_failure_time(port, now), *risk, *self._rank(port)

        return min(ways, key=order) if failed else self.choose(ways, now)

    def count_failures(self, port: Port) -> tuple[int, int]:
        """Return the consecutive failures to connect on ``port``, and all failures since a rail last connected."""
        return self._num_failures[port], self._num_link_failures

    def made(self, port: Port) -> None:
        """Record that a rail connected on ``port``, which ends its backoff."""
        self._rails[port] += 1
        self._next_move = None
        self._num_link_failures = 0
        del self._num_failures[port]
        if port in self._backoffs:  # Keep the history so that a flapping port backs off longer each time.
            self._backoffs[port] = replace(self._backoffs[port], until=-math.inf)

    def broke(self, port: Port, now: float) -> None:
        """Record that an established rail on ``port`` failed."""
        self._rails[port] -= 1
        self._back_off(port, now)

    def shed(self) -> Port:
        """Take one RDMA connection (rail) off the least preferred port that has any, and return that port."""
        port = max(+self._rails, key=self._rank)
        self.remove(port)
        return port

    def remove(self, port: Port) -> None:
        """Record that a rail ended through no fault of ``port``."""
        self._rails[port] -= 1
        self._next_move = None

    def failed(self, port: Port, now: float) -> None:
        """Record a failed connection attempt on ``port``. A failure during backoff does not extend it."""
        self._num_failures[port] += 1
        self._back_off(port, now)

    def _back_off(self, port: Port, now: float) -> None:
        self._next_move = None
        self._num_link_failures += 1
        previous = self._backoffs.get(port)
        if previous and now < previous.until:
            self._backoffs[port] = replace(previous, failed_at=now)
            return
        num_periods = previous.num_periods + 1 if previous and now - previous.failed_at < _BACKOFF_RESET_SECONDS else 1
        seconds = compute_delay(num_periods, _MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        self._backoffs[port] = _Backoff(now, now + seconds, num_periods)

    def is_back(self, now: float) -> bool:
        """Return whether a rail should move, because a port that is not in backoff is better or would even out the rails."""
        if self._next_move is None:
            self._next_move = self._find_next_move()
        return now >= self._next_move

    def _find_next_move(self) -> float:
        if not +self._rails:
            return math.inf
        tier, num_rails = max(map(self._rank, +self._rails))
        better = [port for port in self._tiers or self._backoffs if self._rank(port) < (tier, num_rails - 1)]
        better = [port for port in better if port not in self._blocked]
        return min((self._backoffs[port].until if port in self._backoffs else -math.inf for port in better), default=math.inf)

    def _rank(self, port: Port) -> tuple[Tier, int]:
        return self._tiers.get(port, Tier()), self._rails[port]

    def _get_failure_time(self, port: Port, now: float) -> float:
        backoff = self._backoffs.get(port)
        return backoff.failed_at if backoff and now < backoff.until else -math.inf
