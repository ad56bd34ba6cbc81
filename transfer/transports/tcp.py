"""TCP transport. A link has one or more connections (streams), and a failed stream reconnects while the others continue."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass

from kvferry.clock import Clock
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.transfer.protocol.sockets import is_same_host
from kvferry.transfer.protocol.wire import Hello, Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.send.connect import dial, greet, reached
from kvferry.transfer.transports.native_link import NativeTransport
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.transfer.transports.tcp_rails import TcpRails
from kvferry.transfer.transports.tuned_link import TunedLink
from kvferry.types import NodeAddress, Path

__all__ = ["TcpOptions", "TcpTransport"]

MAX_STREAMS = 64
DEFAULT_STREAMS = 2
# Half of what a target accepts, so that all streams can reconnect before it has noticed that they failed.
DEFAULT_MAX_STREAMS = MAX_STREAMS // 2


@dataclass(frozen=True, slots=True)
class TcpOptions:
    """Settings of the TCP transport.

    Attributes:
        streams: Number of connections per peer.
        sources: Local addresses, one per NIC, assigned to streams round-robin. If empty, the kernel chooses.
        on_connect: Called with the peer's node name and the socket of each new stream.
        rails: If set, it supplies the local addresses instead of ``sources``, and can move open connections off a faulty NIC.
        stalls: If set, it fails the links to a peer to which TCP makes no progress.
        max_streams: If set, a link to another host measures its rate, keeps its sockets' queues short, and grows from ``streams``
            up to this number of connections if that makes it faster.
    """

    streams: int = DEFAULT_STREAMS
    sources: tuple[str, ...] = ()
    on_connect: Callable[[str, socket.socket], None] | None = None
    rails: TcpRails | None = None
    stalls: StallWatch | None = None
    max_streams: int | None = None

    def __post_init__(self) -> None:
        """Raise ConfigError if the stream count is out of range."""
        if not 1 <= self.streams <= MAX_STREAMS:
            raise ConfigError(
                f"cannot use {self.streams} streams per peer",
                why=f"the valid range is 1 to {MAX_STREAMS}",
                hint="Change --streams.",
            )


class TcpTransport(NativeTransport):
    path = Path.TCP

    def __init__(self, identity: Identity, regions: Regions, options: TcpOptions, clock: Clock) -> None:
        super().__init__(identity, regions)
        self._options = options
        self._clock = clock
        self._stalls = options.stalls or StallWatch()

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> ReconnectingLink:
        if error := self._stalls.find_error(endpoint.tcp):
            raise error
        token = secrets.token_hex(8)
        native_link = self._regions.endpoint.connect_tcp()
        sources = (self._options.rails or TcpRails(self._options.sources)).open_link(target.node)
        resolved: dict[str, DataEndpoint] = {}  # Maps each source address to the peer address that last worked from it.
        is_remote = False

        def connect_stream(stream: int, timeout: float) -> None:
            if stream >= self._options.streams:  # Short deadlines can close each connection before its stall shows.
                self._stalls.suspect(endpoint.tcp)
            open_stream(Hello(self._identity, Path.TCP, token, stream, ()), sources.choose(stream), timeout)

        def connect_extra(position: int, timeout: float) -> None:
            stream = self._options.streams  # Any number but 0 joins the link, and a count of probes would outgrow 16 bits.
            open_stream(Hello(self._identity, Path.TCP, token, stream, (), is_extra=True), sources.choose(position), timeout)

        def open_stream(hello: Hello, source: str, timeout: float) -> None:
            nonlocal is_remote
            with dial(resolved.pop(source, endpoint), target, Path.TCP, timeout, source) as sock:
                greet(sock, hello, [], target, timeout)
                resolved[source] = reached(endpoint, sock)
                is_remote = not is_same_host(sock)
                native_link.add_stream(sock.fileno())
                sources.add(sock, source)
                self._stalls.watch(endpoint.tcp, sock, link)
                if self._options.on_connect:
                    self._options.on_connect(target.node, sock)

        max_streams = self._options.max_streams or 0
        link: ReconnectingLink
        if max_streams:
            link = TunedLink(native_link, target, connect_stream, connect_extra, self._clock)
        else:
            link = ReconnectingLink(native_link, target, Path.TCP, connect_stream, self._clock)
        try:
            link.connect(self._options.streams, seconds)
        except PeerUnavailableError:
            self._stalls.suspect(endpoint.tcp)
            raise
        if is_remote and isinstance(link, TunedLink):
            link.start_tuning(max_streams)
        self._links.add(link)
        return link
