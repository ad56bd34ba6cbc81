"""Keeps the queue pairs to one peer on the best working RDMA ports, as ports and routes fail and recover."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import (
    PeerUnavailableError,
    Stage,
    Where,
)
from kvferry.transfer.native.verbs import VerbsLink
from kvferry.transfer.send.connect import unreached
from kvferry.transfer.setup_threads import OUTBOUND
from kvferry.transfer.transport import Completion
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.transfer.verbs.adapters import Ways
from kvferry.transfer.verbs.address import PortGid, QueueAddress
from kvferry.transfer.verbs.connection import Queue
from kvferry.transfer.verbs.device import Gid, IPAddress, LinkLayer, Port
from kvferry.transfer.verbs.failover import Detour, PortPair, choose_detour, is_superseded
from kvferry.transfer.verbs.faults import WorkStatus, work_error
from kvferry.transfer.verbs.gid import is_likely
from kvferry.transfer.verbs.port_choice import PortChoice
from kvferry.transfer.verbs.port_uses import PortUses, Route
from kvferry.transfer.verbs.routes.search import RouteSearch, Source
from kvferry.transfer.verbs.selection import rank_route, shuffle_key
from kvferry.transfer.verbs.steering import Steering
from kvferry.transfer.verbs.way import Condition, Way, list_rails_to_end
from kvferry.types import NodeAddress, Path

log = logging.getLogger(__name__)

_REVIEW_SECONDS = 2.0
_UNUSED_SECONDS = 5.0
_ACTIVE_SECONDS = 120.0
"""How long after its last transfer a connection keeps looking for better pairs of local and remote RDMA ports."""


def _compute_patience(port: Port) -> float:
    """Return the seconds for which a queue pair on ``port`` is kept during an outage, if no other can replace it.

    The result is four times the configured retransmission time, because a NIC may stretch its ACK timeout by that factor.
    """
    settings = port.settings
    return 4 * (settings.retries + 1) * 4.096e-6 * (1 << settings.timeout)


@dataclass(slots=True)
class _Rail:
    queue: Queue
    port: Port
    route: Route
    way: Way
    source: PortGid
    destination: PortGid | None
    mtu: int
    used_at: float  # When this queue pair connected, or was last seen to have delivered data.
    offered_ports: Collection[str]  # The peer's ports among which it could choose for this queue pair, if known.
    is_draining: bool = False
    is_outdated: bool = False  # Whether this queue pair still works, but is to be replaced with one on a better route.
    # Whether this host closed the queue pair on purpose, because the local port changed or can no longer reach the peer's port.
    is_cut: bool = False
    has_stalled: bool = False  # Whether it was cut because its writes got no ACKs, which counts as a failure of its route.
    # The time since which this queue pair has seemed broken, because its port is down or its destination is unreachable. It is
    # infinity for a healthy queue pair, and is reset when data is delivered. The queue pair is closed once it has seemed broken
    # for longer than the NIC would keep retransmitting.
    suspect_since: float = math.inf

    @property
    def port_pair(self) -> PortPair:
        return PortPair(str(self.port), self.route[2])


class RdmaLink(ReconnectingLink):
    """An outgoing RDMA link, which consists of several *rails*, each a connected queue pair.

    A failed rail reconnects on the best available port. When a better port becomes available, the link connects a rail there and
    then drains one on its worst port. It owns the queue pairs, and closes each once the C++ data plane has stopped using it.

    Args:
        uses: Collects each local port's connections, failures and bytes sent.
        search: If given, tests in the background which local ports reach the peer, to help choose among them.
        list_ports: Returns the local ports.
        join_detour: If given, connects a rail that avoids the ports of stalled ones, or raises.

    Attributes:
        peer_port: The name of the peer's port on the newest rail, or "" if the peer does not report it.
    """

    def __init__(
        self,
        link: VerbsLink,
        target: NodeAddress,
        join: Callable[[int, float], None],
        clock: Clock,
        uses: PortUses,
        steering: Steering | None = None,
        search: RouteSearch | None = None,
        list_ports: Callable[[], Sequence[Port]] = tuple,
        join_detour: Callable[[Detour], None] | None = None,
    ) -> None:
        super().__init__(link, target, Path.RDMA, join, clock)
        self._rails = link
        self._where = Where(stage=Stage.HANDOFF, peer=str(target), path=Path.RDMA)
        self._uses = uses
        self._ports = PortChoice()
        self._queues: dict[int, _Rail] = {}
        # Guards the port selection (_ports), the connected queue pairs (_queues) and the candidate ports and GIDs (_ways).
        self._queues_lock = threading.RLock()
        self._ways: Ways = ()
        # The link layer (InfiniBand or Ethernet) of the peer's ports, if they all have the same one.
        self._peer_layer: LinkLayer | None = None
        self._is_starting = True
        self._steering = steering or Steering()
        self._ranked_version = -1
        self._search = search
        self._list_ports = list_ports
        self._sources: dict[str, Source] = {}  # Maps each local port's name to its best GID.
        self._routes_version = -1
        # The peer's ports that were reachable at the previous check, kept to detect ports that have become reachable since.
        self._reached_ports: set[str] = set()
        self._review_at = clock.now() + _REVIEW_SECONDS
        self._active_until = -math.inf
        self._has_sent = False
        self._has_outdated = False
        self._has_suspect = False
        self._join_detour = join_detour
        self._is_failing_over = False
        self._tried_sources: set[PortGid] = set()  # The local addresses from which the current stall has tried a detour.
        self._steering.subscribe(self)
        self.peer_port = ""

    @property
    def max_poll_interval(self) -> float:
        return min(super().max_poll_interval, _REVIEW_SECONDS if self._has_suspect else math.inf)

    def connect(self, streams: int, seconds: float, spare: int = 0) -> None:
        super().connect(streams, seconds, spare)
        self._is_starting = False

    def choose(self, ways: Ways, peer: IPAddress | None = None) -> tuple[Port, Gid]:
        """Pick the local port and GID for the link's next queue pair. ``peer`` is the peer's IP address in the TCP handshake."""
        with self._queues_lock:
            now = self._clock.now()
            self._ways = ways
            self._rank_ports([port for port, _ in ways])
            ways = self._narrow(self._ways or ways, peer, now)
            if peer is not None and self._is_starting:
                return self._ports.choose_safest(ways, now, peer)
            for rail in self._queues.values():
                same_port = [way for way in ways if way[0] == rail.port]
                if rail.is_outdated and not rail.is_draining and same_port and not self._ports.is_backing_off(rail.port, now):
                    return same_port[0]
            return self._ports.choose(ways, now)

    def _narrow(self, ways: Ways, peer: IPAddress | None, now: float) -> Ways:
        """Narrow down the local (port, GID) pairs ``ways`` for a new queue pair, based on earlier attempts to reach the peer.

        Pairs that have failed lately are dropped if there are better ones. If the link is starting or has no queue pair left, it
        needs one urgently, so only the pairs that are likeliest to reach the peer are kept.
        """
        if self._search is None or not self._sources:
            return ways
        sources = [self._sources[str(port)] for port, _ in ways]
        is_urgent = self._is_starting or not self.left()
        if is_urgent or self._search.has_surveys:
            oldest = min(source.failed_at for source in sources)
            sources = [source for source in sources if source.failed_at == oldest]
        if is_urgent and self._ports.has_failed:
            sources = [each for each in sources if not self._ports.is_backing_off(each.port, now)] or sources
            sources = [each for each in sources if each.is_proven] or sources
        if is_urgent and peer is not None:
            likely = [each for each in sources if each.is_proven or is_likely(each.gid, peer)]
            sources = likely or [each for each in sources if not each.gid.address.is_link_local] or sources
        return [(source.port, source.gid) for source in sources]

    def _rank_ports(self, ports: Sequence[Port]) -> None:
        if self._search is not None:
            sources = self._search.list_sources(ports)
            self._sources = {str(source.port): source for source in sources}
            self._ways = [(source.port, source.gid) for source in sources]
            proven = [source.port for source in sources if source.is_proven]
            failed = [source.port for source in sources if source.failed_at > -math.inf]
            self._ports.set_evidence(proven, failed if self._search.has_surveys else ())
            if any(port.link_layer is not self._peer_layer for port in proven):
                self._peer_layer = None
        self._ways = [way for way in self._ways if way[0].link_layer is self._peer_layer] or self._ways
        for rail in self._queues.values():
            if not rail.is_draining and rail.port != (port := rail.way.adapter.port):
                self._ports.move(rail.port, port)
                self._uses.ended(rail.port, broke=False)
                self._uses.made(port)
                rail.port = port
        avoided = self._steering.get_avoided(self._target.node)
        self._ports.set_tiers({port: rank_route(port, gid, self._steering.gpu, avoided) for port, gid in self._ways})

    def _review(self, now: float) -> None:
        """React to changes of this host's ports and routes, and keep looking for better routes while the link is in use."""
        self._review_at = now + _REVIEW_SECONDS
        version = self._steering.version
        has_changed = self._ranked_version != version
        self._ranked_version = version
        if has_changed or self._has_sent:
            self._active_until = now + _ACTIVE_SECONDS
            self._has_sent = False
        if self._search is not None and not self._stopped.is_set():
            has_changed |= self._routes_version != self._search.version
            self._routes_version = self._search.version
            if now < self._active_until:
                self._check_unused_rails(self._search)
                self._search.advance()
        if has_changed:
            self._rank_ports(self._list_ports())
            self._review_rails()
        if has_changed or self._has_suspect:
            self._cut_dead_rails(now)

    def _check_unused_rails(self, search: RouteSearch) -> None:
        """Schedule a test write on the network path of each queue pair that was idle while the link's others carried data.

        A fault on such a path would otherwise go unnoticed until a transfer uses it.
        """
        self._count_traffic()
        latest = max((rail.used_at for rail in self._queues.values()), default=0.0)
        for rail in self._queues.values():
            if rail.destination is not None and rail.used_at < latest - _UNUSED_SECONDS:
                search.request_test(rail.source, rail.destination)

    def _cut_dead_rails(self, now: float) -> None:
        """Close the queue pairs whose network path has been known to be down for a full RDMA retransmission timeout.

        A queue pair notices an outage only while it sends. If idle ones stayed open, each would later stall a transfer until it
        timed out.
        """
        if self._search is None:
            return
        if self._has_suspect:
            self._count_traffic()
        self._has_suspect = False
        for number, rail in self._queues.items():
            is_down = rail.way.check(rail.mtu) is Condition.DOWN
            if rail.is_cut or not (is_down or self._search.is_dead(rail.source, rail.destination)):
                rail.suspect_since = math.inf
                continue
            self._has_suspect = True
            rail.suspect_since = min(rail.suspect_since, now)
            if now - rail.suspect_since >= _compute_patience(rail.port):
                rail.is_cut = True
                self._rails.fail_rail(number)

    def _review_rails(self) -> None:
        """Close the link's RDMA connections (rails) that can no longer work, and mark those for which a better route exists."""
        if self._search is None:
            return
        for number in list_rails_to_end({number: rail.way.check(rail.mtu) for number, rail in self._queues.items()}):
            self._queues[number].is_cut = True
            self._rails.fail_rail(number)
        rails = [rail for rail in self._queues.values() if not (rail.is_draining or rail.is_cut)]
        known_ports = self._reached_ports | {rail.route[2] for rail in rails}
        self._reached_ports = set()
        for rail in rails:
            mtus = self._search.list_reached_ports(rail.source)
            has_larger_mtu = min(rail.way.adapter.mtu, mtus.get(rail.route[2], 0)) > rail.mtu
            is_renamed = rail.source.port != str(rail.port)
            # If another of the peer's ports has become reachable, mark one queue pair for replacement. The peer chooses its port
            # only when a queue pair connects, so the new port would otherwise stay unused.
            new_ports = sorted(mtus.keys() - known_ports)
            known_ports.update(new_ports[:1])
            if self._steering.gpu and rail.offered_ports:
                # Between GPUs, every queue pair belongs on the peer's nearest port, which only the peer knows.
                new_ports = sorted(mtus.keys() - rail.offered_ports)
            rail.is_outdated |= has_larger_mtu or is_renamed or bool(new_ports)
            self._reached_ports.update(mtus)
        self._has_outdated = any(rail.is_outdated for rail in rails)

    def _fail_over(self, stalled: Collection[int]) -> None:
        """Start connecting a rail around the ``stalled`` ones. It does not wait for a reconnect, which may be stuck as well."""
        with self._queues_lock:
            if self._join_detour is None or self._search is None or self._is_failing_over or self._stopped.is_set():
                return
            pairs = [rail.port_pair for number, rail in self._queues.items() if number in stalled and not rail.is_cut]
            detour = choose_detour(pairs, self._list_untried_sources(), self._search.list_destinations() or ())
            if not pairs or detour is None:
                return
            self._tried_sources.add(detour.source)
            self._is_failing_over = True
        job = OUTBOUND.submit(self._target.incarnation, partial(self._join_detour, detour))
        job.add_done_callback(self._end_failover)

    def _list_untried_sources(self) -> list[PortGid]:
        avoided = self._steering.get_avoided(self._target.node)

        def rank(source: Source) -> tuple[object, ...]:
            tier = rank_route(source.port, source.gid, self._steering.gpu, avoided)
            return source.failed_at > -math.inf, tier, not source.is_proven, shuffle_key(self._target.node, source.port)

        sources = sorted((self._sources[str(port)] for port, _ in self._ways if str(port) in self._sources), key=rank)
        keys = [PortGid(str(source.port), source.gid.raw) for source in sources]
        return [key for key in keys if key not in self._tried_sources]

    def _end_failover(self, job: Future[None]) -> None:
        if error := job.exception():
            log.info("cannot connect around a stalled RDMA rail %s", shown(peer=self._target, error=error))
        else:
            self._lost_at = None
        self._is_failing_over = False
        self.wake()

    def _cut_superseded_rails(self, new: _Rail) -> None:
        """End the rails on ports that are down or have stalled, now that ``new`` works without those ports."""
        stalled = self._rails.stalled_rails()
        rails = {number: rail for number, rail in self._queues.items() if not rail.is_cut}
        suspects = [rail.port_pair for number, rail in rails.items() if number in stalled]
        for number, rail in rails.items():
            is_down = rail is not new and rail.way.check(rail.mtu) is Condition.DOWN
            if is_down or is_superseded(rail.port_pair, suspects, new.port_pair):
                rail.is_cut = True
                rail.has_stalled = number in stalled and not is_down
                self._rails.fail_rail(number)

    @contextlib.contextmanager
    def trying(self, port: Port) -> Iterator[tuple[int, int]]:
        """Return a context for one attempt to connect a queue pair on the local ``port``.

        If the attempt raises, the link avoids that port for a backoff period.

        The context yields the number of consecutive failures on this port, and the number on all ports since the link last
        connected a queue pair. The caller sends both in its handshake. The peer uses them as an index into its own ports, so that
        retries do not keep landing on one that is unreachable.
        """
        try:
            yield self._ports.count_failures(port)
        except BaseException:
            with self._queues_lock:
                self._ports.failed(port, self._clock.now())
            raise

    def add_rail(
        self,
        sock: int,
        queue: Queue,
        way: Way,
        mailbox: tuple[int, int, int],
        peer: QueueAddress | None = None,
        offered_ports: Collection[str] = (),
    ) -> None:
        """Start using the connected queue pair ``queue`` for this link's transfers. The link takes ownership of it."""
        local = [region.mr.lkey if region else 0 for region in way.regions]
        port = way.adapter.port
        self.peer_port = peer.port if peer else ""
        route = self._target.node, str(port), self.peer_port
        mtu = min(way.mtu, peer.mtu) if peer else way.mtu
        rail = _Rail(
            queue,
            port,
            route,
            way,
            source=PortGid(str(port), way.gid.raw),
            destination=peer.key if peer else None,
            mtu=mtu,
            used_at=self._clock.now(),
            offered_ports=offered_ports,
        )
        self._rails.set_limits(port.settings.max_rail_bytes, port.settings.chain_length)
        with self._queues_lock:
            self._queues[self._rails.add_rail(sock, queue.qp, local, mailbox)] = rail
            was_retry = any(self._ports.count_failures(port))
            self._steering.record_connection(
                self._clock.now(), crossed=self.peer_port not in ("", str(port)), was_retry=was_retry
            )
            self._ports.made(port)
            self._uses.made(port)
            if peer is not None and peer.is_only_layer:
                self._peer_layer = peer.link_layer
            if self._search is not None and peer is not None:
                self._search.record_rail(rail.source, peer.key)
                if self._is_starting:
                    self._reached_ports.update(self._search.list_reached_ports(rail.source))
            self._rank_ports(self._list_ports())
            self._cut_superseded_rails(rail)
            self._drain_surplus()
        log.info("RDMA rail connected %s", shown(peer=self._target, port=port, gid=way.gid, peer_port=self.peer_port or None))

    def _drain_surplus(self) -> None:
        active = {number: rail for number, rail in self._queues.items() if not (rail.is_draining or rail.is_cut)}
        if 0 < self._target_streams < len(active):
            if outdated := [number for number, rail in active.items() if rail.is_outdated]:
                number = outdated[0]
                self._ports.remove(active[number].port)
            else:
                port = self._ports.shed([rail.port for rail in active.values()])
                number = min(number for number, rail in active.items() if rail.port == port)
            active[number].is_draining = True
            self._rails.drain_rail(number)

    def left(self) -> int:
        return self._rails.rails

    def lacks_one(self) -> bool:
        return super().lacks_one() or self._is_port_back()

    def poll(self, seconds: float) -> list[Completion]:
        done = super().poll(seconds)
        if done:
            self._has_sent = True
        if self._is_port_back():
            self._start_reconnect()
        if stalled := self._rails.stalled_rails():
            self._fail_over(stalled)
        else:
            self._tried_sources.clear()
        return done

    def broke(self) -> int:
        with self._queues_lock:
            if not (ended := self._rails.gone_rails()):
                if self._queues:
                    self._uses.uncounted.add(self._count_traffic)
                return 0
            self._uses.uncounted.discard(self._count_traffic)
            # Update the per-port byte counters only after listing the ended queue pairs, so that their last bytes are included.
            self._count_traffic()
            gone = [(self._queues.pop(number), WorkStatus(why)) for number, why in ended]
            for rail, why in gone:
                if rail.is_draining:
                    continue
                # Do not put the port in backoff if the peer rejected a late write or this host closed the queue pair. Neither is
                # the port's fault.
                if why is WorkStatus.REM_ACCESS_ERR or (rail.is_cut and not rail.has_stalled):
                    self._ports.remove(rail.port)
                else:
                    self._ports.broke(rail.port, self._clock.now())
        for rail, why in gone:
            rail.queue.close()
            self._uses.ended(rail.port, broke=not (rail.is_draining or self._stopped.is_set()))
            if rail.has_stalled:
                log.warning("replaced a stalled RDMA rail %s", shown(peer=self._target, port=rail.port, peer_port=rail.route[2]))
            elif why is not WorkStatus.SUCCESS:
                log.warning("RDMA rail failed %s", shown(port=rail.port, error=work_error(why, self._where)))
            if not (rail.is_draining or self._stopped.is_set() or why is WorkStatus.REM_ACCESS_ERR):
                self._report_failure(rail, why)
        # A closed queue pair can lose control messages, so the caller resends the recent ones if any has closed. Therefore count
        # those that were closed on purpose as well as those that failed.
        return len(gone)

    def _report_failure(self, rail: _Rail, why: WorkStatus) -> None:
        is_transport_error = why not in (WorkStatus.SUCCESS, WorkStatus.WR_FLUSH_ERR)
        if is_transport_error or rail.has_stalled or rail.way.check(rail.mtu) is Condition.DOWN:
            self._uses.record_failure(rail.route)
        if self._search is None:
            return
        self._active_until = self._clock.now() + _ACTIVE_SECONDS
        if is_transport_error:
            self._search.record_failure(rail.source, rail.destination, work_error(why, self._where).why)
        elif rail.has_stalled:
            self._search.record_failure(rail.source, rail.destination, "its writes were not acknowledged")
        elif not rail.is_cut:
            # The peer has closed this queue pair, perhaps because its ports have changed, so fetch its RDMA addresses again.
            self._search.relist()

    def end(self) -> None:
        super().end()
        self.broke()

    def _count_traffic(self) -> None:
        with self._queues_lock:
            carried = self._rails.carried()
            seconds = self._rails.busy_seconds() if carried else {}
            for number, nbytes in carried.items():
                if nbytes:
                    self._queues[number].used_at = self._clock.now()
                    self._queues[number].suspect_since = math.inf
                self._uses.sent(self._queues[number].port, nbytes)
                self._uses.record_traffic(self._queues[number].route, nbytes, seconds.get(number, 0.0))

    def _defer_stream(self, error: PeerUnavailableError) -> bool:
        if not self.left() or not unreached(error):
            return False
        log.warning(
            "RDMA link starts with fewer rails than requested %s", shown(peer=self._target, rails=self.left(), error=error)
        )
        self._is_starting = False
        self._start_reconnect()
        return True

    def _is_port_back(self) -> bool:
        with self._queues_lock:
            now = self._clock.now()
            if now >= self._review_at or self._ranked_version != self._steering.version:
                self._review(now)
            if self._has_outdated and any(rail.is_outdated and not rail.is_draining for rail in self._queues.values()):
                return True
            return self._ports.is_back(now)
