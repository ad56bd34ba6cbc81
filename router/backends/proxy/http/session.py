"""Opens connections to the engines' servers, and keeps idle ones for the next request."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import math
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

import aiohttp
from yarl import URL

from kvferry.clock import Clock, SystemClock
from kvferry.common.open_files import explain_exhaustion
from kvferry.common.redact import redact
from kvferry.common.waiting import shield
from kvferry.errors import InvalidRequestError, KvferryError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.http.connection import Connection
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.spliced import Outgoing
from kvferry.security import PeerRole, get_credentials
from kvferry.security.roles import Principal

_CONNECT_SECONDS = 3.0
# Engines close a connection after 5 idle seconds, and a request sent at that moment would be lost. Health checks are
# frequent enough to keep their connection.
_KEEPALIVE_SECONDS = 4.5
# If a reused connection closes this soon without a response, the request raced with a keep-alive close and is retried.
_CROSSING_SECONDS = 0.5
_CANNOT_CONNECT = "cannot connect"
_REFUSED = "connection refused"
_DNS_SECONDS = 10.0
_NEXT_ADDRESS_SECONDS = 0.5
_handshake_headers: ContextVar[Mapping[str, str]] = ContextVar("handshake_headers")


@cache  # Loading the system's certificates takes tens of milliseconds.
def create_tls_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context


def is_unsent(error: KvferryError) -> bool:
    """Return whether a request has failed before any of it could reach the server."""
    return error.why.startswith(_CANNOT_CONNECT)


def is_connection_refused(error: KvferryError) -> bool:
    """Return whether a request has failed because no process listens on the server's port."""
    return error.why == f"{_CANNOT_CONNECT}: {_REFUSED}"


class WebSocket(NamedTuple):
    """An open WebSocket, and the headers of the server's handshake."""

    socket: aiohttp.ClientWebSocketResponse
    headers: Mapping[str, str]


class Session:
    """Sends requests to any number of servers. It follows no redirects, keeps no cookies and uses no proxy.

    Args:
        running: A clock that omits the time in which the router did not run.
        has_members: The servers belong to the fleet, so that HTTPS uses its mutual TLS.
    """

    def __init__(self, running: Clock | None = None, *, has_members: bool = False) -> None:
        self._has_members = has_members
        self._running = running or SystemClock()
        self._servers: dict[str, _Server] = {}
        self._sweep: asyncio.TimerHandle | None = None
        self._websockets: aiohttp.ClientSession | None = None
        create_tls_context()

    async def request(self, url: str, path: str, headers: Mapping[str, str], body: Outgoing | None) -> Response:
        """Send a GET, or a POST if there is a body, and return the response once its headers have arrived.

        Args:
            url: The server's base URL. Credentials in it replace an ``authorization`` header.
            headers: End-to-end headers with lower-case names.

        Raises:
            OverloadedError: The router is out of descriptors.
            PeerUnavailableError: The connection failed.
        """
        if (server := self._servers.get(url)) is None:
            server = self._servers[url] = _Server(url, is_member=self._has_members)
        head = server.build_head(path, headers, body)
        dropped = ""
        if connection := server.take_idle():
            sent_at = self._running.now()
            try:
                return await connection.send(head, body or b"")
            except PeerUnavailableError as error:
                dropped = error.why
                if connection.has_received or self._running.now() - sent_at > _CROSSING_SECONDS:
                    raise
        try:
            connection = await server.connect(partial(self._keep, server))
        except PeerUnavailableError as error:
            if dropped:  # That was no keep-alive close. The server has died, and may have had the request.
                raise PeerUnavailableError(error.what, where=error.where, why=f"{dropped}; {error.why}") from None
            raise
        return await connection.send(head, body or b"")

    async def open_websocket(self, url: str, headers: Mapping[str, str]) -> WebSocket:
        """Open a WebSocket with aiohttp's client. Raises ClientError."""
        if self._websockets is None:
            self._websockets = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0, ssl=create_tls_context()),
                timeout=aiohttp.ClientTimeout(total=None, connect=_CONNECT_SECONDS),
                cookie_jar=aiohttp.DummyCookieJar(),  # Cookies must not leak between clients.
                skip_auto_headers=("accept", "user-agent"),
                middlewares=(_inspect_handshake,),
            )
        return WebSocket(await self._websockets.ws_connect(url, headers=headers), _handshake_headers.get())

    def forget(self, url: str) -> None:
        """Release what is kept for a server that has left."""
        if server := self._servers.pop(url, None):
            server.is_forgotten = True
            server.close_idle(math.inf)

    async def close(self) -> None:
        """Close the idle connections, and each other one when its response ends."""
        if self._sweep:
            self._sweep.cancel()
        for url in [*self._servers]:
            self.forget(url)
        if self._websockets:
            await self._websockets.close()
        await asyncio.sleep(0)  # Transports close their sockets in the loop's next iteration.

    def _keep(self, server: _Server, connection: Connection) -> None:
        if server.is_forgotten:
            connection.abort()
            return
        server.idle.append((server.loop.time() + _KEEPALIVE_SECONDS, connection))
        if self._sweep is None:
            self._sweep = server.loop.call_later(_KEEPALIVE_SECONDS, self._close_expired)

    def _close_expired(self) -> None:
        loop = asyncio.get_running_loop()
        for server in self._servers.values():
            server.close_idle(loop.time())
        has_idle = any(server.idle for server in self._servers.values())
        self._sweep = loop.call_later(_KEEPALIVE_SECONDS, self._close_expired) if has_idle else None


class _Server:
    """One base URL. ``idle`` has its idle connections with their expiry times, oldest first."""

    def __init__(self, url: str, *, is_member: bool) -> None:
        self._is_member = is_member
        self.name = redact(url)
        self.loop = asyncio.get_running_loop()
        self.idle: deque[tuple[float, Connection]] = deque()
        self.is_forgotten = False
        try:
            self._url = URL(url)
        except ValueError:  # Its message may quote a password.
            raise self._create_error("its URL is not valid") from None
        if self._url.scheme not in ("http", "https") or not self._url.raw_host:
            raise self._create_error("its URL needs http:// or https:// and a host")
        self._host = self._url.raw_host
        self._port = self._url.port or 0
        credentials = f"{self._url.user or ''}:{self._url.password or ''}"
        self._headers = {"host": str(self._url.host_port_subcomponent), "accept-encoding": "identity"}
        if credentials != ":":
            self._headers["authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
        self._prefix = self._url.raw_path.rstrip("/")
        self._lookup: asyncio.Task[list[str] | tuple[Any, ...]] | None = None
        self._looked_up_at = -math.inf

    def build_head(self, path: str, headers: Mapping[str, str], body: Outgoing | None) -> bytes:
        fields = {**headers, **self._headers}
        if body is not None:
            fields["content-length"] = str(len(body))
        lines = "\r\n".join(map(": ".join, fields.items()))
        if "\r" in (text := "".join(fields) + "".join(fields.values())) or "\n" in text:
            raise InvalidRequestError("a header contains a line break")
        return f"{'GET' if body is None else 'POST'} {self._prefix}{_quote(path)} HTTP/1.1\r\n{lines}\r\n\r\n".encode(
            errors="surrogateescape"
        )

    def take_idle(self) -> Connection | None:
        while self.idle:
            expires_at, connection = self.idle.pop()
            if self.loop.time() < expires_at and not connection.transport.is_closing():
                return connection
            connection.abort()
        return None

    def close_idle(self, now: float) -> None:
        while self.idle and self.idle[0][0] <= now:
            self.idle.popleft()[1].abort()

    async def connect(self, on_idle: Callable[[Connection], None]) -> Connection:
        """Try the host's addresses in turn. Each connection starts at another, and those that fail are dropped for a while."""
        try:
            async with running_timeout(_CONNECT_SECONDS):
                known = await self._find_addresses()
                known.append(known.pop(0))
                *others, last = known[-1], *known[:-1]
                for address in others:
                    with contextlib.suppress(OSError):
                        return await self._connect_to(address, _NEXT_ADDRESS_SECONDS, on_idle)
                    if address in known and len(known) > 1:
                        known.remove(address)
                return await self._connect_to(last, None, on_idle)
        except (OSError, UnicodeError) as error:
            self._looked_up_at = -math.inf
            raise explain_exhaustion(error, "the router") or self._create_error(f"{_CANNOT_CONNECT}: {_explain(error)}") from None

    async def _connect_to(self, address: str, seconds: float | None, on_idle: Callable[[Connection], None]) -> Connection:
        async with running_timeout(seconds):
            plain, connection = await self.loop.create_connection(partial(Connection, self.name, on_idle), address, self._port)
        if self._url.scheme == "https":
            name = self._host.rstrip(".")
            credentials = get_credentials() if self._is_member else None
            context = credentials.get().client if credentials else create_tls_context()
            try:
                if plain.is_closing():  # uvloop would log an exception, and wait for the handshake's timeout.
                    raise ConnectionResetError("the server disconnected")
                secure = await self.loop.start_tls(plain, connection, context, server_hostname=name)
                if secure is None:  # asyncio's own loop returns this if the connection has closed since the handshake.
                    raise ConnectionResetError("the server disconnected")
                if credentials and PeerRole.SIDECAR not in Principal.from_certificate(secure.get_extra_info("peercert")).roles:
                    raise ConnectionError("the server's certificate lacks the role sidecar")
            except BaseException:
                plain.abort()
                raise
            connection.connection_made(secure)
        return connection

    async def _find_addresses(self) -> list[str]:
        """Resolve the host once for all the connections of a burst."""
        if self._lookup is None or (self._lookup.done() and self.loop.time() - self._looked_up_at > _DNS_SECONDS):
            self._lookup = self.loop.create_task(self._look_up())
        found = self._lookup.result() if self._lookup.done() else await shield(self._lookup)
        if isinstance(found, tuple):
            raise OSError(*found)
        return found

    async def _look_up(self) -> list[str] | tuple[Any, ...]:
        """Return the host's addresses, or the arguments of the error.

        It does not raise, because every waiting request may have left.
        """
        self._looked_up_at = -math.inf
        look_up = partial(socket.getaddrinfo, self._host, self._port, type=socket.SOCK_STREAM)
        try:
            try:
                found = look_up(flags=socket.AI_NUMERICHOST)
            except socket.gaierror:  # Not loop.getaddrinfo: a few dead hosts would occupy all of uvloop's DNS threads.
                found = await asyncio.to_thread(look_up)
        except (OSError, UnicodeError) as error:
            return error.args if isinstance(error, OSError) else (str(error),)
        self._looked_up_at = self.loop.time()
        return [socket.getnameinfo(each[4], socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for each in found]

    def _create_error(self, why: str) -> PeerUnavailableError:
        return PeerUnavailableError("the instance failed", where=Where(peer=self.name), why=why)


async def _inspect_handshake(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep the response's headers, which ``ws_connect`` does not return, and stop it from following a redirect."""
    response = await send(request)
    if 300 <= response.status < 400:
        response.close()
        raise aiohttp.ClientError(f"the handshake was redirected with HTTP {response.status}")
    _handshake_headers.set(response.headers)
    return response


def _explain(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{error.verify_message}; SSL_CERT_FILE names the certificates that the router trusts"
    if isinstance(error, ConnectionRefusedError):  # asyncio's message does not say so.
        return _REFUSED
    return str(error) or (f"no response in {_CONNECT_SECONDS:g} s" if isinstance(error, TimeoutError) else repr(error))


@lru_cache(maxsize=128)
def _quote(path: str) -> str:
    return URL(f"http://host{path}").raw_path_qs
