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
from kvferry.logs import shown
from kvferry.transfer.connect import dial, greet, reached, unreached
from kvferry.transfer.native.verbs import VerbsLink, connect_verbs, try_pair
from kvferry.transfer.regions import Regions
from kvferry.transfer.sockets import close_all
from kvferry.transfer.transport import Completion
from kvferry.transfer.transports.native_link import NativeTransport
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.transfer.verbs.adapters import Way, Ways
from kvferry.transfer.verbs.connection import Queue, sending_queue
from kvferry.transfer.verbs.device import Gid, Port
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error
from kvferry.transfer.verbs.port_choice import PortChoice
from kvferry.transfer.verbs.port_uses import PortUses
from kvferry.transfer.verbs.served import SLOT_BYTES
from kvferry.transfer.wire import Hello, Identity, RailInfo, RegionInfo
from kvferry.types import NodeAddress, Path

__all__ = ["RdmaLink", "RdmaTransport"]

log = logging.getLogger(__name__)

_PROBE_SECONDS = 2.0
"""Timeout for a new rail's test write. It covers the device's retransmissions and leaves time to try another path."""

Remote = tuple[int, int, int, bool]
"""A region of the target: (address, size in bytes, rkey, readable)."""


class RdmaTransport(NativeTransport):
    """Connects to each peer with up to ``rails`` queue pairs, spread over the ports that can reach it."""

    path = Path.RDMA

    def __init__(self, identity: Identity, regions: Regions, rails: int, clock: Clock) -> None:
        super().__init__(identity, regions)
        self._rails = rails
        self._clock = clock

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> RdmaLink:
        """Open a link to ``target`` within ``seconds``. An RDMA set-up failure on either side raises PeerUnavailableError."""
        with _allow_fallback(target):
            native_link = connect_verbs(self._regions.endpoint)
        adapters = self._regions.adapters
        token, num_attempts = "", 0  # The target rotates through its ports by attempt number, so failed attempts count too.
        last_reached = endpoint  # Narrowed to the address that accepted the previous connection.

        def join(rail: int, timeout: float) -> None:
            nonlocal token, num_attempts, last_reached
            if rail == 0:  # The target discards any link that an earlier attempt started.
                token, num_attempts = secrets.token_hex(8), 0
            destination, last_reached = last_reached, endpoint
            with (
                _allow_fallback(target),
                dial(destination, target, Path.RDMA, timeout) as sock,
                adapters.toward(ip_address(sock.getpeername()[0]), link.choose) as way,
                link.trying(way.adapter.port),
            ):
                queue = sending_queue(way.adapter, token)
                try:
                    hello = Hello(
                        self._identity,
                        Path.RDMA,
                        token,
                        num_attempts,
                        (),
                        queue.address(way.gid),
                        checksums=not self._regions.has_device_memory,
                    )
                    num_attempts += 1
                    welcome, stray = greet(sock, hello, [], target, timeout)
                    close_all(stray)
                    last_reached = reached(endpoint, sock)
                    if welcome.rail is None:
                        raise ProtocolError("the peer's handshake response has no queue pair")
                    queue.connect(welcome.rail.queue, way.gid)
                    _probe_rail(queue, way, welcome.rail.mailbox, target, min(timeout, _PROBE_SECONDS))
                    link.add_rail(
                        sock.fileno(), queue, way, welcome.rail.mailbox, _describe_remote_regions(welcome.regions, welcome.rail)
                    )
                except BaseException:
                    queue.close()
                    raise

        link = RdmaLink(native_link, target, join, self._clock, adapters.uses)
        link.connect(self._rails, seconds, spare=len(adapters) - 1)
        self._links.add(link)
        return link


class RdmaLink(ReconnectingLink):
    """An outgoing RDMA link. It owns its rails' queue pairs and closes each once the native link has released it.

    A failed rail reconnects on the best available port. A port whose backoff has ended gets a new rail, in addition to those
    that replaced it. Rail events and bytes sent are recorded in ``uses``.
    """

    def __init__(
        self, link: VerbsLink, target: NodeAddress, join: Callable[[int, float], None], clock: Clock, uses: PortUses
    ) -> None:
        super().__init__(link, target, Path.RDMA, join, clock)
        self._rails = link
        self._where = Where(stage=Stage.HANDOFF, peer=str(target), path=Path.RDMA)
        self._uses = uses
        self._ports = PortChoice()
        self._queues: dict[int, tuple[Queue, Port]] = {}
        self._queues_lock = threading.Lock()  # Guards _ports and _queues.

    def choose(self, ways: Ways) -> tuple[Port, Gid]:
        """Select the port and source GID for the next rail."""
        with self._queues_lock:
            return self._ports.choose(ways, self._clock.now())

    @contextlib.contextmanager
    def trying(self, port: Port) -> Iterator[None]:
        """Wrap a connection attempt on ``port``, and put the port in backoff if the attempt raises."""
        try:
            yield
        except BaseException:
            with self._queues_lock:
                self._ports.failed(port, self._clock.now())
            raise

    def add_rail(self, sock: int, queue: Queue, way: Way, mailbox: tuple[int, int, int], remote: list[Remote]) -> None:
        """Add a connected rail to the native link and take ownership of ``queue``."""
        local = [region.mr.lkey if region else 0 for region in way.regions]
        port = way.adapter.port
        with self._queues_lock:
            self._queues[self._rails.add_rail(sock, queue.qp, local, mailbox, remote)] = queue, port
            self._ports.made(port)
        self._uses.made(port)
        log.info("RDMA rail connected %s", shown(peer=self._target, port=port, gid=way.gid))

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
        now = self._clock.now()
        with self._queues_lock:
            ended = self._rails.gone_rails()
            for rail, nbytes in self._rails.carried().items():  # Read after gone_rails(), so ended rails' counts are final.
                self._uses.sent(self._queues[rail][1], nbytes)
            gone = [(*self._queues.pop(rail), WorkStatus(why)) for rail, why in ended]
            for _, port, _ in gone:
                self._ports.broke(port, now)
        for queue, port, why in gone:
            queue.close()
            self._uses.ended(port, broke=not self._stopped.is_set())
            if why is not WorkStatus.SUCCESS:
                log.warning("RDMA rail failed %s", shown(port=port, error=work_error(why, self._where)))
        return len(gone)

    def end(self) -> None:
        super().end()
        self.broke()

    def _defer_stream(self, error: PeerUnavailableError) -> bool:
        if not self.left() or not unreached(error):
            return False
        log.warning(
            "RDMA link starts with fewer rails than requested %s", shown(peer=self._target, rails=self.left(), error=error)
        )
        self._start_reconnect()
        return True

    def _is_port_back(self) -> bool:
        with self._queues_lock:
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
