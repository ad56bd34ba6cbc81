"""Server side of the data-plane handshake, and the registry of inbound links.

The handshake runs in Python, and occupies no thread while it waits for the peer. The native endpoint then takes over the
connection, and checks every write against the byte ranges that peers may write.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from kvferry import security
from kvferry.common import open_files
from kvferry.common.logs import shown
from kvferry.common.refusals import Refused
from kvferry.errors import (
    InternalError,
    KvferryError,
    LayoutMismatchError,
    PeerUnavailableError,
    PermissionDeniedError,
    ProtocolError,
    Stage,
    VersionMismatchError,
    Where,
)
from kvferry.layout import Layout
from kvferry.node import Refusal
from kvferry.transfer.native.verbs import end_served_rail, serve_verbs, served_rails
from kvferry.transfer.plan import require_compatible, require_same_fingerprint
from kvferry.transfer.protocol.authentication import MIXED_HINT, authenticate_client_in_steps
from kvferry.transfer.protocol.sockets import (
    FRAME_SECONDS,
    close_all,
    discard_some,
    hang_up,
    read_frame,
    read_frame_with_descriptors,
    send_all,
    send_with_descriptors,
    set_options,
)
from kvferry.transfer.protocol.steps import Steps, Wait, wait_for_frame
from kvferry.transfer.protocol.wire import MAX_REGIONS, Hello, Identity, RailInfo, Refuse, StartTls, Welcome, encode, is_prober
from kvferry.transfer.receive.surveys import serve_survey
from kvferry.transfer.regions import Memory, Regions, peer_memories
from kvferry.transfer.transports.shm import peer_process
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.served import ServedRail
from kvferry.transfer.verbs.way import list_rails_to_end
from kvferry.types import Path, Verify

log = logging.getLogger(__name__)

_LINGER_SECONDS = 1.0
_MAX_LINGER_BYTES = 1 << 20
_RING_DESCRIPTORS = 3


@dataclass(frozen=True, slots=True)
class Peer:
    """The initiator of an inbound link. ``token`` is its ID for the link; ``checksums`` is whether it sends checksums."""

    identity: Identity
    path: Path
    token: str
    checksums: bool = True

    def where(self, stage: Stage = Stage.HANDOFF) -> Where:
        return Where(stage=stage, peer=str(self.identity.address), path=self.path)


class Peers:
    """Thread-safe registry of the links that peers have opened to this process's transfer endpoint, and of those peers."""

    def __init__(self, regions: Regions) -> None:
        self._endpoint = regions.endpoint
        self._adapters = regions.adapters
        self._lock = threading.Lock()
        self._peers: dict[int, Peer] = {}
        # A link to a peer can consist of several connections, which all present the same peer-chosen ID. This maps that ID to the
        # local link ID, so that later connections join the right link.
        self._links: dict[str, int] = {}
        # The inbound RDMA queue pairs (rails), by link ID and then by their number within the link.
        self._rails: dict[int, dict[int, ServedRail]] = {}
        # A shared-memory link can end before its handshake has added it to _peers. Its ID is then recorded here, so that the
        # handshake does not add an entry that nothing would ever remove.
        self._ended_early: set[int] = set()
        self._adapters.subscribe(self)

    def __len__(self) -> int:
        with self._lock:
            return len(self._peers)

    def serve_shm(self, peer: Peer, sock: socket.socket, ring: tuple[int, int, int], memories: list[Memory]) -> None:
        """Serve a shared-memory link over ``sock`` and the ``ring`` descriptors, which the caller still owns.

        Raises:
            ProtocolError: The peer's descriptors are unusable.
        """
        try:  # Mapping a large region is slow, so do it outside the lock.
            link = self._endpoint.serve_shm(sock.fileno(), *ring, memories)
        except (OSError, ValueError) as error:
            raise ProtocolError(
                "cannot create a shared-memory link from the peer's descriptors", where=peer.where(Stage.CONNECT), why=str(error)
            ) from error
        with self._lock:
            if link in self._ended_early:
                self._ended_early.remove(link)
            else:
                self._peers[link] = peer

    def serve_tcp(self, peer: Peer, stream: int, sock: socket.socket) -> None:
        """Serve the TCP connection ``sock`` as part of a link, which is a group of connections from one peer.

        ``stream`` is the connection's number in the link, and 0 starts a new link. The caller must still close ``sock``.

        Raises:
            ProtocolError: ``stream`` is 0 but the link already exists, or the link belongs to another peer.
            PeerUnavailableError: The link has ended.
        """
        self._serve(peer, stream, lambda link: self._endpoint.serve_tcp(link, sock.fileno()))

    def serve_rdma(self, peer: Peer, stream: int, sock: socket.socket, queue: QueueAddress) -> RailInfo:
        """Accept an RDMA connection from a peer, and return the parameters that the peer needs to connect its queue pair.

        A link to a peer can consist of several connections, which ``stream`` numbers. Number 0 starts a new link, and the others
        join it.

        Raises:
            ConfigError: No local device can reach the peer.
            OverloadedError: The link already has a connection, and other links need the remaining device capacity.
        """
        self._close_failed_rails(peer.token)
        with self._adapters.accept(queue, peer.identity.address.node) as route:
            rail = ServedRail(route, queue, f"{peer.identity.address} {peer.token}")

        def serve(link: int) -> int:
            link, number = serve_verbs(
                self._endpoint, link, sock.fileno(), rail.pair, rail.regions, rail.mailbox, rail.key_policy
            )
            self._rails.setdefault(link, {})[number] = rail
            return link

        try:
            # Read the queue pair's parameters before passing it to the native endpoint, after which another thread may close it.
            info = rail.info()
            self._serve(peer, stream, serve)
        except BaseException:
            rail.close()
            raise
        return info

    def review_rails(self) -> None:
        """Disconnect the inbound queue pairs that no longer work because a local RDMA port or address has changed.

        Their senders then fail over at once, instead of waiting for a timeout. This also frees the queue pairs whose connections
        have already ended.
        """
        ended = []
        with self._lock:
            for link, rails in self._rails.items():
                ended += self._pop_rails(link, served_rails(self._endpoint, link))
                for number in list_rails_to_end({number: rail.check() for number, rail in rails.items()}):
                    end_served_rail(self._endpoint, link, number)
        for rail in ended:
            rail.close()

    def _close_failed_rails(self, token: str) -> None:
        """Close the failed RDMA queue pairs of the link with the ID ``token``, to free device resources for replacements."""
        with self._lock:
            link = self._links.get(token)
            removed = self._pop_rails(link, served_rails(self._endpoint, link)) if link is not None else []
        for rail in removed:
            rail.close()

    def _pop_rails(self, link: int, keep: Sequence[int] = ()) -> list[ServedRail]:
        """Remove and return a link's inbound RDMA queue pairs (rails), except those whose numbers are in ``keep``.

        The caller must close them after releasing the lock, because closing may block in the device.
        """
        rails = self._rails.get(link, {})
        return [rails.pop(number) for number in rails.keys() - set(keep)]

    def _serve(self, peer: Peer, stream: int, serve: Callable[[int], int]) -> None:
        with self._lock:
            link = self._links.get(peer.token)
            if stream == 0:
                if link is not None:
                    raise ProtocolError("the peer tried to open a link that already exists", where=peer.where(Stage.CONNECT))
                link = serve(0)
                self._links[peer.token] = link
                self._peers[link] = peer
                return
            if link is None:
                raise _link_closed_error(peer)
            if self._peers[link] != peer:
                raise ProtocolError(
                    "the stream's peer does not match the peer that opened the link", where=peer.where(Stage.CONNECT)
                )
            try:
                serve(link)
            except ValueError as error:
                raise _link_closed_error(peer) from error

    def find(self, link: int) -> Peer | None:
        """Return the peer of ``link``, or None if the link is not registered."""
        with self._lock:
            return self._peers.get(link)

    def forget(self, link: int) -> Peer | None:
        """Unregister an ended link and return its peer, or None if none was recorded yet. Call this once per link."""
        with self._lock:
            removed = self._pop_rails(link)
            self._rails.pop(link, None)
            peer = self._peers.pop(link, None)
            if peer is None:
                self._ended_early.add(link)
            elif self._links.get(peer.token) == link:
                del self._links[peer.token]
        for rail in removed:
            rail.close()
        return peer

    def drop_all(self) -> None:
        """Close all inbound links. None of them writes to local memory after this returns."""
        with self._lock:
            links = list(self._peers)
        for link in links:
            self._endpoint.drop(link)


class InboundHandshake:
    """Server-side handshake for one accepted socket, which this object owns.

    Call :meth:`run` or drive :meth:`run_in_steps`, and call :meth:`stop` from any other thread. ``verify`` determines whether the
    peer must support checksums.
    """

    def __init__(
        self, sock: socket.socket, ours: Identity, regions: Regions, peers: Peers, refused: Refused, verify: Verify = Verify.OFF
    ) -> None:
        self._sock = sock
        # The transport is inferred from the socket type for now. RDMA handshakes also arrive over TCP, so the peer's HELLO frame
        # may change it to RDMA.
        self._path = Path.SHM if sock.family == socket.AF_UNIX else Path.TCP
        self._identity = ours
        self._regions = regions
        self._peers = peers
        self._count_refusal = refused
        self._verify = verify
        self._peer_name: str | None = None
        self._is_probe = False
        self._is_served = False
        self._credentials = security.get_credentials()
        # The local address, KV layout and model fingerprint to send to a peer whose handshake is rejected. Under mTLS, this is
        # None until the peer has authenticated.
        self._disclosed = None if self._credentials else ours

    def run_in_steps(self) -> Steps[None]:
        """Perform the handshake as a generator that yields before each read, so that waiting needs no thread."""
        try:
            set_options(self._sock)
            if self._credentials is None or (yield from self._authenticate(self._credentials)):
                yield wait_for_frame(FRAME_SECONDS)
                self._handshake()
        except OSError as error:
            log.debug("connection lost during handshake %s", shown(where=self._where(), why=error))
            # Count this as an incomplete handshake, unless the socket has already been passed to the native data path, which
            # counts the disconnect itself.
            if not self._is_served:
                self._count_refusal(Refusal.INCOMPLETE)
        except PeerUnavailableError as error:
            log.debug("could not accept connection %s", shown(peer=self._peer_name, error=error))
            yield from self._refuse(error)
        except KvferryError as error:
            # Log rejected link probes only at debug level. They try unreachable RDMA ports on purpose, and report their own
            # failures.
            level = logging.DEBUG if self._is_probe else logging.WARNING
            log.log(level, "connection rejected %s", shown(peer=self._peer_name, error=error))
            yield from self._refuse(error)
        # Log the error here, because the handshake runs on a background thread that has no caller to raise it to.
        except Exception as error:
            log.exception("unexpected error during handshake %s", shown(where=self._where()))
            yield from self._refuse(
                InternalError("data-plane handshake failed", where=self._where(), why=f"{type(error).__name__}: {error}")
            )
        finally:
            self._sock.close()

    def stop(self) -> None:
        """Interrupt :meth:`run`. Safe to call from any thread, even after it has returned."""
        hang_up(self._sock)

    def _where(self) -> Where:
        return Where(stage=Stage.CONNECT, peer=self._peer_name, path=self._path)

    def _authenticate(self, credentials: security.CredentialSource) -> Steps[bool]:
        """Require the peer to prove by mTLS that it is a sidecar. Return False if it disconnects without sending anything.

        File descriptors that the peer sends before it has authenticated are not received, so the kernel discards them.
        """
        yield wait_for_frame(FRAME_SECONDS)
        frame = read_frame(self._sock, first_seconds=FRAME_SECONDS)
        address = self._identity.address
        if frame is None:
            return False
        self._peer_name = None if self._path is Path.SHM else self._sock.getpeername()[0]
        if not isinstance(frame, StartTls):
            # A REFUSE frame carries a KV layout and a model fingerprint. This peer has not authenticated, so send its own values
            # back instead of revealing the local model's.
            if isinstance(frame, Hello):
                self._disclosed = replace(frame.identity, address=address)
            raise PermissionDeniedError("the data port requires mTLS", why="no certificate was presented", hint=MIXED_HINT)
        name = f"{address.node}@{address.incarnation}"
        yield from authenticate_client_in_steps(self._sock, credentials.get(), [security.PeerRole.SIDECAR], name, FRAME_SECONDS)
        self._disclosed = self._identity
        return True

    def _handshake(self) -> None:
        frame, fds = read_frame_with_descriptors(self._sock, FRAME_SECONDS, _RING_DESCRIPTORS + MAX_REGIONS)
        try:
            if frame is None:  # A port probe: the client closed without sending data.
                return
            if isinstance(frame, StartTls):
                raise ProtocolError("unexpected request for mTLS", where=self._where(), hint=MIXED_HINT)
            if not isinstance(frame, Hello):
                raise ProtocolError("the first frame on a data connection must be HELLO", where=self._where())
            self._peer_name = str(frame.identity.address)
            self._is_probe = is_prober(frame.identity.address)
            self._validate_hello(frame, fds)
            if frame.survey is not None:
                serve_survey(self._sock, self._identity, self._regions.adapters, frame.survey)
                return
            rail = self._serve(frame, fds)
            self._is_served = True
            addresses = self._regions.adapters.list_addresses() if rail else ()
            welcome = encode(Welcome(self._identity, rail, addresses=addresses))
        finally:
            close_all(fds)
        # WELCOME can still be sent here although the native endpoint already serves the socket. The endpoint only writes replies,
        # and the peer sends nothing until it has read WELCOME.
        send_with_descriptors(self._sock, welcome, [])

    def _validate_hello(self, hello: Hello, fds: list[int]) -> None:
        path_matches = hello.path in ((Path.SHM,) if self._path is Path.SHM else (Path.TCP, Path.RDMA))
        num_rdma_parts = (hello.queue is not None) + (hello.survey is not None)
        if not path_matches or bool(fds) != (self._path is Path.SHM) or num_rdma_parts != int(hello.path is Path.RDMA):
            why = f"path {hello.path.value}, {len(fds)} descriptors"
            raise ProtocolError("HELLO is not valid for this socket type", where=self._where(), why=why)
        self._path = hello.path
        if self._regions.has_device_memory and hello.path is not Path.RDMA:
            raise ProtocolError("device memory can be written only by RDMA", where=self._where())
        require_same_fingerprint(self._identity.fingerprint, hello.identity.fingerprint, str(hello.identity.address))
        require_compatible(self._identity.layout, hello.identity.layout, str(hello.identity.address))
        _require_common_shard(self._identity.layout, hello.identity.layout, self._where())
        if hello.is_extra and open_files.is_reserved(2 * self._sock.fileno()):  # Half of the files stay free for new links.
            raise open_files.create_limit_error("the receiving sidecar")
        if not hello.checksums:
            self._handle_missing_checksums(hello)

    def _handle_missing_checksums(self, hello: Hello) -> None:
        """Handle a peer that sends no checksums: raise VersionMismatchError with --verify=full, or warn with --verify=sampled."""
        if self._verify is Verify.FULL:
            raise VersionMismatchError(
                "the peer does not send page checksums",
                where=self._where(),
                why="it uses GPUDirect, but this sidecar runs with --verify=full",
                hint="Use --verify=sampled on this sidecar.",
            )
        # A peer's link can have several connections. Warn about its missing checksums only on the first.
        if self._verify is Verify.SAMPLED and hello.stream == 0 and not self._regions.has_device_memory:
            log.warning("skipping checksum verification for peer %s", shown(peer=self._peer_name, why="it sends no checksums"))

    def _serve(self, hello: Hello, fds: list[int]) -> RailInfo | None:
        # Transfers into GPU memory never use checksums. For those, treat every peer as supporting checksums, so that none gets
        # the special handling for peers that do not.
        peer = Peer(hello.identity, self._path, hello.link, hello.checksums or self._regions.has_device_memory)
        if hello.queue is not None:
            return self._peers.serve_rdma(peer, hello.stream, self._sock, hello.queue)
        if self._path is Path.TCP:
            self._peers.serve_tcp(peer, hello.stream, self._sock)
            return None
        if len(fds) < _RING_DESCRIPTORS:
            raise ProtocolError(f"HELLO has only {len(fds)} descriptors", where=self._where(), why="a shared-memory ring needs 3")
        ring = (fds[0], fds[1], fds[2])
        files = fds[_RING_DESCRIPTORS:]
        if not all(_is_eventfd(fd) for fd in ring[1:]):
            raise ProtocolError("the ring's notification descriptors are not eventfds", where=self._where())
        memories = peer_memories(hello.regions, files, peer_process(self._sock))
        self._peers.serve_shm(peer, self._sock, ring, memories)
        return None

    def _refuse(self, error: KvferryError) -> Steps[None]:
        """Count the rejection, send REFUSE and drain the socket. Closing with unread data could discard the REFUSE frame."""
        self._count_refusal(error.reason)
        try:
            if self._disclosed is not None:
                send_all(self._sock, [memoryview(encode(Refuse(self._disclosed, error)))])
            self._sock.shutdown(socket.SHUT_WR)
            deadline = time.monotonic() + _LINGER_SECONDS
            num_left = _MAX_LINGER_BYTES
            while num_left > 0 and (seconds := deadline - time.monotonic()) > 0:
                yield Wait(deadline)
                num_left -= discard_some(self._sock, seconds)
        except (OSError, ProtocolError):
            # The refusal is best-effort. The peer may have disconnected, draining the socket may have timed out, or the peer's
            # own identity, which the REFUSE frame can echo, may be too large to encode.
            return


def _require_common_shard(ours: Layout, theirs: Layout, where: Where) -> None:
    """Require the peer to hold some of this rank's layers and heads."""
    if not ours.shard & theirs.shard:
        raise LayoutMismatchError(
            "the peer's rank holds a different shard of the model",
            where=where,
            why=f"{ours.shard} locally; {theirs.shard} on the peer",
            hint="Send each ticket only to ranks that hold some of its layers and KV heads.",
        )


def _is_eventfd(fd: int) -> bool:
    return os.readlink(f"/proc/self/fd/{fd}") == "anon_inode:[eventfd]"  # noqa: PTH115 - the target is not a path


def _link_closed_error(peer: Peer) -> PeerUnavailableError:
    return PeerUnavailableError("the receiver has already closed the link", where=peer.where(Stage.CONNECT))
