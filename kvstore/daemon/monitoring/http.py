"""A read-only HTTP listener for probes and scrapes. It runs on the event loop, so a response shows that the loop is alive."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus

from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.listeners import open_listener
from kvferry.errors import ConfigError

_MAX_HEADER_BYTES = 16 << 10
_MAX_CONNECTIONS = 64
_TIMEOUT_SECONDS = 10.0
_REQUEST_LINE = re.compile(r"([A-Z]+) (/[^ ?]*)(?:\?[^ ]*)? HTTP/1\.[01]\r\n")


@dataclass(frozen=True, slots=True)
class Response:
    status: HTTPStatus
    content_type: str
    body: bytes


Routes = Mapping[str, Callable[[], Response]]


def json_response(status: HTTPStatus, /, **fields: object) -> Response:
    return Response(status, "application/json", json.dumps(fields).encode())


@contextlib.asynccontextmanager
async def serve_http(address: str, routes: Routes) -> AsyncIterator[int]:
    """Serve one GET or HEAD per connection on ``HOST:PORT``, and yield the port. Raises ConfigError if binding fails."""
    connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        active = [each for each in connections.values() if not each.is_closing()]
        if len(active) >= _MAX_CONNECTIONS:  # Drop the oldest connection, so that idle connections cannot fail a liveness probe.
            active[0].transport.abort()
        task = asyncio.create_task(_serve_connection(routes, reader, writer))
        connections[task] = writer
        task.add_done_callback(connections.pop)

    server = await asyncio.start_server(accept, sock=_listen(address), limit=_MAX_HEADER_BYTES)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for writer in connections.values():
            writer.transport.abort()
        await asyncio.gather(*connections, return_exceptions=True)


def _listen(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    warn_if_local_name(host, "--metrics-listen")
    try:
        return open_listener(host.strip("[]"), int(port))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot listen on {address}", why=str(error), hint="Choose another --metrics-listen.") from error


async def _serve_connection(routes: Routes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # With a buffer limit of 0, drain() waits until the kernel has the whole response.
    writer.transport.set_write_buffer_limits(0)
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            try:
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                response = _route(routes, head)
            except asyncio.LimitOverrunError:
                head = ""
                response = json_response(HTTPStatus(431), error=f"the headers exceed {_MAX_HEADER_BYTES} bytes")
            writer.write(_encode(response, has_body=not head.startswith("HEAD ")))
            await writer.drain()
    except (OSError, asyncio.IncompleteReadError):
        pass  # The client disconnected or timed out.
    finally:
        writer.transport.abort()


def _route(routes: Routes, head: str) -> Response:
    if (request := _REQUEST_LINE.match(head)) is None:
        return json_response(HTTPStatus.BAD_REQUEST, error="expected an HTTP/1.1 request")
    if (handler := routes.get(request[2].rstrip("/"))) is None:
        return json_response(HTTPStatus.NOT_FOUND, error=f"the routes are {', '.join(routes)}")
    if request[1] not in ("GET", "HEAD"):
        return json_response(HTTPStatus.METHOD_NOT_ALLOWED, error="use GET or HEAD")
    return handler()


def _encode(response: Response, *, has_body: bool) -> bytes:
    head = (
        f"HTTP/1.1 {response.status.value} {response.status.phrase}\r\nContent-Type: {response.content_type}\r\n"
        f"Content-Length: {len(response.body)}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (response.body if has_body else b"")
