"""Lets the API servers of one instance act as one. They share a port, so any of them may get a call about another's request.

Each server sees the others as ASGI applications. This module does no I/O: ``server_sockets`` connects servers in different
processes, and within one process a peer is simply another group's :meth:`ServerGroup.serve`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from kvferry.workers.resume.asgi import App, Message, Receive, Send

Handler = Callable[..., Awaitable[Any]]

_CALL = "kvferry.call"  # This ASGI scope type marks a call from another API server.
_CALL_SECONDS = 30.0


class PeerAnswer(NamedTuple):
    peer: App
    value: Any


class ServerGroup:
    """Lets one API server call the other API servers of its instance. Event loop only.

    Attributes:
        peers: The other servers. One that is not running raises OSError.
        app: Serves the HTTP requests that they pass on to this one.
    """

    def __init__(self) -> None:
        self.peers: list[App] = []
        self.app: App | None = None
        self._handlers: dict[str, Handler] = {}

    def start(self) -> None:
        """Start to accept the other servers' calls. Repeating this does nothing."""

    def register(self, name: str, handler: Handler) -> None:
        """Let the other servers call ``handler``. Its arguments and result must be plain MessagePack values."""
        self._handlers[name] = handler

    async def serve(self, scope: Message, receive: Receive, send: Send) -> None:
        """Serve another server's call or HTTP request."""
        if scope["type"] == _CALL:
            handler = self._handlers[scope["name"]]
            await send({"value": await handler(*scope["args"])})
        elif self.app is not None:
            await self.app(scope, receive, send)

    async def find(self, name: str, *args: object) -> PeerAnswer | None:
        """Call all other servers, and return the first answer that is not None without waiting for the rest."""
        calls = [asyncio.create_task(_call(peer, name, args, None)) for peer in self.peers]
        try:
            for call in asyncio.as_completed(calls):
                answer = await call
                if answer.value is not None:
                    return answer
        finally:
            for task in calls:
                task.cancel()
        return None

    async def call_others(self, name: str, *args: object, if_late: object = None) -> list[Any]:
        """Return each other server's answer. It is None if the server is not running, and ``if_late`` if the call times out."""
        answers = await asyncio.gather(*(_call(peer, name, args, if_late) for peer in self.peers))
        return [answer.value for answer in answers]


async def _call(peer: App, name: str, args: tuple[object, ...], if_late: object) -> PeerAnswer:
    value = None

    async def keep(message: Message) -> None:
        nonlocal value
        value = message["value"]

    try:
        async with asyncio.timeout(_CALL_SECONDS):
            await peer({"type": _CALL, "name": name, "args": args}, asyncio.Queue[Message]().get, keep)
    except TimeoutError:
        return PeerAnswer(peer, if_late)
    except OSError:
        return PeerAnswer(peer, None)
    return PeerAnswer(peer, value)
