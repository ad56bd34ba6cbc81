"""Serves the routers' calls that pause, update and resume an instance, so that vLLM needs no development mode."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Protocol

import msgspec

from kvferry.common.protocol.wanted_weights import CONTROL_PATH, Action, Control
from kvferry.workers.audit.orders import read_key
from kvferry.workers.resume.asgi import App, Message, Receive, Send, read_body, respond
from kvferry.workers.withdrawal.middleware import is_signed

log = logging.getLogger(__name__)


class Engines(Protocol):
    """All data-parallel engines of an API server."""

    async def is_asleep(self) -> bool: ...

    async def is_paused(self) -> bool: ...

    async def is_broken(self) -> bool:
        """Return whether a failed update has left a model on which a step would crash."""

    async def pause(self, mode: str) -> None:
        """Pause, and clear the KV cache, which lends its memory to a load only if it is empty."""

    async def resume(self) -> None: ...

    async def call_ranks(self, method: str, **arguments: object) -> list[Any]:
        """Return the result of each rank of each engine. If one fails, raise its error once all have ended."""


class ControlMiddleware:
    """Runs one call at a time, to its end even if the router has left.

    With ``is_open``, vLLM's development routes let anyone make the same calls, so an engine without a key accepts them too.
    """

    def __init__(self, app: App, engines: Engines, *, is_open: bool) -> None:
        self._app = app
        self._engines = engines
        self._is_open = is_open
        self._lock = asyncio.Lock()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix(scope.get("root_path", "")) if scope["type"] == "http" else ""
        if path == CONTROL_PATH:
            body, _ = await read_body(receive)
            status, error = await self._serve(scope, body)
            await respond(send, status, msgspec.json.encode({"error": error} if error else {}))
        elif path == "/is_paused" and not self._is_open:  # Routers would otherwise take a paused engine for a hung one.
            await respond(send, 200, msgspec.json.encode({"is_paused": await self._engines.is_paused()}))
        else:
            await self._app(scope, receive, send)

    async def _serve(self, scope: Message, body: bytes) -> tuple[int, str]:
        if not ((read_key() or self._is_open) and is_signed(scope, body)):
            return 403, "the call is not signed with this engine's audit key. Give the engine and the routers the same one."
        try:
            call = msgspec.json.decode(body, type=Control)
        except (msgspec.DecodeError, ValueError, RecursionError):
            return 400, "the body is not a control call"
        try:
            problem = await self._run(call)
        except Exception as error:  # noqa: BLE001 - vLLM passes a rank's error on as a plain Exception.
            log.warning("a router's %s has failed: %s", call.action, error)
            return 500, str(error)
        return 409 if problem else 200, problem

    async def _run(self, call: Control) -> str:
        """Return why the engine refuses the call, or ""."""
        engines = self._engines
        if await engines.is_asleep():
            return "it is asleep. Call its /wake_up."
        if call.action is Action.CHECK:
            return ""
        async with self._lock:
            if call.action is Action.LOAD:
                return await self._load_while_paused(call)
            if call.action is Action.PAUSE:
                await engines.pause(call.in_flight)
            elif await engines.is_broken():  # The load of a replaced update may have failed since the router last looked.
                return "a failed update has left its model incomplete"
            else:
                await engines.resume()
            return ""

    async def _load_while_paused(self, call: Control) -> str:
        if await self._engines.is_paused():
            return await self._load(call)
        await self._engines.pause("keep")
        try:
            return await self._load(call)
        finally:
            if await self._engines.is_broken():  # It then refuses new requests, but would run those that it has kept.
                await self._engines.pause("abort")
            await self._engines.resume()

    async def _load(self, call: Control) -> str:
        """Load the weights, and name them only if every rank of every engine has them."""
        engines = self._engines
        if call.handle:
            results = await engines.call_ranks("kvferry_fetch_weights", handle=call.handle, must_be_whole=True)
        else:
            results = await engines.call_ranks("kvferry_load_checkpoint", checkpoint=call.checkpoint)
        if errors := [each["error"] for each in results if "error" in each]:
            return str(errors[0])
        await engines.call_ranks("kvferry_set_weight_version", version=call.version)
        return ""
