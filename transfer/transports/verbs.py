"""The RDMA transport: NICs move pages with one-sided operations and no CPU copy.

A rail is a queue pair plus a TCP connection. The connection carries the handshake, each grant's rkeys and control messages, and
its closure signals the peer's death. Region data travels only over the queue pair.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address

import numpy as np

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import (
    ConfigError,
    InternalError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    Where,
)
from kvferry.handoff import DataEndpoint
from kvferry.transfer.native.verbs import VerbsLink, connect_verbs, try_pair
from kvferry.transfer.protocol.sockets import close_all
from kvferry.transfer.protocol.wire import Hello, Identity, RailInfo, RegionInfo
from kvferry.transfer.regions import Regions
from kvferry.transfer.send.connect import dial, greet, reached, unreached
from kvferry.transfer.transport import Completion
from kvferry.transfer.transports.native_link import NativeTransport
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.transfer.verbs.adapters import Way, Ways
from kvferry.transfer.verbs.connection import Queue, QueueAddress, sending_queue
from kvferry.transfer.verbs.device import Gid, IPAddress, LinkLayer, Port
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error
from kvferry.transfer.verbs.port_choice import PortChoice
from kvferry.transfer.verbs.port_uses import PortUses, Route
from kvferry.transfer.verbs.selection import rank_route
from kvferry.transfer.verbs.served import SLOT_BYTES
from kvferry.transfer.verbs.steering import Steering
from kvferry.types import NodeAddress, Path

__all__ = ["RdmaLink", "RdmaTransport"]

log = logging.getLogger(__name__)

_PROBE_SECONDS = 2.0
"""Timeout for a new rail's test write. It covers the device's retransmissions and leaves time to try another path."""
_MAX_ATTEMPT = 0xFFFF
"""The largest stream number and failure count in a handshake."""

Remote = tuple[int, int, int, bool]
"""A region of the target: (address, size in bytes, rkey, readable)."""


class RdmaTransport(NativeTransport):
    """Connects to each peer with up to ``rails`` queue pairs, spread over the best ports that can reach it."""

    path = Path.RDMA

    def __init__(self, identity: Identity, regions: Regions, rails: int, clock: Clock) -> None:
        super().__init__(identity, regions)
        self._rails = rails
        self._clock = clock

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> RdmaLink:
        """Open a link to ``target`` within ``seconds``. An RDMA set-up failure on either side raises PeerUnavailableError."""
        return self._connect(endpoint, target, seconds, "")

    def connect_rail(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float, port: str) -> RdmaLink:
        """Like :meth:`connect`, but with a single rail that stays on the local ``port``, such as ``mlx5_0/1``, to probe it."""
        return self._connect(endpoint, target, seconds, port)

    def _connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float, only_port: str) -> RdmaLink:
        with _allow_fallback(target):
            native_link = connect_verbs(self._regions.endpoint)
        adapters, seed = self._regions.adapters, f"{self._identity.address.node} {target.node}"
        num_spare = 0 if only_port else len(adapters) - 1
        # Leave time to try another port. Attempts stop after half of the timeout.
        probe_seconds = min(_PROBE_SECONDS, max(_PROBE_SECONDS, seconds) / 3) if num_spare else _PROBE_SECONDS
        token, num_attempts = "", 0  # A version 0.1 target rotates through its ports by attempt number, so failures count too.
        last_reached = endpoint  # Narrowed to the address that accepted the previous connection.

        def choose(peer: IPAddress, ways: Ways) -> tuple[Port, Gid]:
            if not (allowed := [way for way in ways if only_port in ("", str(way[0]))]):
                raise ConfigError(f"{only_port} cannot reach {peer}", why="it is not open, or has no GID for that address")
            return link.choose(allowed, peer)

        def join(rail: int, timeout: float) -> None:
            nonlocal token, num_attempts, last_reached
            if rail == 0:  # The target discards any link that an earlier attempt started.
                token, num_attempts = secrets.token_hex(8), 0
            destination, last_reached = last_reached, endpoint
            with (
                _allow_fallback(target),
                dial(destination, target, Path.RDMA, timeout) as sock,
                adapters.toward(peer := ip_address(sock.getpeername()[0]), partial(choose, peer), seed) as way,
                link.trying(way.adapter.port) as (on_port, on_link),
            ):
                queue = sending_queue(way.adapter, token)
                try:
                    hello = Hello(
                        self._identity,
                        Path.RDMA,
                        token,
                        num_attempts,
                        (),
                        replace(
                            queue.address(way.gid),
                            num_failures=on_port & _MAX_ATTEMPT,
                            num_link_failures=on_link & _MAX_ATTEMPT,
                            keeps_rail=bool(only_port) or not adapters.steering.may_cross_rails(self._clock.now()),
                        ),
                        checksums=not self._regions.has_device_memory,
                    )
                    num_attempts = num_attempts % _MAX_ATTEMPT + 1
                    welcome, stray = greet(sock, hello, [], target, timeout)
                    close_all(stray)
                    link.needs_placed_checksums = welcome.checksums_at
                    last_reached = reached(endpoint, sock)
                    if welcome.rail is None:
                        raise ProtocolError("the peer's handshake response has no queue pair")
                    queue.connect(welcome.rail.queue, way.gid)
                    _probe_rail(queue, way, welcome.rail.mailbox, target, min(timeout, probe_seconds))
                    remote = _describe_remote_regions(welcome.regions, welcome.rail)
                    link.add_rail(sock.fileno(), queue, way, welcome.rail.mailbox, remote, welcome.rail.queue)
                except BaseException:
                    queue.close()
                    raise

        link = RdmaLink(native_link, target, join, self._clock, adapters.uses, adapters.steering)
        # The peer may have other ports even if this host has only one.
        link.connect(1 if only_port else self._rails, seconds, spare=0 if only_port else max(1, num_spare))
        self._links.add(link)
        return link


@dataclass(slots=True)
class _Rail:
    queue: Queue
    port: Port
    route: Route
    is_draining: bool = False


class RdmaLink(ReconnectingLink):
    """An outgoing RDMA link. It owns its rails' queue pairs and closes each once the native link has released it.

    A failed rail reconnects on the best available port. When a better port becomes available, the link connects a rail there and
    then drains one on its worst port. Rail events and bytes sent are recorded in ``uses``.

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
    ) -> None:
        super().__init__(link, target, Path.RDMA, join, clock)
        self._rails = link
        self._where = Where(stage=Stage.HANDOFF, peer=str(target), path=Path.RDMA)
        self._uses = uses
        self._ports = PortChoice()
        self._queues: dict[int, _Rail] = {}
        self._queues_lock = threading.RLock()  # Guards _ports, _queues and _ways.
        self._ways: Ways = ()
        self._peer_layer: LinkLayer | None = None  # Set if the peer has no other.
        self._is_starting = True
        self._steering = steering or Steering()
        self._ranked_version = -1
        self._steering.subscribe(self)
        self.peer_port = ""

    def connect(self, streams: int, seconds: float, spare: int = 0) -> None:
        super().connect(streams, seconds, spare)
        self._is_starting = False

    def choose(self, ways: Ways, peer: IPAddress | None = None) -> tuple[Port, Gid]:
        """Select the port and source GID for the next rail. ``peer`` is the address of its TCP connection."""
        with self._queues_lock:
            self._ways = ways
            self._rank_ports()
            if peer is not None and self._is_starting:
                return self._ports.choose_safest(self._ways, self._clock.now(), peer)
            return self._ports.choose(self._ways, self._clock.now())

    def _rank_ports(self) -> None:
        self._ranked_version = self._steering.version
        self._ways = [way for way in self._ways if way[0].link_layer is self._peer_layer] or self._ways
        avoided = self._steering.get_avoided(self._target.node)
        self._ports.set_tiers({port: rank_route(port, gid, self._steering.gpu, avoided) for port, gid in self._ways})

    @contextlib.contextmanager
    def trying(self, port: Port) -> Iterator[tuple[int, int]]:
        """Wrap a connection attempt on ``port``, yielding the failure counts. An exception puts the port in backoff."""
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
        remote: list[Remote],
        peer: QueueAddress | None = None,
    ) -> None:
        """Add a connected rail to the native link and take ownership of ``queue``."""
        local = [region.mr.lkey if region else 0 for region in way.regions]
        port, self.peer_port = way.adapter.port, peer.port if peer else ""
        rail = _Rail(queue, port, (self._target.node, str(port), self.peer_port))
        self._rails.set_limits(port.settings.max_rail_bytes, port.settings.chain_length)
        with self._queues_lock:
            self._queues[self._rails.add_rail(sock, queue.qp, local, mailbox, remote)] = rail
            was_retry = any(self._ports.count_failures(port))
            self._steering.record_connection(
                self._clock.now(), crossed=self.peer_port not in ("", str(port)), was_retry=was_retry
            )
            self._ports.made(port)
            self._uses.made(port)
            if peer is not None and peer.is_only_layer:
                self._peer_layer = peer.link_layer
                self._rank_ports()
            self._drain_surplus()
        log.info("RDMA rail connected %s", shown(peer=self._target, port=port, gid=way.gid, peer_port=self.peer_port or None))

    def _drain_surplus(self) -> None:
        active = {number: rail for number, rail in self._queues.items() if not rail.is_draining}
        if 0 < self._target_streams < len(active):
            port = self._ports.shed()
            number = min(number for number, rail in active.items() if rail.port == port)
            active[number].is_draining = True
            self._rails.drain_rail(number)

    def left(self) -> int:
        return self._rails.rails

    def lacks_one(self) -> bool:
        return super().lacks_one() or self._is_port_back()

    def poll(self, seconds: float) -> list[Completion]:
        done = super().poll(seconds)
        if self._is_port_back():
            self._start_reconnect()
        return done

    def broke(self) -> int:
        with self._queues_lock:
            if not (ended := self._rails.gone_rails()):
                if self._queues:
                    self._uses.uncounted.add(self._count_traffic)
                return 0
            self._uses.uncounted.discard(self._count_traffic)
            self._count_traffic()  # This follows gone_rails(), so ended rails' counts are final.
            gone = [(self._queues.pop(number), WorkStatus(why)) for number, why in ended]
            for rail, why in gone:
                if rail.is_draining:
                    continue
                if why is WorkStatus.REM_ACCESS_ERR:  # A write came after its grant had ended.
                    self._ports.remove(rail.port)
                else:
                    self._ports.broke(rail.port, self._clock.now())
        for rail, why in gone:
            rail.queue.close()
            self._uses.ended(rail.port, broke=not (rail.is_draining or self._stopped.is_set()))
            if why is not WorkStatus.SUCCESS:
                log.warning("RDMA rail failed %s", shown(port=rail.port, error=work_error(why, self._where)))
        return len(gone)  # A drained rail counts, because it may have had control messages in flight.

    def end(self) -> None:
        super().end()
        self.broke()

    def _count_traffic(self) -> None:
        with self._queues_lock:
            carried = self._rails.carried()
            seconds = self._rails.busy_seconds() if carried else {}
            for number, nbytes in carried.items():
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
            if self._ranked_version != self._steering.version:
                self._rank_ports()
            return self._ports.is_back(self._clock.now())


@contextlib.contextmanager
def _allow_fallback(target: NodeAddress) -> Iterator[None]:
    """Re-raise an RDMA set-up failure on either side as PeerUnavailableError, so that the caller tries another port or path."""
    try:
        with translate_errors("cannot set up an RDMA rail"):
            yield
    except (ConfigError, MemoryUnavailableError, OverloadedError, InternalError) as error:
        where = Where(stage=Stage.CONNECT, peer=str(target), path=Path.RDMA)
        why = f"{'the peer reports: ' if error.where.peer else ''}{error.what}: {error.why}"
        raise PeerUnavailableError("cannot connect to the peer over RDMA", where=where, why=why, hint=error.hint) from error


def _probe_rail(queue: Queue, way: Way, mailbox: tuple[int, int, int], target: NodeAddress, seconds: float) -> None:
    """Verify the RDMA route, which the TCP handshake does not exercise. Raises PeerUnavailableError on failure.

    The test write fills one MTU because a switch may drop only large packets. It goes to the peer's mailbox, which the peer does
    not read until notified.
    """
    where = Where(stage=Stage.CONNECT, peer=str(target), path=Path.RDMA)
    address, key, slots = mailbox
    page = np.zeros(max(1, min(way.adapter.mtu, slots * SLOT_BYTES)), np.uint8)
    try:
        with contextlib.closing(way.adapter.register(page.ctypes.data, page.nbytes, readable=False)) as memory:
            status = WorkStatus(try_pair(queue.qp, seconds, (page.ctypes.data, page.nbytes, memory.lkey), (address, key)))
        if status is not WorkStatus.SUCCESS:
            raise TimeoutError(str(work_error(status, where)))
    except OSError as error:
        hint = f"Try `ping -I {way.gid.netdev or way.gid.address}` to the peer, and run `kvferry doctor` on its host."
        what = f"the peer's RDMA device is unreachable from {way.adapter.port} ({way.gid})"
        raise PeerUnavailableError(what, where=where, why=str(error), hint=hint) from error


def _describe_remote_regions(regions: tuple[RegionInfo, ...], rail: RailInfo) -> list[Remote]:
    if len(rail.keys) != len(regions):
        raise ProtocolError(f"the peer sent {len(rail.keys)} rkeys for {len(regions)} regions")
    return [(address, info.size, key, info.readable) for info, (address, key) in zip(regions, rail.keys, strict=True)]
