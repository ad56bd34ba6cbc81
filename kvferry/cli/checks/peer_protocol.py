"""The lock-step protocol between ``kvferry doctor --listen`` and ``kvferry doctor --peer``.

Each message is a 4-byte little-endian length followed by a JSON object. The peer is authenticated only under mTLS, so all
input is size-limited and validated.
"""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import Any, TypeVar

from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.redact import redact
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.security import CredentialSource, PeerRole
from kvferry.transfer.protocol.authentication import authenticate_client, authenticate_server
from kvferry.transfer.protocol.sockets import discard, parse_host_port, receive_into, send_all, set_options
from kvferry.transfer.protocol.wire import error_fields, read_error, validate

Fields = dict[str, Any]
T = TypeVar("T")
U = TypeVar("U")

_LENGTH = struct.Struct("<I")
_MAX_MESSAGE_BYTES = 64 << 10
_RESPONSE_SECONDS = 30.0
"""Response timeout. It covers two RDMA work requests that both time out."""
_RETRY_SECONDS = 0.2
_GREETING_SECONDS = 2.0
_SERVER_NAME = "doctor"
_MAX_WAIT_SECONDS = 86_400.0
_WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104 (used only for comparison)
# Selects tcpi_snd_mss and tcpi_pmtu from struct tcp_info.
_TCP_SIZES = struct.Struct("=16xI40xI")
_CHUNK = bytes(1 << 20)


class PartFailedError(Exception):
    """A step failed on either host with ``error``. The hosts remain in sync and can continue with another step."""

    def __init__(self, error: KvferryError) -> None:
        super().__init__(str(error))
        self.error = error


class Talk:
    """A connection to the doctor on another host. Takes ownership of ``sock``.

    Methods raise PeerUnavailableError if the peer disconnects or times out, and ProtocolError if it sends an invalid message.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        try:
            set_options(sock)
            self.peer = ip_address(sock.getpeername()[0])
            self.local_host = _format_host(sock.getsockname()[0])
            self.peer_host = _format_host(str(self.peer))
        except OSError as error:
            sock.close()
            raise PeerUnavailableError("the peer disconnected before the handshake", why=str(error)) from error
        self._where = Where(Stage.CONNECT, peer=str(self.peer))

    def authenticate(self, credentials: CredentialSource, *, is_server: bool) -> None:
        """Raise PermissionDeniedError unless both hosts have trusted certificates with a role."""

        def check_name(name: str) -> None:
            if name != _SERVER_NAME:
                raise self._build_protocol_error("it is not a doctor")

        with self._translate_socket_errors():
            if is_server:
                authenticate_client(self._sock, credentials.get(), list(PeerRole), _SERVER_NAME, _RESPONSE_SECONDS)
            else:
                authenticate_server(self._sock, credentials.get(), list(PeerRole), check_name, _RESPONSE_SECONDS)

    def tell(self, fields: Fields) -> None:
        """Send one message."""
        body = json.dumps(fields).encode()
        with self._translate_socket_errors():
            send_all(self._sock, [memoryview(_LENGTH.pack(len(body)) + body)])

    def tell_padded(self, fields: Fields, nbytes: int) -> None:
        """Send one message that takes ``nbytes`` on the connection."""
        num_used = _LENGTH.size + len(json.dumps({**fields, "padding": ""}))
        self.tell({**fields, "padding": " " * (nbytes - num_used)})

    def read_sizes(self) -> tuple[int, int]:
        """Return the most payload bytes in one packet of this connection, and the MTU of this host's route to the peer."""
        with self._translate_socket_errors():
            mss, mtu = _TCP_SIZES.unpack(self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_SIZES.size))
        return mss, mtu

    def hear(self, read: Callable[[Fields], T], extra_seconds: float = 0.0) -> T:
        """Receive one message and parse it with ``read``, which raises ValueError, KeyError or TypeError if it is invalid.

        ``extra_seconds`` extends the timeout, for a step that takes the peer long.
        """
        head = bytearray(_LENGTH.size)
        with self._translate_socket_errors():
            receive_into(self._sock, [memoryview(head)], _RESPONSE_SECONDS + extra_seconds)
        (length,) = _LENGTH.unpack(head)
        if not 0 < length <= _MAX_MESSAGE_BYTES:
            raise self._build_protocol_error(f"its length is {length} bytes; at most {_MAX_MESSAGE_BYTES} are allowed")
        body = bytearray(length)
        with self._translate_socket_errors():
            receive_into(self._sock, [memoryview(body)], _RESPONSE_SECONDS)
        try:
            return read(validate(json.loads(body), dict))
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise self._build_protocol_error(f"{type(error).__name__}: {error}") from None

    def step(self, do: Callable[[], T], say: Callable[[T], Fields], read: Callable[[Fields], U]) -> tuple[T, U]:
        """Run one step on both hosts and return the local and the remote result.

        Args:
            do: Performs the local part of the step.
            say: Serializes the local result for the peer.
            read: Parses the peer's result.

        Raises:
            PartFailedError: The step failed on either host. Both hosts raise it.
        """
        try:
            local = do()
        except KvferryError as error:
            self.tell({"error": error_fields(error)})
            self.hear(lambda _: None)
            raise PartFailedError(error) from error
        self.tell(say(local))
        remote = self.hear(lambda fields: _read_peer_error(fields["error"]) if "error" in fields else read(fields))
        if isinstance(remote, PartFailedError):
            raise remote
        return local, remote

    def send_bytes(self, nbytes: int) -> None:
        """Send ``nbytes`` zero bytes, rounded down to whole MiB."""
        with self._translate_socket_errors():
            send_all(self._sock, [memoryview(_CHUNK)] * (nbytes // len(_CHUNK)))

    def discard_bytes(self, nbytes: int) -> None:
        with self._translate_socket_errors():
            discard(self._sock, nbytes, _RESPONSE_SECONDS)

    def close(self) -> None:
        self._sock.close()

    @contextlib.contextmanager
    def _translate_socket_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            hint = "Check the output of `kvferry doctor` on the other host, and the MTU of the network between them."
            raise PeerUnavailableError("the peer stopped responding", where=self._where, why=str(error), hint=hint) from error

    def _build_protocol_error(self, why: str) -> ProtocolError:
        hint = "Run the same version of `kvferry doctor` on both hosts, on a port that no other service uses."
        return ProtocolError(f"{self.peer} sent an invalid message", where=self._where, why=why[:200], hint=hint)


def meet(listen: str, peer: str, seconds: float, command: str = "kvferry doctor") -> Talk:
    """Accept another doctor's connection on ``listen``, or connect to ``peer``. Exactly one of them must be non-empty.

    Messages ask the user to run ``command`` on the other host.

    Raises:
        ConfigError: An argument is invalid.
        PeerUnavailableError: No connection was established within ``seconds``.
    """
    if listen and peer:
        raise ConfigError("--listen and --peer are mutually exclusive", hint="Use --listen on one host and --peer on the other.")
    if not 0 < seconds <= _MAX_WAIT_SECONDS:
        raise ConfigError(f"--wait cannot be {seconds:g}", why=f"it must be above 0 and at most {_MAX_WAIT_SECONDS:g} seconds")
    address = _parse_address("--listen", listen) if listen else _parse_address("--peer", peer)
    return Talk(_accept(*address, seconds, command) if listen else _connect(*address, seconds, command))


def _accept(host: str, port: int, seconds: float, command: str) -> socket.socket:
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        hint = "Use a local address and a free port."
        raise ConfigError(f"--listen cannot be {host}:{port}", why=str(error), hint=hint) from error
    warn_if_local_name(host, "--listen")
    with listener:
        name = socket.gethostname() if host in _WILDCARD_HOSTS else host
        port = listener.getsockname()[1]
        command += f" --peer {_format_host(name)}:{port}"
        print(f"Waiting up to {seconds:g} s. On the other host, run: {command}", file=sys.stderr, flush=True)
        listener.settimeout(seconds)
        try:
            return listener.accept()[0]
        except TimeoutError:
            hint = f"Run `{command}` on the other host, and check that no firewall blocks port {port}."
            raise PeerUnavailableError("no peer connected", why=f"timed out after {seconds:g} s", hint=hint) from None


def _connect(host: str, port: int, seconds: float, command: str) -> socket.socket:
    """Connect to the peer, retrying for ``seconds`` because it may not have started yet."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            sock = _open_connection(host, port, max(_RETRY_SECONDS, deadline - time.monotonic()))
        except OSError as error:
            if isinstance(error, socket.gaierror) or time.monotonic() + _RETRY_SECONDS > deadline:
                hint = f"Run `{command} --listen 0.0.0.0:{port}` on that host, and check that no firewall blocks the port."
                raise PeerUnavailableError(f"cannot connect to {host}:{port}", why=str(error), hint=hint) from error
            time.sleep(_RETRY_SECONDS)
        else:
            sock.settimeout(None)
            return sock


def _open_connection(host: str, port: int, seconds: float) -> socket.socket:
    """Connect, and wait briefly for the peer's greeting without consuming it. Raises OSError.

    A service mesh's proxy accepts a connection although nothing listens, and then closes it.
    """
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.create_connection((host, port), seconds))
        sock.settimeout(min(seconds, _GREETING_SECONDS))
        with contextlib.suppress(TimeoutError):  # Some proxies forward nothing until the client has sent something.
            if not sock.recv(1, socket.MSG_PEEK):
                raise ConnectionError("the connection was closed without a greeting")
        stack.pop_all()
    return sock


def _format_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _parse_address(flag: str, address: str) -> tuple[str, int]:
    try:
        return parse_host_port(address)
    except ValueError:
        raise ConfigError(f"{flag} cannot be {redact(address)!r}", why="expected HOST:PORT") from None


def _read_peer_error(error: Any) -> PartFailedError:
    """Parse an error that the peer reported, removing control characters because it is printed to a terminal."""
    found = read_error(error)
    what, why, hint = ("".join(filter(str.isprintable, text)) for text in (found.what, found.why, found.hint))
    return PartFailedError(PeerUnavailableError(f"the peer reports: {what}", why=why, hint=hint and f"On the peer: {hint}"))
