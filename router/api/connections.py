"""Accepts the clients' HTTP connections within the open-file limit, and refuses malformed requests without quoting them.

A request takes up to three descriptors: its client's connection and one to each engine. The router therefore limits requests to
3/10 of the usable descriptors and connections to 4/10. The extra connections serve probes, and tell other clients to retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from itertools import islice
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.http_exceptions import ContentEncodingError

from kvferry.common import open_files
from kvferry.config.router import KEEP_ALIVE_TIMEOUT_SECONDS
from kvferry.router.api.encodings import discard_body, is_encoded
from kvferry.router.api.errors import plain_error_response

log = logging.getLogger(__name__)

_MAX_HEADER_BYTES = 64 << 10
_BACKLOG = 65535  # The kernel caps it at net.core.somaxconn. Beyond it, the connections of a burst are delayed or reset.
# Each new connection may buffer a whole read before its request is counted, so a burst is accepted in portions.
# Their partial bodies must also fit into the memory that the queue leaves free, or any tenant's request may be refused.
_MAX_ACCEPTED_AT_ONCE = 32
_PAUSE_SECONDS = 0.02
_WARNING_SECONDS = 60.0
# At the connection limit, the router closes idle connections: at most this many at once, and only after this idle time.
_MAX_CLOSED_AT_ONCE = 32
_MIN_IDLE_SECONDS = 1.0
# A stopping router keeps an idle connection for this part of its grace period. httpx, and so the OpenAI SDK, reuses one for 5 s.
_LINGER_FRACTION = 0.01
_MAX_LINGER_SECONDS = 6.0
# Matches the HTTP parser's error message up to the colon. The rest quotes the request, which may hold a key or a prompt.
_PARSER_REASON = re.compile(r"[A-Z][\w `-]{1,60}(?=:)")


def count_max_requests() -> int:
    """Return the number of concurrent requests that the open-file limit allows."""
    return open_files.count_usable() * 3 // 10


async def announce_close(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Make a response of a stopping router the last on its connection. This handles ``on_response_prepare``."""
    connection = request.protocol
    if isinstance(connection, ClientConnection) and connection.is_draining and response.status != HTTPStatus.SWITCHING_PROTOCOLS:
        response.headers["connection"] = "close"
        response.force_close()


class ClientSite(web.BaseSite):
    """Serves a runner's application on a listening socket, which it closes when it stops.

    At the connection limit, new connections wait in the kernel's backlog until others have ended or idle ones were closed.
    """

    def __init__(
        self,
        runner: web.AppRunner,
        listener: socket.socket,
        tls: ssl.SSLContext | None,
        keep_alive_seconds: float = KEEP_ALIVE_TIMEOUT_SECONDS,
    ) -> None:
        super().__init__(runner)
        self._tls = tls
        self._keep_alive_seconds = keep_alive_seconds
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._max_connections = open_files.count_usable() * 4 // 10
        self._pool = _Pool(count_max_requests())
        self._handshakes: set[asyncio.Task[None]] = set()
        self._resume: asyncio.TimerHandle | None = None
        self._warned_at = -_WARNING_SECONDS
        self._http = cast(web.Server, runner.server)
        self._http.request_handler = partial(self._handle, self._http.request_handler)

    @property
    def name(self) -> str:
        host, port = self._listener.getsockname()[:2]
        return f"{'https' if self._tls else 'http'}://{host}:{port}"

    async def start(self) -> None:
        await super().start()
        self._listener.setblocking(False)
        self._listener.listen(_BACKLOG)
        self._loop.add_reader(self._listener, self._accept)

    async def stop(self) -> None:
        if self._resume is not None:
            self._resume.cancel()
        self._loop.remove_reader(self._listener)
        self._listener.close()
        await asyncio.sleep(0)  # A handshake that is cancelled before it starts would leave its socket open.
        for handshake in self._handshakes:
            handshake.cancel()
        await asyncio.gather(*self._handshakes, return_exceptions=True)
        await super().stop()

    async def drain(self, seconds: float) -> None:
        """Stop, and wait up to ``seconds`` for the requests in progress.

        A client may reuse its connection at any moment, unless a response has told it not to. Responses now do that, and other
        connections stay open until they have been idle for a while.

        aiohttp's own shutdown stops reading at once, which would cut off a request's body and a WebSocket's messages.
        """
        await self.stop()
        self._pool.is_draining = True
        await asyncio.sleep(0)  # Requests that have just been parsed start now.
        linger_seconds = min(seconds * _LINGER_FRACTION, _MAX_LINGER_SECONDS)
        deadline = self._loop.time() + seconds
        while self._loop.time() < deadline:
            is_lingering = self._pool.close_unused(linger_seconds)
            if not (is_lingering or self._pool.has_requests):
                return
            await asyncio.sleep(_PAUSE_SECONDS)

    def _handle(
        self, handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], request: web.BaseRequest
    ) -> Awaitable[web.StreamResponse]:
        self._pool.idle_since.pop(request.protocol, None)
        return handler(request)

    def _accept(self) -> None:
        if len(self._pool.sockets) >= self._max_connections:
            self._pause(f"the open-file limit allows {self._max_connections}; raise it with `ulimit -Hn` or LimitNOFILE")
            return
        for _ in range(min(_MAX_ACCEPTED_AT_ONCE, self._max_connections - len(self._pool.sockets))):
            try:
                sock, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                self._pause(error.strerror or str(error))
                return
            connection = ClientConnection(self._http, self._pool, self._keep_alive_seconds)
            self._pool.add(connection, sock)
            self._handshakes.add(task := self._loop.create_task(self._connect(connection, sock)))
            task.add_done_callback(self._handshakes.discard)

    async def _connect(self, connection: ClientConnection, sock: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: connection, sock, ssl=self._tls)
        except OSError as error:
            log.debug("a client's handshake failed: %s", error)
            self._pool.remove(connection)

    def _pause(self, why: str) -> None:
        if (now := self._loop.time()) - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = now
            log.warning("new connections have to wait: %s", why)
        self._pool.close_idle()
        self._loop.remove_reader(self._listener)
        self._resume = self._loop.call_later(_PAUSE_SECONDS, self._loop.add_reader, self._listener, self._accept)


class _Pool:
    """The open connections.

    Attributes:
        idle_since: The connections without a request in progress, oldest first.
    """

    def __init__(self, max_kept_alive: int) -> None:
        self.sockets: dict[web.RequestHandler, socket.socket] = {}
        self.idle_since: dict[web.RequestHandler, float] = {}
        self.is_draining = False
        self._max_kept_alive = max_kept_alive
        self._now = asyncio.get_running_loop().time

    @property
    def is_crowded(self) -> bool:
        return len(self.sockets) > self._max_kept_alive

    @property
    def has_requests(self) -> bool:
        return len(self.sockets) > len(self.idle_since)

    def add(self, connection: web.RequestHandler, sock: socket.socket) -> None:
        self.sockets[connection] = sock
        self.mark_idle(connection)

    def remove(self, connection: web.RequestHandler) -> None:
        self.sockets.pop(connection, None)
        self.idle_since.pop(connection, None)

    def mark_idle(self, connection: web.RequestHandler) -> None:
        if connection in self.sockets:
            self.idle_since[connection] = self._now()

    def close_unused(self, seconds: float) -> bool:
        """Close the connections that have been idle for ``seconds``, and return whether other idle ones remain."""
        for connection, since in list(self.idle_since.items()):
            if self._now() - since < seconds:
                return True
            connection.force_close()
        return False

    def close_idle(self) -> None:
        """Shut down the oldest idle connections. Their transports then read EOF and close, even in a TLS handshake."""
        for connection, since in list(islice(self.idle_since.items(), _MAX_CLOSED_AT_ONCE)):
            if self._now() - since < _MIN_IDLE_SECONDS:
                return
            del self.idle_since[connection]
            if connection.transport is not None and connection.transport.get_write_buffer_size():
                self.mark_idle(connection)  # The client has yet to receive the end of its response.
            else:
                with contextlib.suppress(OSError):
                    self.sockets[connection].shutdown(socket.SHUT_RDWR)


class ClientConnection(web.RequestHandler):
    """One client's connection. aiohttp's own would put the lines that it cannot parse into the log and the response.

    Attributes:
        recall: Stops a native relay thread that writes to the socket. It is called before the socket closes.
    """

    recall: Callable[[], None] | None = None

    def __init__(self, server: web.Server, pool: _Pool, keep_alive_seconds: float = KEEP_ALIVE_TIMEOUT_SECONDS) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(
            server,
            loop=loop,
            access_log=None,  # type: ignore[arg-type]
            keepalive_timeout=keep_alive_seconds,
            max_field_size=_MAX_HEADER_BYTES,
        )
        self._pool = pool

    @property
    def is_draining(self) -> bool:
        return self._pool.is_draining

    def connection_lost(self, exc: BaseException | None) -> None:
        if self.recall:
            self.recall()
        self._pool.remove(self)
        super().connection_lost(exc)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if self._pool.is_crowded and not resp.prepared:
            resp.force_close()
        try:
            result = await super().finish_response(request, resp, start_time)
            if is_encoded(request) and not await discard_body(request):
                self.force_close()
            return result
        finally:
            self._pool.mark_idle(self)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        reason = _PARSER_REASON.match(exc.message)
        problem = "the request is not valid HTTP" + (f" ({reason[0]})" if reason else "")
        log.info("refused a request from %s: %s", request.remote, problem)
        hint = "Check the URL's scheme, and that no header ends in a line break, as a key from a file with CRLF endings does."
        if isinstance(exc, ContentEncodingError):
            hint = "Send the body uncompressed, or install kvferry[router], which has the decoders for zstd and br."
        response = plain_error_response(status, f"{problem}. {hint}", "invalid_request")
        response.force_close()
        return response

    def log_exception(self, *args: Any, **kw: Any) -> None:
        # Raised while discarding the body of a request that already has its response.
        if not isinstance(kw.get("exc_info"), HttpProcessingError | web.RequestPayloadError):
            super().log_exception(*args, **kw)
