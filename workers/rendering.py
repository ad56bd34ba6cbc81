"""Serves ``RENDER_PATH`` of :mod:`kvferry.common.protocol.rendering` in the API server of any engine."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Any

import msgspec
from starlette.responses import Response  # type: ignore[import-not-found, unused-ignore]  # The engines depend on it.

from kvferry.common.prefixes.prompt_keys import pack_tokens
from kvferry.common.protocol.rendering import MAX_REQUESTS, RENDER_PATH

log = logging.getLogger(__name__)

_Render = Callable[[Any, str, Any], Awaitable[Sequence[int]]]


def add_render_route(app: Any, paths: Collection[str], render: _Render) -> None:
    """Add the route that tokenizes requests to an engine's FastAPI application, where its API key applies.

    ``render`` gets the ASGI scope of the call, one of ``paths``, and a request to that API.
    """
    app.add_route(RENDER_PATH, partial(_serve, paths, render), methods=["POST"], include_in_schema=False)


def respond_with_text(status: int, text: str) -> Any:
    return Response(text, status_code=status, media_type="text/plain")


async def _serve(paths: Collection[str], render: _Render, request: Any) -> Any:
    path = request.query_params.get("path")
    if path not in paths:
        return respond_with_text(400, f"path must be one of {', '.join(paths)}")
    try:
        bodies = json.loads(await request.body())
    except (ValueError, RecursionError):
        bodies = None
    if not isinstance(bodies, list) or len(bodies) > MAX_REQUESTS:
        return respond_with_text(400, f"the body must be a JSON array of at most {MAX_REQUESTS} requests")
    prompts = await asyncio.gather(*(_render_one(render, request.scope, path, body) for body in bodies))
    return Response(msgspec.msgpack.encode(prompts), media_type="application/msgpack")


async def _render_one(render: _Render, scope: object, path: str, body: object) -> bytes:
    try:
        return pack_tokens(await render(scope, path, body)).tobytes()
    except Exception as error:  # noqa: BLE001 - A chat template can raise anything. The request itself will report it.
        log.debug("could not render a request to %s: %s", path, type(error).__name__)
        return b""
