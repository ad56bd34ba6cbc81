"""Serves :mod:`kvferry.common.protocol.rendering`, from which routers learn the tokens of a request on any API."""

from __future__ import annotations

import asyncio
import json
import logging
from array import array
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any

import msgspec
from starlette.responses import Response  # type: ignore[import-not-found, unused-ignore]  # vLLM depends on it.

from kvferry.common.protocol.rendering import ADAPTER_PATH, MAX_REQUESTS, RENDER_PATH
from kvferry.workers.vllm.compat import rendering as compat
from kvferry.workers.vllm.identity.inputs import AdapterFiles

log = logging.getLogger(__name__)


def add_rendering_routes(app: Any) -> None:
    """Add the routes to vLLM's FastAPI application, where its API key applies to them."""
    routes = _Routes(app.state)
    app.add_route(RENDER_PATH, routes.render, methods=["POST"], include_in_schema=False)
    app.add_route(ADAPTER_PATH, routes.identify_adapter, methods=["GET"], include_in_schema=False)


class _Routes:
    def __init__(self, state: Any) -> None:
        self._state = state
        self._hashing = ThreadPoolExecutor(1, "adapter-digests")  # With one thread, concurrent calls read the files only once.

    async def render(self, request: Any) -> Any:
        path = request.query_params.get("path")
        if path not in compat.METHODS:
            return _respond_with_text(400, f"path must be one of {', '.join(compat.METHODS)}")
        try:
            bodies = json.loads(await request.body())
        except (ValueError, RecursionError):
            bodies = None
        if not isinstance(bodies, list) or len(bodies) > MAX_REQUESTS:
            return _respond_with_text(400, f"the body must be a JSON array of at most {MAX_REQUESTS} requests")
        prompts = await asyncio.gather(*(self._render_one(path, body) for body in bodies))
        return Response(msgspec.msgpack.encode(prompts), media_type="application/msgpack")

    async def identify_adapter(self, request: Any) -> Any:
        path = compat.find_adapter_path(self._state, request.query_params.get("name", ""))
        if path is None:
            return _respond_with_text(404, "no adapter has this name")
        digest = await asyncio.get_running_loop().run_in_executor(self._hashing, self._adapter_files.hash, path)
        if digest is None:
            return _respond_with_text(404, "the adapter's files cannot be read")
        return _respond_with_text(200, digest)

    @cached_property
    def _adapter_files(self) -> AdapterFiles:
        return AdapterFiles(self._state.engine_client.vllm_config.lora_config)

    async def _render_one(self, path: str, body: object) -> bytes:
        try:
            return array("I", await compat.render(self._state, path, body)).tobytes()
        except Exception as error:  # noqa: BLE001 - A chat template can raise anything. The request itself will report it.
            log.debug("could not render a request to %s: %s", path, type(error).__name__)
            return b""


def _respond_with_text(status: int, text: str) -> Any:
    return Response(text, status_code=status, media_type="text/plain")
