"""Decides which sidecars to poll and what they should probe, and feeds their reports to detection. Pure."""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import attrgetter

from kvferry.common.protocol.links import MAX_ORDERS, AvoidedRail, LinkReport, Probe, ProbeOrder, ReportLinks
from kvferry.errors import KvferryError
from kvferry.node import NodeInfo
from kvferry.router.links.busy_ports import FRESH_SECONDS
from kvferry.router.links.health import LinkHealth
from kvferry.router.links.incidents import Incident, Incidents
from kvferry.router.links.matrix import LinkMatrix, sample_peers
from kvferry.router.links.steering import choose_avoided_rails, compute_health
from kvferry.router.links.traffic import TrafficScreen

TICK_SECONDS = 1.0

_NUM_PEERS = 4
# per tick
_MAX_ROUTINE_POLLS = 50
_MAX_URGENT_POLLS = 32
_MIN_ROUTINE_POLLS = 16
# Between those two rates, each sidecar is polled once in this many ticks.
_ROUTINE_TICKS = 10
# The probe interval grows with the fleet, so that the rate of results at a router does not.
_INTERVAL_SECONDS_PER_SIDECAR = 0.1
_SUSPECT_INTERVAL = 1.5
_CHRONIC_INTERVAL = 10.0
_CHRONIC_SECONDS = 60.0
_MAX_FOLLOWED_LINKS = 256
# Slow transfers cause at most one probe per sender in this time.
_TRIGGER_SECONDS = 5.0
_STALL_SECONDS = 1.0
# The longest that a prober waits for its peer.
_CONTROL_SECONDS = 3.0
_MIN_LEASE_SECONDS = 10.0
_MIN_RETENTION_SECONDS = 300.0


@dataclass(slots=True, eq=False)
class PolledSidecar:
    """The polling state of one incarnation.

    Attributes:
        requested: Peers to probe once, which the next poll orders.
        stalled_at: When it last responded late to a poll.
        watched: Peers that it probes by itself if their RDMA transfers are slow.
        error: Why the last poll failed.
        peer_error: Why a probe last failed to start.
    """

    name: str
    node: NodeInfo
    cursor: int = 0
    is_polling: bool = False
    polled_at: float = -math.inf
    responded_at: float = -math.inf
    triggered_at: float = -math.inf
    requested: set[str] = field(default_factory=set)
    num_pending: int = 0
    error: str = ""
    peer_error: str = ""
    peer_failed_at: float = -math.inf
    stalled_at: float = -math.inf
    watched: set[str] = field(default_factory=set)


class LinkTracker:
    """One router's view of the links. Every :data:`TICK_SECONDS`, call :meth:`update` and make the polls of :meth:`take_polls`.

    With an ``interval_seconds`` of 0, sidecars probe only on request.
    """

    def __init__(self, interval_seconds: float, *, steers: bool) -> None:
        self.matrix = LinkMatrix()
        self.incidents = Incidents(self.matrix)
        self.sidecars: dict[str, PolledSidecar] = {}
        self.health = LinkHealth()
        self.avoided_rails: dict[str, tuple[AvoidedRail, ...]] = {}
        self.steers = steers
        self._interval = interval_seconds
        self._traffic = TrafficScreen()
        self._owners: dict[str, str] = {}  # pool -> sidecar
        self._hosts: dict[str, str] = {}
        self._peers: dict[str, list[str]] = {}
        self._swept_at = -math.inf

    @property
    def interval_seconds(self) -> float:
        return self._interval and max(self._interval, round(_INTERVAL_SECONDS_PER_SIDECAR * len(self.sidecars), -1))

    @property
    def _poll_seconds(self) -> float:
        return TICK_SECONDS * math.ceil(len(self.sidecars) / self._num_routine_polls)

    @property
    def _num_routine_polls(self) -> int:
        return min(max(_MIN_ROUTINE_POLLS, math.ceil(len(self.sidecars) / _ROUTINE_TICKS)), _MAX_ROUTINE_POLLS)

    def set_nodes(self, nodes: Sequence[NodeInfo]) -> None:
        self._owners = {node.address.node: node.sidecar or node.address.node for node in nodes}
        known = self.sidecars
        self.sidecars = {}
        for node in nodes:
            if "#" not in node.control:
                old = known.get(name := node.address.node)
                self.sidecars[name] = old if old and old.node.address == node.address else PolledSidecar(name, node)

    def update(self, now: float) -> list[Incident]:
        """Run detection and steering. Return the incidents that opened or closed."""
        if now - self._swept_at >= self._poll_seconds:
            self._sweep(now)
        self.matrix.traffic.expire(now)
        for sender, receiver in self._traffic.take_slow(now):
            if sender in self.sidecars and receiver not in self.sidecars[sender].watched:
                self._trigger(sender, receiver, now)
        changed = self.incidents.update(now) if self._interval else []  # Without probes, nothing would be readmitted.
        if self.steers:
            self.health = compute_health(self.matrix, self.incidents.list_open())
            self.avoided_rails = choose_avoided_rails(self.matrix, self.incidents.list_open())
        return changed

    def take_polls(self, now: float) -> list[tuple[PolledSidecar, ReportLinks]]:
        """Return the calls to make now. Pass the result of each to :meth:`record`."""
        follow_ups = self._plan_follow_ups(now)
        by_age = attrgetter("polled_at")
        idle = [each for each in self.sidecars.values() if not each.is_polling]
        urgent = (each for each in idle if each.name in follow_ups or each.requested or each.num_pending)
        routine = (each for each in idle if self._peers.get(each.name))
        chosen = heapq.nsmallest(_MAX_URGENT_POLLS, urgent, by_age) + heapq.nsmallest(self._num_routine_polls, routine, by_age)
        return [(each, self._start_poll(each, follow_ups.get(each.name, ()), now)) for each in dict.fromkeys(chosen)]

    def record(self, sidecar: PolledSidecar, result: LinkReport | KvferryError, now: float) -> None:
        sidecar.is_polling = False
        if isinstance(result, KvferryError):
            sidecar.num_pending = 0
            sidecar.error = str(result)
            return
        sidecar.cursor = result.cursor
        sidecar.num_pending = result.num_pending
        sidecar.responded_at = now
        sidecar.error = ""
        if now - sidecar.polled_at > _STALL_SECONDS:
            sidecar.stalled_at = now
        self.matrix.traffic.add(sidecar.name, result.traffic, now)
        sidecar.watched = {route.peer for route in result.traffic}.intersection(self._peers.get(sidecar.name, ()))
        for probe in result.probes:
            if probe.peer in self.sidecars and probe.path:
                self.matrix.add(sidecar.name, probe, now)
            elif probe.peer in self.sidecars:
                sidecar.peer_error = f"cannot probe {probe.peer}: {probe.error}"
                sidecar.peer_failed_at = now - probe.age_seconds
                if probe.unreachable:
                    self._record_unreachable(sidecar.name, probe, now)
        for transfer in result.transfers:
            if (receiver := self._owners.get(transfer.peer)) and transfer.failed:
                self._trigger(sidecar.name, receiver, now)
            elif receiver:
                self._traffic.add(sidecar.name, receiver, transfer, now)

    def _record_unreachable(self, sender: str, probe: Probe, now: float) -> None:
        """Count an unreachable control port against the pair's links, unless the peer has stopped responding to the router too.

        The first failure always counts, because that gets the peer polled on every tick.
        """
        peer = self.sidecars[probe.peer]
        if peer.stalled_at >= now - probe.age_seconds - _CONTROL_SECONDS:  # A starved peer keeps the router waiting too.
            return
        is_alive = peer.responded_at >= now - probe.age_seconds - TICK_SECONDS
        for link in self.matrix.list_from(sender):
            if link.receiver.sidecar == peer.name and not peer.error and (is_alive or not link.is_unsettled):
                self.matrix.add(sender, replace(probe, path=link.sender.path, rail=link.sender.rail), now)

    def _sweep(self, now: float) -> None:
        self._swept_at = now
        self.matrix.sweep(self.sidecars, max(_MIN_RETENTION_SECONDS, 4 * self.interval_seconds), now)
        self._traffic.retain(self.sidecars)
        hosts = {name: each.node.endpoint.tcp.rpartition(":")[0] for name, each in self.sidecars.items()}
        if self._interval and hosts != self._hosts:
            self._hosts = hosts
            self._peers = sample_peers(hosts, _NUM_PEERS)

    def _is_monitored(self, sender: str, receiver: str) -> bool:
        """Return whether probing is on, both sidecars support it, and there is a network between them."""
        return sender in self._hosts and receiver in self._hosts and self._hosts[sender] != self._hosts[receiver]

    def _trigger(self, sender: str, receiver: str, now: float) -> None:
        sidecar = self.sidecars.get(sender)
        if sidecar and self._is_monitored(sender, receiver) and now - sidecar.triggered_at >= _TRIGGER_SECONDS:
            sidecar.triggered_at = now
            if self.matrix.has_room(sender, receiver):
                sidecar.requested.add(receiver)

    def _plan_follow_ups(self, now: float) -> dict[str, set[tuple[float, str, str]]]:
        """Return each sender's (interval, peer, rail) that confirm, attribute or readmit a slow link, or repeat a probe."""
        plans: dict[str, set[tuple[float, str, str]]] = defaultdict(set)
        for link in heapq.nsmallest(
            _MAX_FOLLOWED_LINKS, self.matrix.unsettled if self._interval else (), attrgetter("probed_at")
        ):
            is_chronic = now - link.slow_since > _CHRONIC_SECONDS and (link.is_still_slow or link.is_busy)
            interval = _CHRONIC_INTERVAL if is_chronic else _SUSPECT_INTERVAL
            plans[link.sender.sidecar].add((interval, link.receiver.sidecar, link.sender.rail))
            plans.setdefault(link.receiver.sidecar, set())
            if not is_chronic and not self.incidents.is_reported(link):
                for other in self.matrix.list_adjacent(link):
                    # Second probes of healthy links matter only once there is something to attribute.
                    is_unknown = other.probed_at < link.slow_since or (other.is_busy and link.num_severe > 1)
                    if is_unknown or (link.is_degraded and not other.is_witness(link.slow_since)):
                        plans[other.sender.sidecar].add((_SUSPECT_INTERVAL, other.receiver.sidecar, other.sender.rail))
        # Repeats take only the polls that slow links leave, and end when the routine probe is due.
        repeats = (link for link in self.matrix.to_repeat if not link.is_unsettled and now - link.probed_at < self._interval)
        for link in islice(repeats, max(0, _MAX_URGENT_POLLS - len(plans))):
            plans[link.sender.sidecar].add((_SUSPECT_INTERVAL, link.receiver.sidecar, link.sender.rail))
        return plans

    def _start_poll(self, sidecar: PolledSidecar, follow_ups: Collection[tuple[float, str, str]], now: float) -> ReportLinks:
        lease = max(_MIN_LEASE_SECONDS, 3 * self._poll_seconds)
        wanted = [
            *((peer, self.interval_seconds, lease, "") for peer in self._peers.get(sidecar.name, ())),
            *((peer, 0.0, 0.0, "") for peer in sorted(sidecar.requested)),
            *((peer, interval, 0.0, rail) for interval, peer, rail in sorted(follow_ups)),
        ]
        orders = (
            ProbeOrder(peer, self.sidecars[peer].node.control, interval, seconds, rail)
            for peer, interval, seconds, rail in wanted
            if peer in self.sidecars
        )
        # In a large fleet, a routine poll's probes are too old to compare with the present traffic.
        skips_traffic = not follow_ups and now - sidecar.polled_at > FRESH_SECONDS
        sidecar.num_pending += len(sidecar.requested)
        sidecar.is_polling = True
        sidecar.polled_at = now
        sidecar.requested = set()
        avoided = self.avoided_rails.get(sidecar.name, ())
        return ReportLinks(sidecar.cursor, tuple(islice(orders, MAX_ORDERS)), avoided, lease, skips_traffic)
