"""Tells a link which RDMA routes to its peer work, and tests routes in the background. A round of tests is a *survey*."""

from __future__ import annotations

import contextlib
import logging
import math
import secrets
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.handoff import DataEndpoint
from kvferry.transfer.protocol.wire import Hello, Identity
from kvferry.transfer.send.connect import dial, greet
from kvferry.transfer.setup_threads import SURVEYS
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import MAX_TRIALS, PortAddress, PortGid, QueueAddress
from kvferry.transfer.verbs.device import Gid, IPAddress, Port
from kvferry.transfer.verbs.gid import rank_gids
from kvferry.transfer.verbs.routes.survey import Survey
from kvferry.transfer.verbs.routes.table import Route, list_routes
from kvferry.types import NodeAddress, Path

log = logging.getLogger(__name__)

_DIAL_SECONDS = 2.0
_RESPONSE_SECONDS = 6.0
_STEP_SECONDS = 1.0
_MIN_TRIALS = 16
_RELIST_SECONDS = 10.0
_URGENT_RELIST_SECONDS = 4.0
"""How often to fetch a peer's RDMA addresses again while none of them is reachable from any local port."""
_PERSIST_SECONDS = 60.0
"""While no RDMA route to a peer works, background tests continue for this long after a link last asked for a route."""
_MIN_CONCLUSIVE_FAILURES = 3
_MAX_COUNT = 0xFFFF


class Source(NamedTuple):
    """A local port with its best GID for a peer.

    ``is_proven`` is whether they are known to reach the peer. ``failed_at`` is the time of their latest failure, or minus
    infinity if they are known to work or have not failed lately.
    """

    port: Port
    gid: Gid
    is_proven: bool
    failed_at: float


class _Summary(NamedTuple):
    """A cached summary of which RDMA routes work, valid for the addresses and test results in ``state``.

    It is cached because each link that has fallen back to TCP reads it every second.
    """

    state: object
    has_working: bool
    failed: list[Route]


class RouteSearch:
    """Tests and tracks which RDMA routes from a local pool to a peer's pool work. Thread-safe.

    Args:
        is_probe: Whether this object serves a monitoring transfer, which must keep testing a failed route instead of avoiding it.

    Attributes:
        peer_ip: The IP address of the peer's TCP listener, once it has been reached.
    """

    def __init__(
        self, identity: Identity, adapters: Adapters, endpoint: DataEndpoint, target: NodeAddress, clock: Clock, *, is_probe: bool
    ) -> None:
        self.peer_ip: IPAddress | None = None
        self._identity = identity
        self._adapters = adapters
        self._endpoint = endpoint
        self._target = target
        self._clock = clock
        self._is_probe = is_probe
        self._peer = adapters.peers.get(endpoint)
        self._lock = self._peer.lock
        self._table = self._peer.table
        self._addresses: tuple[PortAddress, ...] | None = None
        # The version (KnownPeer.num_changes) of the peer's RDMA address list that this pool last fetched. The list is fetched
        # again if the versions differ, so -1 forces a fetch.
        self._num_changes = -1
        self._peer_problem = ""
        self._routes: list[Route] = []
        self._routes_key: object = None
        self._summary = _Summary(None, False, [])
        self._job: Future[None] | None = None
        self._next_step_at = -math.inf
        self._wanted_until = -math.inf

    @property
    def version(self) -> int:
        return self._table.version

    @property
    def has_surveys(self) -> bool:
        """Whether routes can be tested, which is so once the peer has listed its addresses."""
        return self._get_addresses() is not None

    def list_sources(self, ports: Sequence[Port]) -> list[Source]:
        """Return each local RDMA port with the source GID that is likeliest to reach the peer.

        A GID that is known to reach it is preferred. Otherwise the outcomes of earlier connection attempts decide.
        """
        sources = []
        now = self._clock.now()
        with self._lock:
            destinations = self.list_destinations()
            for port in ports:
                choices = []
                for gid in rank_gids(port, self.peer_ip):
                    key = PortGid(str(port), gid.raw)
                    is_proven = bool(self._table.list_reached(key, destinations))
                    choices.append(
                        Source(port, gid, is_proven, -math.inf if is_proven else self._table.get_failure_time(key, now))
                    )
                if choices:
                    sources.append(min(choices, key=self._rank_source))
        return sources

    def list_destinations(self) -> list[PortGid] | None:
        """Return the peer's RDMA ports and GIDs, or None if it has not listed them."""
        with self._lock:
            addresses = self._get_addresses()
        return None if addresses is None else [each.key for each in addresses]

    def list_reached_ports(self, source: PortGid) -> dict[str, int]:
        """Return the MTU, by port name, of each of the peer's RDMA ports that the local port and GID ``source`` can reach.

        Only routes that are known to work are considered.
        """
        with self._lock:
            reached = self._table.list_reached(source)
            return {each.port: each.mtu for each in self._get_addresses() or () if each.key in reached}

    def guide(self, queue: QueueAddress) -> QueueAddress:
        """Return the local queue pair's address for the handshake, with hints that help the peer choose a reachable port.

        The hints are the peer's ports and GIDs to avoid, and the number of connection attempts that have failed.
        """
        source = queue.key
        with self._lock:
            destinations = self.list_destinations() or []
            outcomes = {each: self._table.get_outcome(source, each) for each in destinations}
            allowed = {each for each, outcome in outcomes.items() if outcome.is_working}
            if self._is_probe:
                allowed_ports = {each.port for each in allowed}
                allowed |= {each for each, outcome in outcomes.items() if outcome.has_worked and each.port not in allowed_ports}
            if allowed and self._table.is_searching:
                excluded = tuple(each for each in destinations if each not in allowed)
                return replace(queue, excluded=excluded, num_failures=0, num_link_failures=0)
            if self._is_probe:
                return queue
            # The handshake tells the peer how many of our connection attempts have failed, and the peer uses that number to pick
            # its next RDMA port. Include the failures of earlier links to this peer, so that it does not start over with the same
            # port.
            num_failures = self._table.get_attempts(source).num_failures & _MAX_COUNT
        failed = [each for each, outcome in outcomes.items() if outcome.num_failures]
        # The handshake asks the peer to avoid its RDMA addresses to which connections have failed. If every port of the peer has
        # such an address, exclude only those that have never worked, so that the peer still has some to choose from.
        if {each.port for each in failed} == {each.port for each in outcomes}:
            failed = [each for each in failed if not outcomes[each].has_worked]
        return replace(
            queue,
            excluded=tuple(failed),
            num_failures=max(queue.num_failures, num_failures),
            num_link_failures=max(queue.num_link_failures, num_failures),
        )

    def record_addresses(self, addresses: tuple[PortAddress, ...]) -> None:
        """Record the RDMA addresses that the peer listed in its handshake reply."""
        peer = self._peer
        with self._lock:
            peer.listed_at = self._clock.now()
            if self._addresses not in (None, addresses):
                self._table.start_search(peer.listed_at)
            if peer.addresses != addresses and self._addresses != addresses:
                peer.num_changes += 1
            peer.addresses = addresses
            self._addresses = addresses
            self._num_changes = peer.num_changes

    def record_rail(self, source: PortGid, destination: PortGid) -> None:
        with self._lock:
            self._table.record_rail(source, destination, self._clock.now())

    def record_failure(self, source: PortGid, destination: PortGid | None, why: str) -> None:
        """Record that a queue pair to the peer broke or could not connect, and start looking for other RDMA routes."""
        with self._lock:
            self._table.record_rail_failure(source, destination if self.has_surveys else None, why, self._clock.now())
        self._adapters.request_scan()
        self.relist()

    def request_test(self, source: PortGid, destination: PortGid) -> None:
        """Schedule a test write from the local RDMA address ``source`` to the peer's ``destination``.

        Do nothing if that route has worked recently, or if the peer has not listed its addresses yet.
        """
        with self._lock:
            if self.has_surveys:
                self._table.request_test((source, destination), self._clock.now())

    def relist(self) -> None:
        """Schedule a new request for the peer's list of RDMA ports and GIDs, because they may have changed."""
        self._num_changes = -1
        self.advance()

    def has_route(self) -> bool:
        """Return whether to try an RDMA connection to the peer now, because some network path to it probably works."""
        with self._lock:
            return not self._table.is_searching or self._has_working_route()

    def is_dead(self, source: PortGid, destination: PortGid | None) -> bool:
        """Return whether an RDMA route has failed twice in a row, or has failed once and the peer no longer lists its port."""
        if destination is None:
            return False
        with self._lock:
            num_failures = self._table.get_outcome(source, destination).num_failures
            if num_failures != 1:
                return num_failures > 1
            addresses = self._get_addresses()
            return addresses is not None and all(each.port != destination.port for each in addresses)

    def is_hopeless(self) -> bool:
        """Return whether the peer seems unreachable over RDMA, according to the background connection tests so far."""
        with self._lock:
            # All KV pools of this process share the results of their RDMA reachability tests. If this pool has not fetched the
            # peer's RDMA addresses yet, rely on the other pools' results, provided that they are recent.
            if self._addresses is None:
                is_current = self._get_addresses() is not None and self._clock.now() < self._peer.listed_at + _RELIST_SECONDS
                is_current &= self._table.is_searching and not self._is_probe
            else:
                is_current = self._job is not None
            if not is_current or self._has_working_route():
                return False
            likeliest = self._list_routes()[:1]
            return all(self._table.get_outcome(*route).num_failures >= _MIN_CONCLUSIVE_FAILURES for route in likeliest)

    def explain(self) -> str:
        """Return why no RDMA route works, or "" if one does or the route tests are inconclusive."""
        with self._lock:
            addresses = self._get_addresses()
            if addresses is None or self._has_working_route():
                return ""
            if not addresses:
                return f"the peer has no usable RDMA port: {self._peer_problem or 'it has no RDMA device, or does not use any'}"
            routes = self._list_routes()
            failed = self._summarize_outcomes().failed
            if not routes:
                ours = _name_families(self._adapters.list_addresses(self.peer_ip))
                theirs = _name_families(addresses)
                why = f"no link layer or address family is on both hosts: {ours} here, {theirs} on the peer"
            elif failed:
                source, destination = max(failed, key=lambda route: self._table.get_outcome(*route).has_worked)
                cause = self._table.get_outcome(source, destination).why
                why = f"{len(failed)} of {len(routes)} routes failed, such as {source} to {destination}: {cause}"
            else:
                return ""
        causes = self._adapters.explain(), self._peer_problem and f"on the peer, {self._peer_problem}", why
        return "; ".join(filter(None, causes))

    def advance(self) -> None:
        """Start any due background work: testing RDMA routes to the peer, and refreshing its list of RDMA addresses.

        Call this every few seconds for as long as the peer is needed.
        """
        now = self._clock.now()
        with self._lock:
            if not self._is_probe:
                self._wanted_until = now + _PERSIST_SECONDS
            is_idle = self._job is None or self._job.done()
            if is_idle and now >= self._next_step_at and (self._may_have_tests(now) or self._is_list_due(now)):
                self._schedule(0.0)

    def stop(self) -> None:
        """Stop testing routes in the background once the current round of tests has ended."""
        self._wanted_until = -math.inf

    def _rank_source(self, source: Source) -> tuple[bool, bool, float]:
        # Prefer a local GID that has connected to this peer before. If the peer accepts test connections in the background
        # (has_surveys), those find the other working GIDs, so real connections need not try each in turn.
        attempts = self._table.get_attempts(PortGid(str(source.port), source.gid.raw))
        if self.has_surveys:
            return not source.is_proven, not attempts.has_worked, 0.0
        return not source.is_proven, not (attempts.has_worked and attempts.num_failures == 1), source.failed_at

    def _get_addresses(self) -> tuple[PortAddress, ...] | None:
        return self._peer.addresses if self._addresses is None else self._addresses

    def _list_routes(self) -> list[Route]:
        remote = self._get_addresses() or ()
        key = self._adapters.ports, self.peer_ip, remote
        if key != self._routes_key:
            self._routes_key = key
            self._routes = list_routes(self._adapters.list_addresses(self.peer_ip), remote)
        return self._routes

    def _has_working_route(self) -> bool:
        return self._summarize_outcomes().has_working

    def _get_state(self) -> object:
        return self._table.version, self._adapters.ports, self.peer_ip, self._get_addresses()

    def _summarize_outcomes(self) -> _Summary:
        if (state := self._get_state()) != self._summary.state:
            outcomes = {route: self._table.get_outcome(*route) for route in self._list_routes()}
            failed = [route for route, outcome in outcomes.items() if outcome.num_failures]
            self._summary = _Summary(state, any(outcome.is_working for outcome in outcomes.values()), failed)
        return self._summary

    def _may_have_tests(self, now: float) -> bool:
        has_reason = self._table.is_searching or bool(self._table.requested)
        return has_reason and not (now < self._peer.idle_until and self._peer.idle_state == self._get_state())

    def _is_list_due(self, now: float) -> bool:
        is_urgent = self._table.is_searching and not self._has_working_route()
        interval = _URGENT_RELIST_SECONDS if is_urgent else _RELIST_SECONDS
        return self._num_changes != self._peer.num_changes or now >= self._peer.listed_at + interval

    def _schedule(self, delay: float) -> None:
        """Queue a round of tests of which local and remote RDMA ports can connect, to start after ``delay`` seconds.

        This sidecar's block pools share the results. Rounds for the same peer run one at a time, so that no test is duplicated.
        """
        if self._adapters:
            self._job = SURVEYS.submit(self._peer, self._step, is_urgent=False, delay=delay)

    def _step(self) -> None:
        has_progressed = False
        try:
            has_progressed = self._survey()
        except (KvferryError, OSError) as error:
            log.debug("cannot survey the RDMA routes %s", shown(peer=self._target, error=error))
            self.stop()
            self._peer.max_trials = max(_MIN_TRIALS, self._peer.max_trials // 2)
            self._next_step_at = self._clock.now() + _STEP_SECONDS
        except Exception:  # Log the error here, because this background thread has no caller to raise it to.
            log.exception("unexpected error while surveying RDMA routes %s", shown(peer=self._target))
        with self._lock:
            self._job = None
            now = self._clock.now()
            is_wanted = now < self._wanted_until
            if has_progressed and (is_wanted or self._has_untested_route(now)):
                self._schedule(0.0)
            elif is_wanted and not self._has_working_route():
                self._schedule(_STEP_SECONDS)

    def _has_untested_route(self, now: float) -> bool:
        planned = self._table.plan_survey(self._list_routes(), now)
        return any(self._table.get_outcome(*route).tested_at == -math.inf for route in planned)

    def _survey(self) -> bool:
        """Fetch the peer's RDMA addresses, and test the pairs of local and peer address (routes) that are due for a test.

        Return whether more tests may be due right away.
        """
        now = self._clock.now()
        with self._lock:
            routes = []
            if self._num_changes == self._peer.num_changes and self._may_have_tests(now):
                routes = self._table.plan_survey(self._list_routes(), now, self._peer.max_trials)
                if not routes:
                    self._peer.idle_state = self._get_state()
                    self._peer.idle_until = now + _STEP_SECONDS
            if not (routes or self._is_list_due(now)):
                return False
        with (
            dial(self._endpoint, self._target, Path.RDMA, _DIAL_SECONDS) as sock,
            contextlib.closing(Survey(self._adapters, routes)) as survey,
        ):
            self.peer_ip = ip_address(sock.getpeername()[0])
            hello = Hello(self._identity, Path.RDMA, secrets.token_hex(8), 0, (), survey=tuple(survey.requests))
            welcome = greet(sock, hello, [], self._target, _RESPONSE_SECONDS)
            self._peer_problem = welcome.port_problem
            self.record_addresses(welcome.addresses)
            results = survey.finish(welcome.survey)
        if results and self._clock.now() - now < _RESPONSE_SECONDS / 2:
            self._peer.max_trials = min(MAX_TRIALS, 2 * self._peer.max_trials)
        now = self._clock.now()
        with self._lock:
            for route, why in results.items():
                self._table.record_trial(route, why, now)
        num_working = sum(not why for why in results.values())
        log.debug("surveyed RDMA routes %s", shown(peer=self._target, tested=len(results), working=num_working))
        return bool(results) or not routes


def _name_families(addresses: Sequence[PortAddress]) -> str:
    kinds = {
        "InfiniBand" if each.is_infiniband else f"{'link-local ' * each.ip.is_link_local}IPv{each.ip.version}"
        for each in addresses
    }
    return " and ".join(sorted(kinds)) or "no GID"
