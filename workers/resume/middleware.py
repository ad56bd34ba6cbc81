"""The ASGI middleware that lets a router record, resume and move the requests of an engine's API server."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from typing import Protocol

import msgspec

from kvferry.common.protocol.engine_report import REPORT_HEADER
from kvferry.common.protocol.trails import (
    ACTION_HEADER,
    FEATURES_HEADER,
    FIELD,
    PATHS,
    PROMPT_FIELD,
    REFUSAL_KEY,
    REFUSAL_STATUS,
    VERSIONS_HEADER,
    Action,
    Feature,
    Offer,
    Record,
)
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, get_header, read_body, respond
from kvferry.workers.resume.computation import describe_difference
from kvferry.workers.resume.departure import Departure
from kvferry.workers.resume.generators import closing_generators
from kvferry.workers.resume.servers import ServerGroup
from kvferry.workers.resume.stream import Stream

CURRENT: ContextVar[Stream | None] = ContextVar("kvferry_stream", default=None)
"""The stream of the request that the calling task serves."""

_ACTION_HEADER = ACTION_HEADER.encode()
_FEATURES_HEADER = FEATURES_HEADER.encode()
_QUERY = "query"
_QUERIES = (Action.SNAPSHOT, Action.OFFER, Action.WITHDRAW, Action.PROMPT)

_decode_records = msgspec.json.Decoder(Record).decode_lines


class Adapter(Protocol):
    """What the middleware needs of an engine."""

    def start(self, middleware: ResumeMiddleware) -> set[Feature]:
        """Hook into the engine, which is ready, and return its features. This is called once, on the event loop."""

    def list_conditions(self) -> list[Feature]:
        """Return the engine's temporary states, such as that it is shutting down."""

    def can_record(self, path: str) -> bool: ...

    def take_snapshot(self, stream: Stream) -> Record | None:
        """Return all output so far of a request that does not stream, or None if it cannot be moved now."""

    async def make_offer(self, stream: Stream) -> Offer | None:
        """Offer the KV of a running request, or return None if that is not possible."""

    def note_event(self, stream: Stream, event: bytes) -> None:
        """Let the engine see an event of a resumed stream whose IDs were replaced, before it is sent."""


class ResumeMiddleware:
    """Wraps ``app`` in one of an instance's API ``servers``. Requests without the router's header pass through unchanged."""

    def __init__(self, app: App, adapter: Adapter, servers: ServerGroup | None = None) -> None:
        self.servers = servers or ServerGroup()
        self.departure = Departure(self.servers)
        self._app = app
        self._adapter = adapter
        self._features: set[Feature] | None = None
        self._streams: dict[str, Stream] = {}
        self._is_started = False
        self.servers.register(_QUERY, self._encode_answer)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if not self._is_started:
            self._is_started = True
            self.servers.start()
        with self.departure.hold() if _is_from_router(scope) else nullcontext():
            async with closing_generators():
                await self._dispatch(scope, receive, send)

    async def _dispatch(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        if self._features is None:
            self._features = self._adapter.start(self)
        action, trail_id, offer, *_ = *get_header(scope, _ACTION_HEADER).split(" ", 2), "", ""
        if scope["path"].endswith(("/health", "/ready")):
            features = {*self._features, *self._adapter.list_conditions()}
            if get_header(scope, REPORT_HEADER.encode()):
                self.departure.note_health_check()
            if self.departure.is_leaving:
                features.add(Feature.LEAVING)
            await self._app(scope, receive, add_header(send, FEATURES_HEADER, ", ".join(sorted(features))))
        elif action not in tuple(Action) or not self._is_recordable(scope["path"]):
            await self._app(scope, receive, send)
        elif action in _QUERIES:
            answer = await self._find_answer(action, trail_id)
            await respond(send, 200 if answer else 404, answer or b"null")
        else:
            await self._serve(Action(action), trail_id, offer, scope, receive, send)

    def _is_recordable(self, path: str) -> bool:
        return Feature.RESUME in (self._features or ()) and path.endswith(PATHS) and self._adapter.can_record(path)

    async def _find_answer(self, action: str, trail_id: str) -> bytes | None:
        """Return the answer to a router's query from whichever API server has the request."""
        if trail_id in self._streams:
            return await self._encode_answer(action, trail_id)
        found = await self.servers.find(_QUERY, action, trail_id)
        return found.value if found else None

    async def _encode_answer(self, action: str, trail_id: str) -> bytes | None:
        answer = await self._answer(Action(action), trail_id)
        return None if answer is None else msgspec.json.encode(answer)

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
            body, receive = await read_body(receive)
            try:
                fields = json.loads(body)
                earlier = _decode_records(fields[FIELD])
                stream = Stream(action, earlier, msgspec.json.decode(offer, type=Offer) if offer else None)
                if fields.get(PROMPT_FIELD):
                    stream.earlier_prompt = msgspec.json.decode(fields[PROMPT_FIELD], type=list[int])
            except (ValueError, LookupError, TypeError, RecursionError, msgspec.DecodeError):
                error = {"message": f"{FIELD}: is not the trail of a stream", "type": "BadRequestError", "code": 400}
                await respond(send, 400, json.dumps({"error": error}).encode())
                return
        # A prefill is not registered under its stream's ID, because the moving request with that ID may still run here.
        if action is not Action.PREFILL:
            self._streams[trail_id] = stream
        token = CURRENT.set(stream)
        try:
            await self._run(stream, scope, receive, add_header(send, ACTION_HEADER, action))
        finally:
            CURRENT.reset(token)
            if self._streams.get(trail_id) is stream:
                del self._streams[trail_id]

    async def _run(self, stream: Stream, scope: Message, receive: Receive, send: Send) -> None:
        """Run the application, and pass the events of its response through ``stream``."""
        is_streaming = False
        has_started = False
        # Sends need a lock. With several prompts, tasks other than the response's also send progress events to the router.
        in_order = asyncio.Lock()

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
                if stream.versions and not is_streaming:
                    versions = VERSIONS_HEADER.encode(), json.dumps(list(stream.versions)).encode()
                    message = {**message, "headers": [*message["headers"], versions]}
            elif is_streaming and message["type"] == "http.response.body":
                body = stream.rewrite(message.get("body", b""))
                is_streaming = message.get("more_body", False)
                if body and stream.events.renamed:
                    self._adapter.note_event(stream, body)
                if is_streaming and not body:
                    await asyncio.sleep(0)  # Replaying a long stream must not block the server's other requests.
                    return
                message = {**message, "body": body if is_streaming else body + stream.close()}
            async with in_order:
                await send(message)

        features = get_header(scope, _FEATURES_HEADER).replace(",", " ").split()
        stream.is_move = stream.action is Action.RESUME and Feature.MOVE in features
        if Feature.SILENT in features:
            stream.send_silent = send_silent
        try:
            await self._app(scope, receive, send_rewritten)
        except Exception:  # Some routes let an engine's failure break the connection, so the router is sent the cause first.
            if is_streaming and (ending := stream.close()):
                await send({"type": "http.response.body", "body": ending, "more_body": True})
            if not stream.difference:
                raise
            if is_streaming:
                await send({"type": "http.response.body", "body": b""})
        finally:
            stream.send_silent = None  # This breaks the reference cycle between the stream and its sender.
        if stream.difference and not has_started:
            error = {"message": describe_difference(stream.difference), "code": REFUSAL_STATUS, REFUSAL_KEY: stream.difference}
            await respond(send, REFUSAL_STATUS, json.dumps({"error": error}).encode())


def _is_from_router(scope: Message) -> bool:
    """Return whether a router has passed this request on for a client. Its own polls have no Via field."""
    return any(name == _ACTION_HEADER or (name == b"via" and b" kvferry" in value) for name, value in scope.get("headers", ()))
