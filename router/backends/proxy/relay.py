"""Writes a proxied response to the client, records its usage, and adds the ``kvferry`` field to completions."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import time
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

from aiohttp import web

from kvferry.common.protocol.trails import VERSIONS_FIELD
from kvferry.errors import InvalidRequestError, ProtocolError, Reason
from kvferry.router.api.exchange import Exchange
from kvferry.router.api.failures import find_error_event
from kvferry.router.api.headers import filter_headers
from kvferry.router.backends.proxy import usage
from kvferry.router.backends.proxy.aborts.responses import build_aborted
from kvferry.router.backends.proxy.aborts.tracker import OpenRequest
from kvferry.router.backends.proxy.contexts import is_overflow
from kvferry.router.backends.proxy.endings import TYPED_EVENT_PATHS, has_last_event
from kvferry.router.backends.proxy.keep_alive import KeepAlive
from kvferry.router.backends.proxy.native import NATIVE_RELAY, NativeStream
from kvferry.router.backends.proxy.precheck import Precheck
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, GENERATING_PATHS, ProxyRequest
from kvferry.router.fleet.blame import EngineError, EngineTimeoutError
from kvferry.router.payloads.bodies import edit_events, encode_messages, find_message, has_final_event, is_set, parse, write

_LOGGABLE = re.compile(r"[!-~]{1,128}")
_RESPONSE_ID = re.compile(rb'"id": ?"([!#-~]+)"')
_MAX_MODEL_CHARS = 256
_MAX_ID_OFFSET = 1024
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError)
_PROMPT_DETAILS = b'"prompt_tokens_details":{'  # With continuous_usage_stats, a chat's first event has them too.


async def serve(request: ProxyRequest[Any], exchange: Exchange, edited: AsyncGenerator[bytes, None] | None = None) -> None:
    """Run the request and send its response. An engine's refusal of the request is passed on unchanged.

    Args:
        edited: Runs the request and yields its output in place of ``Run.pieces``. No event bypasses it.
    """
    if _LOGGABLE.fullmatch(model := str(request.call.body.get("model", ""))):
        exchange.log_fields["model"] = model
    if (
        request.model != exchange.log_fields.get("model")
        and 0 < len(request.model) <= _MAX_MODEL_CHARS
        and request.model.isprintable()
    ):
        exchange.log_fields["served_model"] = request.model
    exchange.attach(request.run)
    if request.call.path in GENERATING_PATHS:
        request.run.permit.check_room(request.model)
        request.encoded = encode_messages(request.call.body)
        await request.track_misses(exchange.tenant)
    if sampler := request.sampler:
        sampler.start(request)
    try:
        await _relay_until_aborted(request, exchange, edited)
    except (InvalidRequestError, EngineError, EngineTimeoutError) as error:
        if request.refusal is None:
            raise
        if isinstance(error, InvalidRequestError) and is_overflow(request.refusal):
            request.raise_if_longer_context_is_unready()
        refusal = type(error)(find_message(request.refusal) or error.what, where=error.where)
        if exchange.response.prepared:  # A keep-alive has sent status 200, so the reason goes into an error event.
            raise refusal from None
        if request.status < 400:  # The engine refused with an error event.
            exchange.error = refusal
        exchange.respond(web.Response(body=request.refusal, status=request.status, headers=request.headers), "refused")
    else:
        request.note_served()
    finally:
        if request.native:
            request.native.finish()
        request.count_tokens()
        if request.misses:
            request.misses.finish()
        if sampler:
            sampler.finish(request, exchange.tenant)
        if pair := request.run.position.pair:
            exchange.log_fields |= {"prefill": None if pair.is_aggregated else pair.prefill.name, "decode": pair.decode.name}


def build_headers(exchange: Exchange, body_id: object = None) -> dict[str, str]:
    """Return the headers for the engines. ``body_id`` is a request ID in the body, which a header of ours would override."""
    ids = f"{random.getrandbits(192):048x}"  # Trace IDs are not secret, so they need no system call for randomness.
    trace = f"00-{ids[:32]}-{ids[32:]}-01"  # W3C Trace Context, so that both instances share a trace.
    headers = {"traceparent": trace, **filter_headers(exchange.headers)}
    if (given := exchange.headers.get("x-request-id")) and given.isascii():
        return headers | {"x-request-id": given}
    if not isinstance(body_id, str):
        return headers | {"x-request-id": exchange.id}
    if _LOGGABLE.fullmatch(body_id):
        exchange.id = body_id
    return headers


async def _relay_until_aborted(
    request: ProxyRequest[Any], exchange: Exchange, edited: AsyncGenerator[bytes, None] | None
) -> None:
    call = request.call
    tenant = exchange.parsed_tenant.name if exchange.parsed_tenant else ""
    scope = asyncio.timeout(None)
    tracked = OpenRequest(request.run, call.names, tenant, exchange.arrived, call.headers, scope)
    if not call.needs_prefill:
        await _relay(request, exchange, edited, tracked)
        return
    try:
        async with scope, Precheck(request).guard():
            request.aborts.add(tracked)
            try:
                await _relay(request, exchange, edited, tracked)
            finally:
                request.aborts.remove(tracked)
    except TimeoutError:
        if not scope.expired():
            raise
        exchange.is_aborted_by_id = True
        await _report_abort(request, exchange)


async def _report_abort(request: ProxyRequest[Any], exchange: Exchange) -> None:
    """Respond to a request that the router has aborted as an engine would. Raises InvalidRequestError if that is impossible."""
    call = request.call
    id_ = next(iter(call.names.ids), call.names.stem[:-1] or exchange.id)
    has_sent_output = request.native is not None
    body = call.undivided or call.body
    output = None if has_sent_output else build_aborted(call.path, body, id_, request.model, int(time.time()))
    request.refusal = None
    if output is None:
        raise InvalidRequestError("the request was aborted by its ID")
    if not is_set(call.body, "stream"):
        exchange.respond(web.Response(body=output, content_type="application/json"), Reason.CANCELLED.value)
        return
    if not exchange.response.prepared:
        await exchange.start_stream()
    await exchange.send(output)


async def _relay(
    request: ProxyRequest[Any], exchange: Exchange, edited: AsyncGenerator[bytes, None] | None, tracked: OpenRequest
) -> None:
    body = b""

    def note_sent(events: bytes) -> None:
        if b'"sequence_number"' in events:
            exchange.last_events = events

    outputs = edited or request.run.pieces()
    keep_alive = KeepAlive(exchange, request.run, is_stream=is_set(request.call.body, "stream"))
    async with contextlib.aclosing(outputs), keep_alive:
        async for output in outputs:
            keep_alive.is_paused = True
            if request.native is None and request.call.path in GENERATING_PATHS:
                _note_response_id(request, output)
                if request.is_stream and not request.call.names.stem:
                    request.aborts.note_response_id(tracked, request.run.stats.response_id)
            if not request.is_stream:
                body = output
                continue
            if request.native is None:
                if not exchange.response.prepared:
                    await exchange.start_stream(request.headers)
                is_typed = request.call.path.startswith(TYPED_EVENT_PATHS)
                if transport := None if edited or not request.is_chunked else exchange.get_chunk_transport():
                    request.forward = partial(_forward, transport, note_sent if is_typed else None)
                request.native = NativeStream(exchange.request.app[NATIVE_RELAY], request.run, None if is_typed else transport)
            if request.recording.defers_folding:
                output = await exchange.folds.fold_events(output)  # noqa: PLW2901
            note_sent(output)
            exchange.failure = exchange.failure or find_error_event(output)
            if has_last_event(request.call.path, output):
                exchange.outcome = "ok"  # Set it now, because clients may disconnect as soon as they read the last event.
            await exchange.send(_annotate_events(output, request))
            keep_alive.is_paused = False
    if not request.is_stream and exchange.response.prepared:
        raise ProtocolError("the engine did not stream its response")
    exchange.outcome = "ok"
    if not request.is_stream:
        request.run.progress.forget_first_token()  # The time of the first token is not observable.
        exchange.respond(web.Response(body=_annotate_body(body, request), status=request.status, headers=request.headers))


def _note_response_id(request: ProxyRequest[Any], first_output: bytes) -> None:
    """Remember the ID that the client sees, by which an operator can look the request up even if it does not complete."""
    if found := _RESPONSE_ID.search(first_output, 0, _MAX_ID_OFFSET):
        request.run.stats.note_response_id(found[1].decode())


def _forward(transport: asyncio.Transport, note_sent: Callable[[bytes], None] | None, chunk: bytes) -> bool:
    """Write a framed chunk, unless the client is behind or gone."""
    if transport.is_closing() or transport.get_write_buffer_size():
        return False
    transport.write(chunk)
    if note_sent:
        note_sent(chunk)
    return True


def _annotate_events(events: bytes, request: ProxyRequest[Any]) -> bytes:
    def annotate(event: bytes) -> bytes:
        if has_final_event(event):
            return edit_events(event, partial(_annotate, request))
        return edit_events(event, lambda body: _record_usage(request, body["usage"])) if _PROMPT_DETAILS in event else event

    if not has_final_event(events) and _PROMPT_DETAILS not in events:
        return events
    if request.call.path not in GENERATING_PATHS:
        return _annotate_body(events, request)
    return b"\n\n".join(map(annotate, events.split(b"\n\n")))


def _annotate_body(raw: bytes, request: ProxyRequest[Any]) -> bytes:
    with contextlib.suppress(*_MALFORMED):
        if request.call.path in GENERATING_PATHS:
            body = parse(raw)
            for each in body if isinstance(body, list) else [body]:
                _annotate(request, each)
            return write(body)
        if request.call.needs_prefill and (found := usage.find_trailing_usage(raw)):
            _record_usage(request, found)
    return raw


def _annotate(request: ProxyRequest[Any], body: dict[str, Any]) -> None:
    """Record the usage of a response or an event, and add the router's own fields to it."""
    if found := usage.find_usage(body):
        _record_usage(request, found)
    if request.misses:
        request.misses.annotate(body)
    if request.call.path in COMPLETION_PATHS:
        if request.is_stream and (trail := request.recording.trail):
            request.run.stats.weights = trail.list_versions()
        request.run.stats.weights = body.pop(VERSIONS_FIELD, request.run.stats.weights)
        body["kvferry"] = request.run.summarize()


def _record_usage(request: ProxyRequest[Any], found: dict[str, Any]) -> None:
    """Count the tokens, and make ``found`` describe the prompt as the prefill instance saw it."""
    if request.prefill_usage:
        usage.adopt_prompt_usage(found, request.prefill_usage)
    stats = request.run.stats
    counts = usage.count(found)
    if "finish_reason" in found:  # SGLang's /generate reports each sequence on its own.
        stats.prompt_tokens = stats.prompt_tokens + counts.prompt
        stats.completion_tokens = stats.completion_tokens + counts.output
    else:
        stats.prompt_tokens = counts.prompt or stats.prompt_tokens
        stats.completion_tokens = counts.output or stats.completion_tokens
    if stats.cached_tokens is None:
        stats.cached_tokens = counts.cached
    elif found.get("prompt_tokens_details") or not counts.cached:
        # The engine has a placeholder from concurrent dispatch or, after a failover, describes a longer prompt.
        usage.set_cached_tokens(found, stats.cached_tokens)
