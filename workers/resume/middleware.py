"""The ASGI middleware that lets a router record, resume and move the requests of an engine's API server."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Protocol

import msgspec

from kvferry.common.protocol.trails import (
    ACTION_HEADER,
    FEATURES_HEADER,
    FIELD,
    PATHS,
    PROMPT_FIELD,
    REFUSAL_KEY,
    REFUSAL_STATUS,
    Action,
    Feature,
    Offer,
    Record,
)
from kvferry.workers.resume.computation import describe_difference
from kvferry.workers.resume.stream import Stream

__all__ = ["CURRENT", "Adapter", "ResumeMiddleware"]

log = logging.getLogger(__name__)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

CURRENT: ContextVar[Stream | None] = ContextVar("kvferry_stream", default=None)
"""The stream of the request that the calling task serves."""

_ACTION_HEADER, _FEATURES_HEADER = ACTION_HEADER.encode(), FEATURES_HEADER.encode()
# Kubernetes and spot instances usually kill a process 30 s after SIGTERM.
_MAX_LEAVING_SECONDS = 20.0
# A moved request is followed by the prefill that hands its KV off, and then by the transfer.
_SETTLED_SECONDS = 1.5
_POLL_SECONDS = 0.05
_QUERIES = (Action.SNAPSHOT, Action.OFFER, Action.WITHDRAW, Action.PROMPT)

_decode_records = msgspec.json.Decoder(Record).decode_lines


class Adapter(Protocol):
    """What the middleware needs of an engine."""

    def start(self, middleware: ResumeMiddleware) -> set[Feature]:
        """Hook into the engine, which is ready, and return what it can do. This is called once, on the event loop."""

    def list_conditions(self) -> list[Feature]:
        """Return what holds only for now, such as that the engine is leaving."""

    def can_record(self, path: str) -> bool: ...

    def take_snapshot(self, stream: Stream) -> Record | None:
        """Return all output so far of a request that does not stream, or None if it cannot be moved now."""

    async def make_offer(self, stream: Stream) -> Offer | None:
        """Offer the KV of a running request, or return None if that is not possible."""

    def note_event(self, stream: Stream, event: bytes) -> None:
        """Take note of an event of a resumed stream, before it is sent."""


class ResumeMiddleware:
    """Wraps ``app``. Requests without the router's header pass through unchanged."""

    def __init__(self, app: App, adapter: Adapter) -> None:
        self._app = app
        self._adapter = adapter
        self._features: set[Feature] | None = None
        self._streams: dict[str, Stream] = {}
        self._num_running = 0
        self.is_leaving = False

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        if self._features is None:
            self._features = self._adapter.start(self)
        action, trail_id, offer, *_ = *_get_header(scope, _ACTION_HEADER).split(" ", 2), "", ""
        if scope["path"].endswith(("/health", "/ready")):
            features = [*self._features, *self._adapter.list_conditions()]
            if self.is_leaving:
                features.append(Feature.LEAVING)
            await self._app(scope, receive, _add_header(send, FEATURES_HEADER, ", ".join(sorted(features))))
        elif action not in tuple(Action) or not self._is_recordable(scope["path"]):
            await self._app(scope, receive, send)
        elif action in _QUERIES:
            answer = await self._answer(Action(action), trail_id)
            await _respond(send, 404 if answer is None else 200, msgspec.json.encode(answer))
        else:
            await self._serve(Action(action), trail_id, offer, scope, receive, send)

    def wait_for_moves(self) -> None:
        """Block until the routers have moved their requests off this leaving engine, or time is up. Not for the event loop."""
        if not self._num_running:
            return
        log.info("waiting up to %g s for routers to move %d requests", _MAX_LEAVING_SECONDS, self._num_running)
        started = busy_at = now = time.monotonic()
        while now < min(started + _MAX_LEAVING_SECONDS, busy_at + _SETTLED_SECONDS):
            time.sleep(_POLL_SECONDS)
            now = time.monotonic()
            busy_at = now if self._num_running else busy_at

    def _is_recordable(self, path: str) -> bool:
        return Feature.RESUME in (self._features or ()) and path.endswith(PATHS) and self._adapter.can_record(path)

    async def _answer(self, action: Action, trail_id: str) -> object:
        """Return the answer to a query about a running request, or None if there is none."""
        stream = self._streams.get(trail_id)
        if stream is None:
            return None
        if action is Action.SNAPSHOT:
            return self._adapter.take_snapshot(stream)
        if action is Action.OFFER:
            return await self._adapter.make_offer(stream)
        if action is Action.WITHDRAW:
            stream.withdraw_offer()
            return True
        return None if stream.prompt_tokens is None else list(stream.prompt_tokens)

    async def _serve(self, action: Action, trail_id: str, offer: str, scope: Message, receive: Receive, send: Send) -> None:
        stream = Stream(action)
        if action is not Action.RECORD:
            body, receive = await _read_body(receive)
            try:
                fields = json.loads(body)
                earlier = _decode_records(fields[FIELD])
                stream = Stream(action, earlier, msgspec.json.decode(offer, type=Offer) if offer else None)
                if fields.get(PROMPT_FIELD):
                    stream.earlier_prompt = msgspec.json.decode(fields[PROMPT_FIELD], type=list[int])
            except (ValueError, LookupError, TypeError, RecursionError, msgspec.DecodeError):
                error = {"message": f"{FIELD}: is not the trail of a stream", "type": "BadRequestError", "code": 400}
                await _respond(send, 400, json.dumps({"error": error}).encode())
                return
        if action is not Action.PREFILL:  # The request whose KV it hands off may still run here.
            self._streams[trail_id] = stream
        token = CURRENT.set(stream)
        self._num_running += 1
        try:
            await self._run(stream, scope, receive, _add_header(send, ACTION_HEADER, action))
        finally:
            self._num_running -= 1
            CURRENT.reset(token)
            if self._streams.get(trail_id) is stream:
                del self._streams[trail_id]

    async def _run(self, stream: Stream, scope: Message, receive: Receive, send: Send) -> None:
        """Run the application, and pass the events of its response through ``stream``."""
        is_streaming = False
        has_started = False
        in_order = asyncio.Lock()  # With several prompts, other tasks than the response's send the silent events.

        async def send_silent() -> None:
            if is_streaming and (event := stream.take_silent_event()):
                async with in_order:
                    with suppress(OSError):  # The router has left, which the application notices by itself.
                        await send({"type": "http.response.body", "body": event, "more_body": True})

        async def send_rewritten(message: Message) -> None:
            nonlocal is_streaming, has_started
            if stream.difference and not has_started:
                return
            if message["type"] == "http.response.start":
                has_started = True
                is_streaming = dict(message["headers"]).get(b"content-type", b"").startswith(b"text/event-stream")
            elif is_streaming and message["type"] == "http.response.body":
                body, is_streaming = stream.rewrite(message.get("body", b"")), message.get("more_body", False)
                if body and stream.events.renamed:
                    self._adapter.note_event(stream, body)
                if is_streaming and not body:
                    await asyncio.sleep(0)  # Repeating a long stream must not hold up the others.
                    return
                message = {**message, "body": body if is_streaming else body + stream.close()}
            async with in_order:
                await send(message)

        if Feature.SILENT in _get_header(scope, _FEATURES_HEADER).replace(",", " ").split():
            stream.send_silent = send_silent
        try:
            await self._app(scope, receive, send_rewritten)
        except Exception:  # Some routes let an engine's failure break the connection, which would not tell its cause.
            if is_streaming and (ending := stream.close()):
                await send({"type": "http.response.body", "body": ending, "more_body": True})
            if has_started or not stream.difference:
                raise
        finally:
            stream.send_silent = None  # Breaks the reference cycle.
        if stream.difference and not has_started:
            error = {"message": describe_difference(stream.difference), "code": REFUSAL_STATUS, REFUSAL_KEY: stream.difference}
            await _respond(send, REFUSAL_STATUS, json.dumps({"error": error}).encode())


def _get_header(scope: Message, name: bytes) -> str:
    return next((value.decode("latin-1") for each, value in scope["headers"] if each == name), "")


def _add_header(send: Send, name: str, value: str) -> Send:
    async def send_with_header(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], (name.encode(), value.encode())]}
        await send(message)

    return send_with_header


async def _respond(send: Send, status: int, body: bytes) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", b"application/json")]})
    await send({"type": "http.response.body", "body": body})


async def _read_body(receive: Receive) -> tuple[bytes, Receive]:
    """Return a request's body, and a replacement for ``receive`` that delivers it again."""
    messages = [await receive()]
    while messages[-1].get("more_body"):
        messages.append(await receive())
    body = b"".join(message.get("body", b"") for message in messages)
    messages.reverse()

    async def receive_again() -> Message:
        return messages.pop() if messages else await receive()

    return body, receive_again
