"""Client side of the data-plane handshake: connect to a sidecar and verify its incarnation, layout and fingerprint."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn

from kvferry import security
from kvferry.errors import (
    ConfigError,
    InternalError,
    KvferryError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    PermissionDeniedError,
    ProtocolError,
    Stage,
    Where,
)
from kvferry.handoff import DataEndpoint
from kvferry.transfer.plan import require_compatible, require_same_fingerprint
from kvferry.transfer.protocol.authentication import authenticate_server
from kvferry.transfer.protocol.sockets import (
    close_all,
    limit_sends,
    parse_host_port,
    read_frame_with_descriptors,
    send_with_descriptors,
    set_options,
)
from kvferry.transfer.protocol.wire import MAX_REGIONS, Hello, Identity, Refuse, StartTls, Welcome, encode, name_target
from kvferry.types import Incarnation, NodeAddress, NodeId, Path


class OtherNodeError(PeerUnavailableError):
    """A different node is listening at the peer's address."""


def dial(endpoint: DataEndpoint, target: NodeAddress, path: Path, seconds: float, source: str = "") -> socket.socket:
    """Return a socket connected to the peer: a Unix socket for shm, otherwise TCP, bound to ``source`` if given.

    Raises:
        PeerUnavailableError: The connection failed or took longer than ``seconds``.
    """
    try:
        sock = _dial_unix(endpoint.unix, seconds) if path is Path.SHM else _dial_tcp(endpoint.tcp, seconds, source)
    except (OSError, ValueError) as error:
        address = endpoint.unix if path is Path.SHM else endpoint.tcp
        raise PeerUnavailableError(
            f"the peer cannot be reached at {address}" + (f" from {source}" if source else ""),
            where=Where(stage=Stage.CONNECT, peer=str(target), path=path),
            why=str(error),
            hint="Check that its sidecar is running and that this host can reach the address.",
        ) from error
    set_options(sock)
    return sock


def reached(endpoint: DataEndpoint, sock: socket.socket) -> DataEndpoint:
    """Return ``endpoint`` with the numeric address that ``sock`` connected to, because a host name may have several."""
    try:
        host, port = socket.getnameinfo(sock.getpeername(), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
    except OSError:  # The socket is already disconnected, which the first I/O call will report.
        return endpoint
    return replace(endpoint, tcp=f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def greet(sock: socket.socket, hello: Hello, fds: Sequence[int], target: NodeAddress, seconds: float) -> Welcome:
    """Authenticate if mTLS is on, send HELLO with ``fds`` attached, and validate the response.

    Raises:
        PeerUnavailableError: The peer did not respond, authentication failed, or it is not the incarnation ``target``.
        LayoutMismatchError: The KV layouts are incompatible.
        FingerprintMismatchError: The model fingerprints differ.
        KvferryError: The peer rejected the handshake for another reason.
    """
    where = Where(stage=Stage.CONNECT, peer=str(target), path=hello.path)
    deadline = time.monotonic() + seconds
    try:
        if (credentials := security.get_credentials()) is not None:
            _authenticate(sock, credentials, hello.identity.address, target, where, seconds)
            seconds = deadline - time.monotonic()
        send_with_descriptors(sock, encode(replace(hello, target=name_target(target))), fds)
        response, peer_fds = read_frame_with_descriptors(sock, seconds, MAX_REGIONS)
    except OSError as error:
        hint = "Check whether its sidecar is stalled or overloaded."
        raise PeerUnavailableError("the peer did not respond to the handshake", where=where, why=str(error), hint=hint) from error
    except KvferryError as error:
        placed(error, where)
        raise
    if peer_fds:
        close_all(peer_fds)
        raise ProtocolError("the peer attached descriptors to its response", where=where)
    if response is None:
        hint = "Check the peer sidecar's log for the cause."
        raise PeerUnavailableError("the peer closed the connection during the handshake", where=where, hint=hint)
    if isinstance(response, Refuse):
        _raise_refusal(hello.identity, response.identity, target, where, response.error)
    if isinstance(response, Welcome):
        _verify_identity(hello.identity, response.identity, target, where)
        return response
    raise ProtocolError(f"unexpected {type(response).__name__} frame in response to HELLO", where=where)


def unreached(error: PeerUnavailableError) -> bool:
    """Return whether ``error`` is a connectivity or device set-up failure, which a retry or another path may avoid."""
    retryable = (OSError, ValueError, ConfigError, MemoryUnavailableError, OverloadedError, InternalError)
    return isinstance(error.__cause__, retryable)


def placed(error: KvferryError, where: Where) -> KvferryError:
    """Add context to ``error`` and return it. ``where`` supplies the failed stage, peer and transport if the error lacks them."""
    own = error.where
    error.where = Where(own.stage or where.stage, own.peer or where.peer, own.path or where.path, own.elapsed)
    return error


def _dial_tcp(address: str, seconds: float, source: str) -> socket.socket:
    """Try each resolved address in order, dividing the remaining time equally among the untried ones."""
    deadline = time.monotonic() + seconds
    candidates = socket.getaddrinfo(*parse_host_port(address), type=socket.SOCK_STREAM)
    failure = OSError("the host name resolved to no addresses")
    for num_left, (family, kind, protocol, _, sockaddr) in zip(range(len(candidates), 0, -1), candidates, strict=True):
        try:
            sock = socket.socket(family, kind, protocol)
        except OSError as error:  # This host does not support the address family, such as IPv6.
            failure = error
            continue
        try:
            sock.settimeout(max(0.001, (deadline - time.monotonic()) / num_left))
            if source:
                sock.bind((source, 0))
            sock.connect(sockaddr)
            sock.settimeout(None)
        except OSError as error:
            sock.close()
            failure = error
        else:
            return sock
    raise failure


def _dial_unix(address: str, seconds: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        limit_sends(sock, seconds)  # The send timeout also limits how long connect() waits when the listen backlog is full.
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


def _authenticate(
    sock: socket.socket,
    credentials: security.CredentialSource,
    ours: NodeAddress,
    target: NodeAddress,
    where: Where,
    seconds: float,
) -> None:
    def check_name(name: str) -> None:
        node, _, incarnation = name.rpartition("@")
        _verify_address(ours, NodeAddress(NodeId(node), Incarnation(incarnation)), target, where)

    send_with_descriptors(sock, encode(StartTls(name_target(target))), [])
    try:
        authenticate_server(sock, credentials.get(), [security.PeerRole.SIDECAR], check_name, seconds)
    except PermissionDeniedError as error:
        # Report an authentication failure as an unavailable peer, because the request is not at fault and may succeed with
        # another.
        raise PeerUnavailableError(error.what, why=error.why, hint=error.hint) from error


def _verify_address(ours: NodeAddress, found: NodeAddress, target: NodeAddress, where: Where) -> None:
    if found != target:
        what = "the peer is not the sidecar that issued the ticket"
        hint = "Request a new ticket."
        # In a container, the socket path of a peer with our own name can lead back to us.
        if found.node != target.node or found.incarnation == ours.incarnation:
            raise OtherNodeError(what, where=where, why=f"{found} is listening at its address", hint=hint)
        raise PeerUnavailableError(what, where=where, why=f"it was restarted and is now {found}", hint=hint)


def _verify_identity(ours: Identity, theirs: Identity, target: NodeAddress, where: Where) -> None:
    _verify_address(ours.address, theirs.address, target, where)
    try:
        require_same_fingerprint(ours.fingerprint, theirs.fingerprint, str(target))
        require_compatible(ours.layout, theirs.layout, str(target))
    except KvferryError as error:
        raise placed(error, where) from None


def _raise_refusal(ours: Identity, theirs: Identity, target: NodeAddress, where: Where, error: KvferryError) -> NoReturn:
    # Describe a layout or fingerprint mismatch from this side's point of view, instead of the peer's.
    _verify_identity(ours, theirs, target, where)
    error.where = where
    raise error
