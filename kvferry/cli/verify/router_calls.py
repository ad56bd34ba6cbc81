"""Calls a router, or a load balancer whose routers restart and run different releases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from google.protobuf.message import Message

from kvferry.cli.admin_client import AdminClient
from kvferry.errors import KvferryError, NotFoundError, PeerUnavailableError, ProtocolError
from kvferry.proto import admin_pb2 as pb

M = TypeVar("M", bound=Message)
T = TypeVar("T")
Errors = tuple[type[KvferryError], ...]


_RETRY_PAUSES = (0.0, 1.0, 3.0)
_LOST_CALLS = (PeerUnavailableError, ProtocolError)


class RouterCalls:
    """Each call opens a connection, and may thus reach another router. Every call may raise KvferryError."""

    def __init__(self, client: AdminClient) -> None:
        self._client = client
        self._has_given_up = False  # Later failures then end without pauses.

    async def call(self, request: Message, response_type: type[M]) -> M:
        """Make a call that is safe to repeat."""
        return await self.repeat(partial(self._client.call, request, response_type), _LOST_CALLS)

    async def repeat(self, work: Callable[[], Awaitable[T]], errors: Errors = (*_LOST_CALLS, NotFoundError)) -> T:
        """Start ``work`` over a few times if its router has stopped, or does not know an instance yet."""
        for pause in _RETRY_PAUSES:
            try:
                return await work()
            except errors:
                await asyncio.sleep(0 if self._has_given_up else pause)
        self._has_given_up = True
        result = await work()
        self._has_given_up = False
        return result

    async def audit(self, request: pb.AuditPromptRequest) -> pb.AuditPromptResponse:
        """Audit a prompt. A lost call is not repeated, because its prompt may be cached by then."""
        request.report_coverage = True
        return await self._client.call(request, pb.AuditPromptResponse)
