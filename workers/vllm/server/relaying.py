"""Forwards aborts, and requests for a stored response, to the API server that has the request.

With several API servers, vLLM looks only in the one that was called.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Container
from contextlib import suppress
from typing import Any

import msgspec

from kvferry.workers.resume.asgi import App, Message, Receive, Send, read_body
from kvferry.workers.resume.servers import ServerGroup

_HAS_RESPONSE = "has response"
_REPEAT = "repeat"
_STORED_PATH = re.compile(r"/v1/responses/([^/]+)(?:/cancel)?$")
_SCOPE_KEYS = (
    *("type", "asgi", "http_version", "method", "scheme", "path", "raw_path", "root_path", "query_string", "headers"),
    *("client", "server"),
)


class _Turn(msgspec.Struct):
    previous_response_id: str | None = None


class Relay:
    """ASGI middleware that forwards aborts, and requests for stored responses, among a vLLM instance's API servers.

    Each API server knows only its own requests. The middleware runs behind vLLM's authentication.

    Args:
        outer_app: The FastAPI application. Handlers of forwarded requests get it as ``request.app``.
        responses: The IDs of the responses that this server stores for the Responses API, or None if the instance stores none.
    """

    def __init__(self, app: App, outer_app: Any, servers: ServerGroup, responses: Container[str] | None) -> None:
        self._app = app
        self._outer_app = outer_app
        self._servers = servers
        self._responses = responses
        servers.app = self._serve_peer
        servers.register(_HAS_RESPONSE, self._has_response)
        servers.register(_REPEAT, self._repeat)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
        elif scope["path"].endswith("/abort_requests"):
            await self._abort_everywhere(scope, receive, send)
        elif self._responses is not None:
            await self._serve_at_owner(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _abort_everywhere(self, scope: Message, receive: Receive, send: Send) -> None:
        """Serve an abort request, and repeat it on the other API servers if it succeeds here. Respond once they are done."""
        parts: list[bytes] = []

        async def record() -> Message:
            message = await receive()
            parts.append(message.get("body", b""))
            return message

        async def send_after_others(message: Message) -> None:
            if message.get("status") == 200:
                await self._servers.call_others(_REPEAT, _export(scope), b"".join(parts))
            await send(message)

        await self._app(scope, record, send_after_others)

    async def _serve_at_owner(self, scope: Message, receive: Receive, send: Send) -> None:
        response_id = None
        if match := _STORED_PATH.search(scope["path"]):
            response_id = match[1]
        elif scope["path"].endswith("/v1/responses"):
            body, receive = await read_body(receive)
            # Ignore a malformed body here, because vLLM's handler will reject it.
            with suppress(msgspec.DecodeError, ValueError, RecursionError):
                response_id = msgspec.json.decode(body, type=_Turn).previous_response_id
        owner = None
        if response_id and not await self._has_response(response_id):
            owner = await self._servers.find(_HAS_RESPONSE, response_id)
        if owner is None:
            await self._app(scope, receive, send)
        else:
            await owner.peer(_export(scope), receive, send)

    async def _has_response(self, response_id: str) -> bool | None:
        return response_id in (self._responses or ()) or None

    async def _repeat(self, scope: Message, body: bytes) -> None:
        """Apply an abort request that another of this engine's API servers has broadcast, and discard the HTTP response."""
        request = asyncio.Queue[Message]()
        request.put_nowait({"type": "http.request", "body": body})
        await self._serve_peer(scope, request.get, asyncio.Queue[Message]().put)

    async def _serve_peer(self, scope: Message, receive: Receive, send: Send) -> None:
        await self._app({**scope, "app": self._outer_app, "state": {}}, receive, send)


def _export(scope: Message) -> Message:
    """Return the fields of a request's ASGI scope that can be sent to another API server process."""
    return {key: scope[key] for key in _SCOPE_KEYS if key in scope}
