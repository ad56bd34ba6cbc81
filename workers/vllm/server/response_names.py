"""Names the weights behind a response that has no trail, such as one with routed experts or from the V1 model runner.

A router asks with ``VERSIONS_HEADER``. The scheduler collects the names and returns them with the request's last output, and the
API server puts them into that header or, in a stream, into the events that follow.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from contextvars import ContextVar
from typing import Any

from kvferry.common.protocol.trails import UNKNOWN_VERSION, VERSIONS_FIELD, VERSIONS_HEADER
from kvferry.common.protocol.weight_status import parse_weight_status
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, get_header
from kvferry.workers.vllm.compat.types import Request, Step
from kvferry.workers.vllm.hooks.events import SchedulerHooks

_ASKED = b"asked"  # No client can put bytes into a request's extra_args.
_EVENT_START = b"data: {"
_FINISH = b'"finish_reason":"'

_Results = AsyncGenerator[Any, None]
_VERSIONS: ContextVar[dict[str, None] | None] = ContextVar("kvferry_versions", default=None)


class NameCollector(SchedulerHooks):
    """``read_status`` returns the encoded status of the weights with which the next step runs."""

    def __init__(self, read_status: Callable[[], str]) -> None:
        self._read_status = read_status
        self._status = ""
        self._name = UNKNOWN_VERSION
        self._names: dict[str, dict[str, None]] = {}
        self._lacking: set[str] = set()  # The requests that the current weights have not computed yet.

    def add_request(self, request: Request) -> None:
        extra_args = request.sampling_params and request.sampling_params.extra_args
        if extra_args and extra_args.get(VERSIONS_FIELD) == _ASKED:
            self._names[request.request_id] = {}
            self._lacking.add(request.request_id)

    def note_load(self, request: Request) -> None:
        """KV from another instance or from the store is loaded only if it is that of the current weights."""
        if request.request_id in self._names:
            self._refresh()
            self._names[request.request_id].setdefault(self._name)

    def plan_step(self, step: Step, _: object) -> None:
        if not self._names:
            return
        self._refresh()
        for req_id in self._lacking.intersection(step.num_scheduled_tokens) if self._lacking else ():
            self._names[req_id].setdefault(self._name)
            self._lacking.remove(req_id)

    def finish_request(self, request: Request, _: object) -> dict[str, Any] | None:
        self._lacking.discard(request.request_id)
        names = self._names.pop(request.request_id, None)
        return {VERSIONS_FIELD: list(names)} if names else None

    def _refresh(self) -> None:
        status = self._read_status()
        if status != self._status:
            self._status = status
            self._name = parse_weight_status(status).name or UNKNOWN_VERSION
            self._lacking.update(self._names)


class NameReporter:
    """ASGI middleware that serves a router's ``VERSIONS_HEADER``."""

    def __init__(self, app: App) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" or not get_header(scope, VERSIONS_HEADER.encode()):
            await self._app(scope, receive, send)
            return
        versions: dict[str, None] = {}
        is_stream = False

        async def send_with_versions(message: Message) -> None:
            nonlocal is_stream
            if message["type"] == "http.response.start":
                is_stream = dict(message["headers"]).get(b"content-type", b"").startswith(b"text/event-stream")
                await (add_header(send, VERSIONS_HEADER, json.dumps(list(versions))) if versions else send)(message)
            elif is_stream and versions and _FINISH in message.get("body", b""):
                await send({**message, "body": _add_field(message["body"], list(versions))})
            else:
                await send(message)

        token = _VERSIONS.set(versions)
        try:
            await self._app(scope, receive, send_with_versions)
        finally:
            _VERSIONS.reset(token)


def generate(original: Callable[..., _Results], /, prompt: Any, sampling_params: Any, *args: Any, **options: Any) -> _Results:
    """Wrap vLLM's ``AsyncLLM.generate``."""
    versions = _VERSIONS.get()
    if versions is None:
        return original(prompt, sampling_params, *args, **options)
    sampling_params.extra_args = (sampling_params.extra_args or {}) | {VERSIONS_FIELD: _ASKED}
    return _take_names(original(prompt, sampling_params, *args, **options), versions)


async def _take_names(results: _Results, versions: dict[str, None]) -> _Results:
    async with aclosing(results):
        async for result in results:
            if params := result.kv_transfer_params:
                versions.update(dict.fromkeys(params.pop(VERSIONS_FIELD, ())))
                result.kv_transfer_params = params or None
            yield result


def _add_field(events: bytes, versions: list[str]) -> bytes:
    """Add the names to each event that has a finish reason."""
    start = _EVENT_START + f'"{VERSIONS_FIELD}":{json.dumps(versions)},'.encode()
    edited = [each.replace(_EVENT_START, start, 1) if _FINISH in each else each for each in events.split(b"\n\n")]
    return b"\n\n".join(edited)
