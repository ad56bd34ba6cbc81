"""Streams the updates of a scheduler's :class:`~kvferry.workers.feed.log.FeedLog` from any of the engine's API servers."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Protocol
from urllib.parse import parse_qsl

import msgspec

from kvferry.common.protocol.cache_runs import HEARTBEAT_SECONDS, LENGTH, PATH
from kvferry.workers.resume.asgi import Message, Receive, Send, respond

_STOP_CHECK_SECONDS = 0.5
_HEADERS = [(b"content-type", b"application/octet-stream"), (b"cache-control", b"no-store"), (b"x-accel-buffering", b"no")]


class Schedulers(Protocol):
    """An API server's access to the scheduler of each data-parallel rank."""

    def count_ranks(self) -> int: ...

    def is_stopping(self) -> bool:
        """Return whether the server is shutting down, for which it waits until all responses have ended."""

    def subscribe(self, rank: int, interval: float) -> AsyncGenerator[bytes, None]:
        """Yield the encoded updates of a new stream, and b"" if the scheduler has no feed or has exited."""


class _Paging(msgspec.Struct):
    has_more: bool


_decode_paging = msgspec.msgpack.Decoder(_Paging).decode


def has_more(update: bytes) -> bool:
    return _decode_paging(update).has_more


async def pull_updates(request: Callable[[str], Awaitable[bytes]], interval: float) -> AsyncGenerator[bytes, None]:
    """Yield the replies to ``FeedLog.request``. Changes merge in the scheduler while a router is slow."""
    name = secrets.token_hex(16)
    while update := await request(name):
        yield update
        if not has_more(update):
            await asyncio.sleep(interval)


async def write_frames(updates: AsyncGenerator[bytes, None], write: Callable[[bytes], Awaitable[None]]) -> None:
    """Write the updates and heartbeats of one stream, until the scheduler ends it."""
    while True:
        pending = asyncio.ensure_future(anext(updates, b""))
        try:
            while not (await asyncio.wait([pending], timeout=HEARTBEAT_SECONDS))[0]:
                await write(LENGTH.pack(0))
        finally:
            pending.cancel()
        update = pending.result()
        if not update:
            return
        await write(LENGTH.pack(len(update)) + update)


class FeedEndpoint:
    """The ASGI application that streams one data-parallel rank's cache updates to a router."""

    def __init__(self, schedulers: Schedulers) -> None:
        self._schedulers = schedulers

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        try:
            rank, interval = _parse_query(scope["query_string"])
        except ValueError:
            await respond(send, 400, b'{"error": "rank must be an integer, and interval between 0 and 10 seconds"}')
            return
        if not 0 <= rank < self._schedulers.count_ranks():
            await respond(send, 404, b'{"error": "there is no cache feed for this data-parallel rank"}')
            return

        async def write(frame: bytes) -> None:
            await send({"type": "http.response.body", "body": frame, "more_body": True})

        await send({"type": "http.response.start", "status": 200, "headers": list(_HEADERS)})
        streaming = asyncio.create_task(write_frames(self._schedulers.subscribe(rank, interval), write))
        leaving = asyncio.create_task(_wait_for_disconnect(receive))
        try:
            while not (streaming.done() or leaving.done() or self._schedulers.is_stopping()):
                await asyncio.wait([streaming, leaving], timeout=_STOP_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            streaming.cancel()
            leaving.cancel()
        await send({"type": "http.response.body", "body": b""})


def add_feed_route(app: Any, schedulers: Schedulers) -> None:
    """Add the route to an engine's FastAPI application, where the engine's authentication applies to it."""
    app.add_route(PATH, FeedEndpoint(schedulers), methods=["GET"], include_in_schema=False)


def _parse_query(raw: bytes) -> tuple[int, float]:
    query = dict(parse_qsl(raw.decode()))
    interval = float(query.get("interval", 1))
    if not 0 <= interval <= 10:
        raise ValueError(interval)
    return int(query.get("rank", 0)), interval


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
