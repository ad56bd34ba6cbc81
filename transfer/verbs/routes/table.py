"""Remembers which routes to a peer sidecar work, and decides which to test next. Pure (no I/O).

A route joins a local (port, GID) pair, its source, to one of the peer's, its destination. At first, a route is tested only if a
link asks for that. Once a connection has failed or the peer's ports have changed, every port that lacks a working route, on
either host, has all its routes tested every few seconds, because a switch that recovers sends no event to either.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from kvferry.common.backoff import compute_delay
from kvferry.transfer.verbs.address import MAX_TRIALS, PortAddress, PortGid

Route = tuple[PortGid, PortGid]

_MIN_RETEST_SECONDS = 0.5
_MAX_RETEST_SECONDS = 6.0
_RECHECK_SECONDS = 10.0
_FORGET_SECONDS = 600.0
_LIKELY_SHARE = 1 / 4
"""The fraction of each round of RDMA connection tests that is reserved for the routes most likely to work.

The rest goes to the routes that were tested longest ago.
"""


class Outcome(NamedTuple):
    """The test history of one RDMA route: when it was last tested, its consecutive failures, and the cause of the last one."""

    tested_at: float = -math.inf
    num_failures: int = 0
    has_worked: bool = False
    why: str = ""

    @property
    def is_working(self) -> bool:
        return self.has_worked and not self.num_failures

    def add_failure(self, why: str, now: float) -> Outcome:
        return Outcome(now, self.num_failures + 1, self.has_worked, why)


_UNTESTED = Outcome()


class RouteTable:
    """Records which RDMA routes to one peer sidecar work. A route is a local port and GID paired with one of the peer's.

    All local pools share the table, and the caller serializes access.

    Attributes:
        version: Increases with every change, so that readers know when their cached results are stale.
        is_searching: Whether each port that lacks a working route has all its routes tested. This starts once a connection fails
            or the peer's ports change.
        requested: The routes to test even if ``is_searching`` is False, because a link to the peer has requested that.
    """

    def __init__(self) -> None:
        self.version = 0
        self.is_searching = False
        self.requested: set[Route] = set()
        self._routes: dict[PortGid, dict[PortGid, Outcome]] = {}
        # The outcome of the attempts to open a data connection to the peer from each local (port, GID) pair. Background
        # connectivity tests are not counted here.
        self._attempts: dict[PortGid, Outcome] = {}
        self._stale_before = -math.inf

    def record_rail(self, source: PortGid, destination: PortGid, now: float) -> None:
        """Mark the RDMA route from the local ``source`` to the peer's ``destination`` as working.

        Call this when a queue pair has connected on that route.
        """
        self._attempts[source] = Outcome(now, has_worked=True)
        self._record_success(source, destination, now)

    def record_rail_failure(self, source: PortGid, destination: PortGid | None, why: str, now: float) -> None:
        """Record that an RDMA connection broke or failed to open.

        If the peer's port (``destination``) is unknown, all working routes from the local port and GID ``source`` are marked as
        failed.
        """
        self._attempts[source] = self.get_attempts(source).add_failure(why, now)
        for each in [destination] if destination else self.list_reached(source):
            self._record_failure(source, each, why, now)
        self.start_search(now)

    def record_trial(self, route: Route, why: str, now: float) -> None:
        """Record the result of testing one route. ``why`` is empty if the route works."""
        if why and route in self.requested and self.get_outcome(*route).is_working:
            self.start_search(now)
        self.requested.discard(route)
        if why:
            self._record_failure(*route, why, now)
        else:
            self._record_success(*route, now)

    def request_test(self, route: Route, now: float) -> None:
        """Schedule a test RDMA write between the local and remote port that ``route`` names.

        Do nothing if the route's latest result is a success within the last _RECHECK_SECONDS.
        """
        outcome = self.get_outcome(*route)
        if route not in self.requested and (outcome.num_failures or now >= outcome.tested_at + _RECHECK_SECONDS):
            self.version += 1
            self.requested.add(route)

    def start_search(self, now: float) -> None:
        """Start testing all RDMA routes to this peer, not only those that links ask about. Working ones are tested again too."""
        self.version += 1
        self.is_searching = True
        self._stale_before = now

    def forget_failures(self, port: str) -> None:
        """Forget which RDMA routes from the local ``port`` have failed, because a change in its state may have fixed them."""
        self.version += 1
        for source in {*self._routes, *self._attempts}:
            if source.port == port:
                self._attempts.pop(source, None)
                self._routes[source] = {to: each for to, each in self._routes.get(source, {}).items() if each.is_working}

    def get_attempts(self, source: PortGid) -> Outcome:
        return self._attempts.get(source, _UNTESTED)

    def get_outcome(self, source: PortGid, destination: PortGid) -> Outcome:
        return self._routes.get(source, {}).get(destination, _UNTESTED)

    def list_reached(self, source: PortGid, among: Collection[PortGid] | None = None) -> list[PortGid]:
        """Return the peer's RDMA ports and GIDs that the local port and GID ``source`` is known to reach."""
        routes = self._routes.get(source, {})
        return [to for to, outcome in routes.items() if outcome.is_working and (among is None or to in among)]

    def get_failure_time(self, source: PortGid, now: float) -> float:
        """Return when a connection or test from the local port and GID ``source`` last failed, or -inf if none has lately."""
        outcomes = [self.get_attempts(source), *self._routes.get(source, {}).values()]
        failed_at = max((each.tested_at for each in outcomes if each.num_failures), default=-math.inf)
        return failed_at if now - failed_at < _FORGET_SECONDS else -math.inf

    def plan_survey(self, routes: Sequence[Route], now: float, max_trials: int = MAX_TRIALS) -> list[Route]:
        """Return up to ``max_trials`` routes (pairs of a local and a remote RDMA address) that are due for a connection test.

        ``routes`` lists all candidates, with the likeliest to work first.
        """
        self.requested.intersection_update(routes)
        if not self.is_searching:
            return [route for route in routes if route in self.requested][:max_trials]
        self._prune(routes, now)
        working = [route for route in routes if self.get_outcome(*route).is_working]
        sources = {source for source, _ in working}
        local_ports = {source.port for source in sources}
        remote_ports = {destination.port for _, destination in working}
        due = []
        for source, destination in routes:
            outcome = self.get_outcome(source, destination)
            age = now - outcome.tested_at
            if outcome.is_working:
                is_due = outcome.tested_at < self._stale_before
            elif source.port not in local_ports or destination.port not in remote_ports:
                is_due = age >= compute_delay(outcome.num_failures, _MIN_RETEST_SECONDS, _MAX_RETEST_SECONDS)
            elif outcome.has_worked:
                # This may be the route between two GPUs' own ports, after a short stall.
                is_due = age >= compute_delay(outcome.num_failures, _MIN_RETEST_SECONDS, _FORGET_SECONDS)
            else:
                # Test this route rarely. Its local and remote ports both already work over other routes, so a success would not
                # bring another port into use.
                is_due = source in sources and age >= _FORGET_SECONDS
            if is_due or (source, destination) in self.requested:
                due.append((source, destination))
        likeliest = set(routes[: int(max_trials * _LIKELY_SHARE)])

        def order(route: Route) -> tuple[bool, float]:
            return route not in likeliest, self.get_outcome(*route).tested_at

        return sorted(due, key=order)[:max_trials]

    def _record_failure(self, source: PortGid, destination: PortGid, why: str, now: float) -> None:
        self.version += 1
        self._routes.setdefault(source, {})[destination] = self.get_outcome(source, destination).add_failure(why, now)

    def _record_success(self, source: PortGid, destination: PortGid, now: float) -> None:
        self.version += 1
        if self.get_outcome(source, destination).num_failures:
            self._expire_failures(source.port, destination.port, now)
        self._routes.setdefault(source, {})[destination] = Outcome(now, has_worked=True)

    def _expire_failures(self, local_port: str, remote_port: str, now: float) -> None:
        """Make the failed RDMA routes from ``local_port`` or to ``remote_port`` due for a new test, once either has recovered."""
        for source, routes in self._routes.items():
            for destination, outcome in routes.items():
                is_related = source.port == local_port or destination.port == remote_port
                if is_related and outcome.num_failures and outcome.tested_at < now:
                    routes[destination] = outcome._replace(tested_at=now - _FORGET_SECONDS)

    def _prune(self, routes: Sequence[Route], now: float) -> None:
        """Forget the test results of RDMA routes that are no longer in ``routes``, once they are older than _FORGET_SECONDS."""
        current = set(routes)
        for source, outcomes in list(self._routes.items()):
            for destination, outcome in list(outcomes.items()):
                if (source, destination) not in current and now - outcome.tested_at > _FORGET_SECONDS:
                    del outcomes[destination]
            if not outcomes:
                del self._routes[source]


def list_routes(local: Sequence[PortAddress], remote: Sequence[PortAddress]) -> list[Route]:
    """Return the routes that could work, likeliest first: those between similar addresses, then between equally named ports."""
    destinations = [(each.key, _classify(each), int(each.ip)) for each in remote]
    ranked = []
    for source in local:
        kind = _classify(source)
        ip = source.ip
        has_subnet = not (source.is_infiniband or ip.is_link_local)
        for destination, other_kind, other_ip in destinations:
            if kind != other_kind:
                continue
            num_different_bytes = max(1, -(-(int(ip) ^ other_ip).bit_length() // 8))
            distance = num_different_bytes if has_subnet else 2
            ranked.append((distance, source.port != destination.port, (source.key, destination)))
    return [route for *_, route in sorted(ranked)]


def _classify(address: PortAddress) -> tuple[int, ...]:
    """Return an RDMA address's compatibility class: only addresses of the same class can exchange packets."""
    if address.is_infiniband:
        return ()
    ip = address.ip
    return ip.version, ip.is_link_local, ip.is_loopback
