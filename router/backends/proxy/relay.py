"""Writes a proxied response to the client, and adds the ``kvferry`` field to completions."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from functools import partial
from typing import Any

from aiohttp import web
from pydantic_core import from_json, to_json

from kvferry.errors import InvalidRequestError
from kvferry.router.api.exchange import DONE, Exchange
from kvferry.router.backends.proxy.bodies import has_final_event
from kvferry.router.backends.proxy.client import filter_headers
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, ProxyRequest
from kvferry.router.dispatch import Run

__all__ = ["adopt_request_id", "build_headers", "serve"]

_LOGGABLE = re.compile(r"[!-~]{1,128}")


def adopt_request_id(exchange: Exchange) -> None:
    """Use the client's ``x-request-id`` if it is safe to log."""
    if _LOGGABLE.fullmatch(given := exchange.headers.get("x-request-id", "")):
        exchange.id = given


async def serve(request: ProxyRequest[Any], exchange: Exchange) -> None:
    """Run the request and send its response. An engine's 4xx response is passed on unchanged."""
    if _LOGGABLE.fullmatch(model := str(request.call.body.get("model", ""))):
        exchange.log_fields["model"] = model
    exchange.attach(request.run)
    try:
        await _relay(request, exchange)
    except InvalidRequestError:
        if request.refusal is None:
            raise
        exchange.respond(web.Response(body=request.refusal, status=request.status, headers=request.headers), "refused")
    finally:
        request.count_tokens()
        if pair := request.run.pair:
            exchange.log_fields |= {"prefill": None if pair.is_aggregated else pair.prefill.name, "decode": pair.decode.name}


def build_headers(exchange: Exchange) -> dict[str, str]:
    trace = f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"  # W3C Trace Context, so that both instances share a trace.
    return {"traceparent": trace, **filter_headers(exchange.headers), "x-request-id": exchange.id, "accept-encoding": "identity"}


async def _relay(request: ProxyRequest[Any], exchange: Exchange) -> None:
    run, annotates, body = request.run, request.call.path in COMPLETION_PATHS, b""
    async with contextlib.aclosing(run.pieces()) as outputs:
        async for output in outputs:
            if not request.is_stream:
                body = output
                continue
            if not exchange.response.prepared:
                await exchange.start_stream(request.headers)
                if transport := exchange.get_chunk_transport():
                    request.forward = partial(_forward, transport)
            if output.endswith(DONE):
                exchange.outcome = "ok"  # Clients may disconnect as soon as they read this.
            await exchange.response.write(_annotate_events(output, run) if annotates and has_final_event(output) else output)
    exchange.outcome = "ok"
    if not request.is_stream:
        run.first_token_at = None  # The time of the first token is not observable.
        body = _annotate(body, run) if annotates else body
        exchange.respond(web.Response(body=body, status=request.status, headers=request.headers))


def _forward(transport: asyncio.Transport, chunk: bytes) -> bool:
    """Write a framed chunk, unless the client is behind or gone."""
    if transport.is_closing() or transport.get_write_buffer_size():
        return False
    transport.write(chunk)
    return True


def _annotate_events(events: bytes, run: Run[bytes]) -> bytes:
    return b"\n\n".join(
        b"data: " + _annotate(event[6:], run) if event.startswith(b"data: ") and has_final_event(event) else event
        for event in events.split(b"\n\n")
    )


def _annotate(raw: bytes, run: Run[bytes]) -> bytes:
    """Record a completion's usage, report the prefill instance's cached tokens in it, and add the ``kvferry`` field."""
    try:
        body = from_json(raw)
        if usage := body.get("usage"):
            run.prompt_tokens, run.completion_tokens = int(usage["prompt_tokens"]), int(usage.get("completion_tokens") or 0)
            if details := usage.get("prompt_tokens_details"):
                if run.cached_tokens is None:
                    run.cached_tokens = details.get("cached_tokens")
                details["cached_tokens"] = run.cached_tokens
        return to_json({**body, "kvferry": run.summarize()})
    except (ValueError, AttributeError, KeyError, TypeError):
        return raw
