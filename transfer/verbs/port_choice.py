"""Balances the queue pairs to one peer across the local RDMA ports, and backs off from ports that fail. Pure (no I/O)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from kvferry.common.backoff import compute_delay
from kvferry.transfer.verbs.device import Gid, IPAddress, Port
from kvferry.transfer.verbs.selection import Tier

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
    """Chooses the local RDMA port for each queue pair (rail) to one peer. The caller reports each that connects or fails.

    A failed port enters exponential backoff, during which it is chosen only as a last resort.
    """

    def __init__(self) -> None:
        self._rails: Counter[Port] = Counter()
        self._backoffs: dict[Port, _Backoff] = {}
        self._tiers: Mapping[Port, Tier] = {}
        self._num_failures: Counter[Port] = Counter()
        self._num_link_failures = 0
        self._blocked: Collection[Port] = ()
        # Caches when a queue pair should next move to a better port, because every poll of the link needs that time.
        self._next_move: float | None = None

    def set_tiers(self, tiers: Mapping[Port, Tier]) -> None:
        """Set the preference rank of each local port that can reach the peer. Until this is called, all ports rank equally."""
        self._tiers = tiers
        self._next_move = None

    def set_evidence(self, proven: Collection[Port], blocked: Collection[Port]) -> None:
        """Update the choice of local RDMA ports with the results of test writes to the peer.

        The ``proven`` ports have reached the peer. If one is in backoff after a failed connection, it may be retried sooner. The
        ``blocked`` ports have failed the test, so the link does not move working queue pairs to them when it rebalances its
        ports.
        """
        self._blocked = blocked
        self._next_move = None
        for port, backoff in self._backoffs.items():
            if port in proven:
                self._backoffs[port] = replace(backoff, until=min(backoff.until, backoff.failed_at + _MAX_PROVEN_BACKOFF_SECONDS))

    def is_backing_off(self, port: Port, now: float) -> bool:
        return self._get_failure_time(port, now) > -math.inf

    @property
    def has_failed(self) -> bool:
        """Whether a broken queue pair or a failed attempt to connect to this peer has ever put a local port in backoff."""
        return bool(self._backoffs)

    def move(self, old: Port, new: Port) -> None:
        """Count one queue pair under ``new`` instead of ``old``, after a rescan has changed the attributes of its RDMA port."""
        self.remove(old)
        self._rails[new] += 1

    def choose(self, ways: Sequence[tuple[Port, Gid]], now: float) -> tuple[Port, Gid]:
        """Return the local port and GID for a new queue pair: the best-ranked candidate that is not in backoff.

        Ties go to the port with the fewest queue pairs, and then to the earlier candidate.

        If all are in backoff, return the one that failed least recently.
        """
        return min(ways, key=lambda way: (self._get_failure_time(way[0], now), *self._rank(way[0])))

    def choose_safest(self, ways: Sequence[tuple[Port, Gid]], now: float, peer: IPAddress) -> tuple[Port, Gid]:
        """Return the best-ranked local port and GID or, once a connection has failed, those that are most likely to work.

        The connect timeout is too short to try all ports of a fabric that the peer is not on. So after a failure, prefer a port
        that already has a queue pair to the peer, then one in the subnet of the peer's TCP address, then one whose link layer and
        speed have failed least.
        """
        failed = Counter((port.link_layer, port.gbps) for port in self._num_failures)

        def order(way: tuple[Port, Gid]) -> tuple[object, ...]:
            port, gid = way
            risk = not self._rails[port], peer not in gid.network, failed[port.link_layer, port.gbps]
            return self._get_failure_time(port, now), *risk, *self._rank(port)

        return min(ways, key=order) if failed else self.choose(ways, now)

    def count_failures(self, port: Port) -> tuple[int, int]:
        """Return two failure counts for this peer: the consecutive failed connects on ``port``, and the failures on all ports.

        The second count restarts whenever any queue pair to the peer connects.
        """
        return self._num_failures[port], self._num_link_failures

    def made(self, port: Port) -> None:
        """Record that a queue pair has connected on the local ``port``, which ends that port's backoff."""
        self._rails[port] += 1
        self._next_move = None
        self._num_link_failures = 0
        del self._num_failures[port]
        # End the port's backoff but keep its count of backoff periods, so that a flapping port waits longer after each failure.
        if port in self._backoffs:
            self._backoffs[port] = replace(self._backoffs[port], until=-math.inf)

    def broke(self, port: Port, now: float) -> None:
        """Record that a connected queue pair on the local ``port`` has failed, and put that port in backoff."""
        self._rails[port] -= 1
        self._back_off(port, now)

    def shed(self, among: Collection[Port] = ()) -> Port:
        """Choose the port on which the caller should close a surplus queue pair: the least preferred one in use.

        ``among``, if given, limits the choice. That port's queue pair count is decremented here.
        """
        port = max(among or +self._rails, key=self._rank)
        self.remove(port)
        return port

    def remove(self, port: Port) -> None:
        """Decrement the queue pair count of ``port`` without putting it in backoff, because the port was not at fault."""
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
        """Return whether it is time to move a queue pair to a preferred or less loaded RDMA port.

        A port that has failed qualifies only once its backoff period has ended.
        """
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
