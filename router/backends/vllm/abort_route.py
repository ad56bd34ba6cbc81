"""Serves vLLM's abort by request ID, and derives the IDs that vLLM gives a request's prompts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from aiohttp import web
from msgspec import Struct

from kvferry.router.api.exchange import Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.aborts import calls
from kvferry.router.backends.proxy.aborts.names import Names, count_prompts
from kvferry.router.backends.vllm.backend import VllmBackend

# What vLLM puts before the client's ID, on the routes with one prompt and on those where it appends each prompt's index.
_PREFIXES = {"/v1/chat/completions": "chatcmpl", "/v1/messages": "chatcmpl", "/inference/v1/generate": "generate-tokens"}
_NUMBERED_PREFIXES = {"/v1/completions": "cmpl", "/v1/embeddings": "embd", "/pooling": "pooling", "/classify": "classify"}


class _Call(Struct):
    request_ids: str | tuple[str, ...]


def name_request(path: str, headers: Mapping[str, str], body: Mapping[str, Any]) -> Names:
    """Return the IDs of a request with the headers and the body that the engines get."""
    base = headers.get("x-request-id") or body.get("request_id")
    if path in _PREFIXES:
        return Names((f"{_PREFIXES[path]}-{base}",))
    if path in _NUMBERED_PREFIXES:
        return Names(stem=f"{_NUMBERED_PREFIXES[path]}-{base}-", num_prompts=count_prompts(body, "prompt", "input"))
    if path == "/v1/chat/completions/batch":
        messages = body.get("messages")
        return Names(stem=f"chatcmpl-{base}_", num_prompts=len(messages) if isinstance(messages, list) else None)
    if path == "/v1/responses" and isinstance(chosen := body.get("request_id"), str):
        return Names(stem=f"{chosen}_", num_prompts=1)
    return Names()


async def abort(backend: VllmBackend, exchange: Exchange, raw: bytes) -> None:
    ids = calls.read_body(raw, _Call).request_ids
    order = calls.build_order(backend, exchange, (ids,) if isinstance(ids, str) else ids)
    if order.tenant is None:
        await calls.broadcast(backend, exchange, order, relay.build_headers(exchange), raw)
    elif not await calls.refuse_without_engine_key(backend, exchange):
        await backend.aborts.abort(order)
        exchange.respond(web.Response())
