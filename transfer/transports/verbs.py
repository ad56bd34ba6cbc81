"""The RDMA transport: NICs move KV pages with one-sided operations and no CPU copy.

Each connection to a peer, called a *rail*, consists of a queue pair and a TCP socket. KV travels only over the queue pair. The
socket carries the handshake, control messages and the rkeys of each transfer's destination blocks. Its closure signals that the
peer has died.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address

import numpy as np

from kvferry.clock import Clock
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
from kvferry.transfer.native.verbs import connect_verbs, try_pair
from kvferry.transfer.protocol.wire import Hello, Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.send.connect import dial, greet, reached, unreached
from kvferry.transfer.transports.native_link import NativeTransport
from kvferry.transfer.transports.verbs_link import RdmaLink
from kvferry.transfer.verbs.adapters import Ways
from kvferry.transfer.verbs.address import PortGid, QueueAddress
from kvferry.transfer.verbs.connection import Queue, sending_queue
from kvferry.transfer.verbs.device import Gid, IPAddress, Port
from kvferry.transfer.verbs.failover import Detour
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error
from kvferry.transfer.verbs.routes.search import RouteSearch
from kvferry.transfer.verbs.served import SLOT_BYTES
from kvferry.transfer.verbs.way import Way
from kvferry.types import NodeAddress, Path

__all__ = ["RdmaLink", "RdmaTransport"]

_PROBE_SECONDS = 2.0
"""Timeout for the RDMA write that tests a new queue pair.

It is long enough for the NIC's retransmissions, and short enough to leave time to try another way to reach the peer.
"""
_SHORT_PROBE_SECONDS = 0.6
"""The same timeout on a host that has other ports to try. It allows a ConnectX NIC one retransmission."""
_DETOUR_SECONDS = 1.0
_MAX_ATTEMPT = 0xFFFF
"""The limit of the counters of connection attempts and of failed attempts that an RDMA handshake carries."""
_MAX_SEARCHES = 2048


class RdmaTransport(NativeTransport):
    """Connects to each peer with up to ``rails`` queue pairs, spread over the best ports that can reach it."""

    path = Path.RDMA

    def __init__(self, identity: Identity, regions: Regions, rails: int, clock: Clock) -> None:
        super().__init__(identity, regions)
        self._rails = rails
        self._clock = clock
        self._lock = threading.Lock()
        # Maps each peer to the object that tests RDMA routes to it, ordered from the least to the most recently used.
        self._searches: dict[NodeAddress, RouteSearch] = {}

    @property
    def is_absent(self) -> bool:
        """Whether the host has never had an RDMA port. If so, using TCP is normal and is not reported as a fallback."""
        adapters = self._regions.adapters
        return not (adapters or adapters.explain())

    def find_route(self, endpoint: DataEndpoint, target: NodeAddress) -> tuple[bool, str]:
        """Start any due background tests of RDMA routes to a peer.

        Return whether connecting over RDMA is worth trying now, and the reason why no route works, or "" if none is known.
        """
        if not self._regions.adapters:
            return False, self._regions.adapters.explain()
        search = self._get_search(endpoint, target)
        search.advance()
        return search.has_route(), search.explain()

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> RdmaLink:
        """Open a link to ``target`` within ``seconds``. An RDMA set-up failure on either side raises PeerUnavailableError."""
        return self._connect(endpoint, target, seconds, "")

    def connect_rail(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float, port: str) -> RdmaLink:
        """Open a link with a single queue pair that stays on the local ``port``, such as ``mlx5_0/1``, to test that port."""
        return self._connect(endpoint, target, seconds, port)

    def close(self) -> None:
        super().close()
        with self._lock:
            for search in self._searches.values():
                search.stop()

    def _get_search(self, endpoint: DataEndpoint, target: NodeAddress) -> RouteSearch:
        with self._lock:
            search = self._searches.pop(target, None) or self._create_search(endpoint, target, is_probe=False)
            self._searches[target] = search
            if len(self._searches) > _MAX_SEARCHES:
                del self._searches[next(iter(self._searches))]
        return search

    def _create_search(self, endpoint: DataEndpoint, target: NodeAddress, *, is_probe: bool) -> RouteSearch:
        return RouteSearch(self._identity, self._regions.adapters, endpoint, target, self._clock, is_probe=is_probe)

    def _connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float, only_port: str) -> RdmaLink:
        search = self._create_search(endpoint, target, is_probe=True) if only_port else self._get_search(endpoint, target)
        with _allow_fallback(target):
            ports = self._regions.adapters.require_ports()
            if search.is_hopeless():
                search.advance()
                hint = "Test it with `kvferry doctor --listen 0.0.0.0:7900` there and `kvferry doctor --peer HOST:7900` here."
                raise ConfigError("no route to the peer works", why=search.explain(), hint=hint)
            num_spare = 0 if only_port else len(ports) - 1
            # If this host has other ports to try, shorten the timeout of the test write that verifies a new queue pair. A dead
            # port must be detected within the first half of the connect timeout, after which no other port is tried.
            probe_seconds = _SHORT_PROBE_SECONDS if num_spare else _PROBE_SECONDS
            link = _Dialer(self._identity, self._regions, self._clock, endpoint, target, search, only_port, probe_seconds).link
        # Allow at least one retry, because the peer may have other ports to try even if this host has only one.
        link.connect(1 if only_port else self._rails, seconds, spare=0 if only_port else max(1, num_spare))
        self._links.add(link)
        return link


@dataclass(eq=False)
class _Dialer:
    """Creates an RDMA link to a peer, and connects its queue pairs, all on the local ``only_port`` if set."""

    identity: Identity
    regions: Regions
    clock: Clock
    endpoint: DataEndpoint
    target: NodeAddress
    search: RouteSearch
    only_port: str
    probe_seconds: float

    def __post_init__(self) -> None:
        adapters = self.regions.adapters
        self._token = ""
        # Numbers the link's handshakes. Number 0 starts a new link at the peer.
        self._num_attempts = 0
        # The peer's TCP address that last accepted a handshake. The handshakes of the link's further queue pairs use it too.
        self._last_reached = self.endpoint
        native_link = connect_verbs(self.regions.endpoint)
        self.link = RdmaLink(
            native_link,
            self.target,
            self._join,
            self.clock,
            adapters.uses,
            steering=adapters.steering,
            search=self.search,
            list_ports=self._list_ports,
            join_detour=None if self.only_port else self._join_detour,
        )

    def _list_ports(self) -> list[Port]:
        return [port for port in self.regions.adapters.ports if self.only_port in ("", str(port))]

    def _choose(self, peer: IPAddress, ways: Ways) -> tuple[Port, Gid]:
        if not (allowed := [way for way in ways if self.only_port in ("", str(way[0]))]):
            raise ConfigError(f"{self.only_port} cannot reach {peer}", why="it is not open, or has no GID")
        self.search.peer_ip = peer
        return self.link.choose(allowed, peer)

    def _join(self, rail: int, timeout: float) -> None:
        # Each attempt to connect the first queue pair uses a new link ID, because the peer discards the link of a failed attempt.
        if rail == 0:
            self._token = secrets.token_hex(8)
            self._num_attempts = 0
        self._connect_rail(timeout, is_failover=rail > 0 and not self.link.left())

    def _join_detour(self, detour: Detour) -> None:
        self._connect_rail(_DETOUR_SECONDS, detour, is_failover=True)

    def _open_way(self, peer: IPAddress, detour: Detour | None) -> contextlib.AbstractContextManager[Way]:
        if detour is not None:
            return self.regions.adapters.use(detour.source)
        seed = f"{self.identity.address.node} {self.target.node}"
        return self.regions.adapters.toward(peer, partial(self._choose, peer), seed)

    def _connect_rail(self, timeout: float, detour: Detour | None = None, *, is_failover: bool) -> None:
        """Connect one queue pair. A failover has no time to find out whether the fabric's rails reach each other."""
        steering = self.regions.adapters.steering
        destination = self._last_reached
        self._last_reached = self.endpoint
        with (
            _allow_fallback(self.target),
            dial(destination, self.target, Path.RDMA, timeout) as sock,
            self._open_way(ip_address(sock.getpeername()[0]), detour) as way,
            self.link.trying(way.adapter.port) as (on_port, on_link),
            contextlib.ExitStack() as cleanup,
        ):
            queue = sending_queue(way.adapter, self._token)
            cleanup.callback(queue.close)
            address = replace(
                queue.address(way.gid),
                num_failures=on_port & _MAX_ATTEMPT,
                num_link_failures=on_link & _MAX_ATTEMPT,
                keeps_rail=is_failover or bool(self.only_port) or not steering.may_cross_rails(self.clock.now()),
            )
            address = self.search.guide(address)
            if detour is not None:
                address = detour.guide(address)
            self._add_rail(sock, queue, way, address, timeout, is_failover=is_failover)
            cleanup.pop_all()

    def _add_rail(
        self, sock: socket.socket, queue: Queue, way: Way, address: QueueAddress, timeout: float, *, is_failover: bool
    ) -> None:
        checksums = not self.regions.has_device_memory
        hello = Hello(self.identity, Path.RDMA, self._token, self._num_attempts, (), address, checksums=checksums)
        self._num_attempts = self._num_attempts % _MAX_ATTEMPT + 1
        with self._record_failure(address.key, None):
            welcome = greet(sock, hello, [], self.target, timeout)
        self._last_reached = reached(self.endpoint, sock)
        if (rail := welcome.rail) is None:
            raise ProtocolError("the peer's handshake response has no queue pair")
        self.search.record_addresses(welcome.addresses)
        with self._record_failure(address.key, rail.queue.key):
            queue.connect(rail.queue, way.gid)
            _probe_rail(queue, way, rail.mailbox, self.target, min(timeout, self.probe_seconds))
        offered_ports = {rail.queue.port}
        if not (is_failover or address.num_link_failures):  # In those cases, the peer does not choose by its GPU.
            offered_ports.update(each.port for each in welcome.addresses if each.key not in address.excluded)
        self.link.add_rail(sock.fileno(), queue, way, rail.mailbox, rail.queue, offered_ports)

    @contextlib.contextmanager
    def _record_failure(self, source: PortGid, destination: PortGid | None) -> Iterator[None]:
        """Record a connection error against this pair of local and remote RDMA addresses, if another pair might work."""
        try:
            yield
        except (ConfigError, InternalError, PeerUnavailableError) as error:
            if not isinstance(error, PeerUnavailableError) or unreached(error):
                self.search.record_failure(source, destination, f"{error.what}: {error.why}")
            raise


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

    The test write fills one MTU because a switch may drop only large packets. It goes to the peer's buffer for write
    notifications (its mailbox), which the peer does not read until notified.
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
