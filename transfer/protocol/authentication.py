"""Authenticates both ends of a stream socket with a short TLS 1.3 session, after which the socket continues in plaintext::

    client                              server
    TLS handshake with certificates  ↔
                                     ←  its name or a denial, then close_notify
    close_notify                     →

FTPS drops TLS from its command channel in the same way. The server accepts plaintext only after the client's close_notify, which
the client sends only if the server's name is the one that it meant to reach. Without that check, a host that has taken over a
peer's old address could relay the TLS session to some other server, and then use either authenticated connection itself.

TLS records are read one at a time, so that the bytes and file descriptors that follow the session stay in the socket.
"""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import struct
import time
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from kvferry.errors import PermissionDeniedError, ProtocolError
from kvferry.security import PeerRole
from kvferry.security.credentials import Bundle, describe_tls_error
from kvferry.security.roles import Principal
from kvferry.transfer.protocol.sockets import receive_into, send_all
from kvferry.transfer.protocol.steps import Steps, Wait, run_blocking
from kvferry.transfer.protocol.wire import error_fields, read_error, validate

T = TypeVar("T")

MIXED_HINT = "Give both sides the fleet's KVFERRY_TOKEN or --mtls-dir or, on a trusted network, KVFERRY_INSECURE=1."

_RECORD_HEADER = struct.Struct("!BHH")  # A TLS record starts with its content type, version and length.
_CONTENT_TYPES = range(20, 24)
_MAX_RECORD_BYTES = 1 << 14
_TRUST_HINT = "Check that both certificates are current and that each side's ca.crt includes the other's CA."


class Cipher:
    """Encrypts and decrypts a connection that keeps using TLS after authentication.

    It is not thread-safe. Its methods raise ssl.SSLError.
    """

    def __init__(self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        """Take received bytes, and return the plaintext of all TLS records that are now complete."""
        self._incoming.write(data)
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            # OpenSSL takes one record at a time from the BIO. Asking it for one more would cost an exception on every message.
            while self._incoming.pending and (part := self._tls.read(_MAX_RECORD_BYTES)):
                parts.append(part)
        return b"".join(parts)


def authenticate_client(
    sock: socket.socket, bundle: Bundle, roles: Collection[PeerRole], name: str, seconds: float, *, keeps_tls: bool = False
) -> Cipher | None:
    """Authenticate the client of an accepted socket with TLS, and require it to have one of the permitted ``roles``.

    The server identifies itself as ``name``. If both ends set ``keeps_tls``, return the TLS session to encrypt further traffic.
    Otherwise return None, and the connection continues in plaintext.

    Raises:
        PermissionDeniedError: Either end rejected the other.
        OSError: The client disconnected, or took longer than ``seconds``.
    """
    return run_blocking(authenticate_client_in_steps(sock, bundle, roles, name, seconds, keeps_tls=keeps_tls))


def authenticate_client_in_steps(
    sock: socket.socket, bundle: Bundle, roles: Collection[PeerRole], name: str, seconds: float, *, keeps_tls: bool = False
) -> Steps[Cipher | None]:
    """Require an accepted client to prove one of ``roles`` by TLS, and introduce this server as ``name``.

    This generator yields before each read, so that the caller can wait for the client without blocking a thread.
    """
    session = _Session(sock, bundle.server, seconds)
    client = yield from session.shake_hands()
    try:
        client.require(roles, "opening a data connection")
    except PermissionDeniedError as error:
        yield from session.send({"error": error_fields(error)})
        raise
    yield from session.send({"name": name})
    return (yield from session.end(keeps_tls))


def authenticate_server(
    sock: socket.socket,
    bundle: Bundle,
    roles: Collection[PeerRole],
    check_name: Callable[[str], None],
    seconds: float,
    *,
    keeps_tls: bool = False,
) -> Cipher | None:
    """Authenticate the server with TLS. Its certificate must have one of ``roles``, such as sidecar or router.

    The callback ``check_name`` gets the server's name, and must raise if that is not the intended server.

    Raises PermissionDeniedError if either end rejects the other, OSError on a disconnect or timeout, and ProtocolError if the
    server's response is malformed.
    """
    session = _Session(sock, bundle.client, seconds)
    run_blocking(session.shake_hands()).require(roles, "serving a data connection")
    try:
        response = run_blocking(session.receive())
        if "error" in response:
            raise read_error(response["error"])
        name = str(response["name"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ProtocolError("malformed authentication response", why=f"{type(error).__name__}: {error}") from None
    check_name(name)
    return run_blocking(session.end(keeps_tls))


class _Session:
    def __init__(self, sock: socket.socket, context: ssl.SSLContext, seconds: float) -> None:
        self._sock = sock
        self._deadline = time.monotonic() + seconds
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=context.protocol is ssl.PROTOCOL_TLS_SERVER)

    def shake_hands(self) -> Steps[Principal]:
        yield from self._run(self._tls.do_handshake)
        return Principal.from_certificate(self._tls.getpeercert() or {})

    def send(self, fields: dict[str, Any]) -> Steps[None]:
        yield from self._run(lambda: self._tls.write(json.dumps(fields).encode()))

    def receive(self) -> Steps[dict[str, Any]]:
        record = yield from self._run(lambda: self._tls.read(_MAX_RECORD_BYTES))
        fields: dict[str, Any] = validate(json.loads(record), dict)
        return fields

    def end(self, keeps_tls: bool) -> Steps[Cipher | None]:
        """Finish authentication, and return the TLS session if ``keeps_tls`` asks for later traffic to be encrypted too.

        Otherwise exchange close_notify with the peer, so that the socket can continue in plaintext.
        """
        if keeps_tls:
            return Cipher(self._tls, self._incoming, self._outgoing)
        yield from self._run(self._tls.unwrap)
        return None

    def _run(self, operation: Callable[[], T]) -> Steps[T]:
        """Retry the TLS ``operation`` until it completes, sending and receiving the TLS records that it needs."""
        while True:
            try:
                result = operation()
            except ssl.SSLWantReadError:
                self._flush()
                yield Wait(self._deadline, _RECORD_HEADER.size, _measure_record)
                self._read_record()
            except ssl.SSLError as error:
                with contextlib.suppress(OSError):
                    self._flush()  # The TLS alert tells the peer why the handshake failed.
                is_alert = "ALERT" in (error.reason or "")
                what = "the peer rejected the local certificate" if is_alert else "the peer failed authentication"
                raise PermissionDeniedError(what, why=describe_tls_error(error), hint=_TRUST_HINT) from error
            else:
                self._flush()
                return result

    def _flush(self) -> None:
        if data := self._outgoing.read():
            send_all(self._sock, [memoryview(data)])

    def _read_record(self) -> None:
        header = self._read(_RECORD_HEADER.size)
        self._incoming.write(header + self._read(_measure_record(header)))

    def _read(self, nbytes: int) -> bytearray:
        data = bytearray(nbytes)
        receive_into(self._sock, [memoryview(data)], self._deadline - time.monotonic())
        return data


def _measure_record(header: bytes | bytearray) -> int:
    content_type, _, length = _RECORD_HEADER.unpack(header)
    if content_type not in _CONTENT_TYPES or not length:
        raise PermissionDeniedError("the peer does not use mTLS", hint=MIXED_HINT)
    return int(length)
