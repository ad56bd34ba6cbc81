"""The vLLM endpoints that the router proxies. vLLM's administrative and development routes are deliberately absent."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from functools import partial

from aiohttp import web
from pydantic_core import from_json, to_json

from kvferry.errors import InvalidRequestError
from kvferry.router.api.exchange import DONE, Endpoint, Exchange
from kvferry.router.backends.vllm import bodies, realtime
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.client import filter_headers
from kvferry.router.backends.vllm.request import COMPLETION_PATHS, FINAL_EVENT, SPLIT_PATHS, Call, VllmRequest
from kvferry.router.dispatch import Run

__all__ = ["create"]

_SALTED_PATHS = (
    *SPLIT_PATHS,
    *("/v1/chat/completions/batch", "/generative_scoring", "/v1/systemone", "/v1/embeddings"),
    *("/pooling", "/classify", "/score", "/v1/score", "/rerank", "/v1/rerank", "/v2/rerank"),
)
_TOKENIZER_PATHS = ("/tokenize", "/detokenize", "/v1/messages/count_tokens")
_FORM_PATHS = ("/v1/audio/transcriptions", "/v1/audio/translations")
# These use the prefix cache but have no cache_salt field, so they cannot isolate tenants.
_UNSALTED_PATHS = (*_FORM_PATHS, "/v2/embed", "/cohere/v2/chat")
_STORED_RESPONSE_METHODS = {"/v1/responses/{id}": "GET", "/v1/responses/{id}/cancel": "POST"}

_RESPONSE_ID = re.compile(r"\w[\w.:-]*", re.ASCII)  # It becomes part of a URL, where it must not select another route.
_LOGGABLE = re.compile(r"[!-~]{1,128}")
_FORM_MODEL = re.compile(rb'; name="?model"?\r\n(?:[^\r]{1,256}\r\n){0,4}\r\n([^\r]{1,512})')


def create(backend: VllmBackend) -> list[Endpoint]:
    methods = dict.fromkeys((*_SALTED_PATHS, *_TOKENIZER_PATHS, *_UNSALTED_PATHS), "POST") | _STORED_RESPONSE_METHODS
    proxied = [Endpoint(path, partial(_proxy, backend, path), method) for path, method in methods.items()]
    return [*proxied, Endpoint(realtime.PATH, partial(realtime.relay, backend), "GET")]


async def _proxy(backend: VllmBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    if _LOGGABLE.fullmatch(given := exchange.headers.get("x-request-id", "")):
        exchange.id = given
    call = _parse_stored(backend, path, exchange) if path in _STORED_RESPONSE_METHODS else _parse(backend, path, exchange, raw)
    request = VllmRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
    exchange.attach(request.run)
    try:
        await _relay(request, exchange)
    except InvalidRequestError:
        if request.refusal is None:
            raise
        exchange.respond(web.Response(body=request.refusal, status=request.status, headers=request.headers), "refused")
    finally:
        if pair := request.run.pair:
            exchange.log_fields |= {"prefill": None if pair.is_aggregated else pair.prefill.name, "decode": pair.decode.name}
        if request.aggregation_reason and request.refusal is None and path not in (*_TOKENIZER_PATHS, *_STORED_RESPONSE_METHODS):
            exchange.log_fields["undivided"] = request.aggregation_reason
            backend.cluster.metrics.counter("undivided_requests").labels(request.aggregation_reason).inc()


def _parse_stored(backend: VllmBackend, path: str, exchange: Exchange) -> Call:
    request = exchange.request
    if not _RESPONSE_ID.fullmatch(response_id := request.match_info["id"]):
        raise InvalidRequestError("response_id: is not a valid response ID", field="response_id")
    target = f"{path.format(id=response_id)}?{request.rel_url.raw_query_string}"
    return Call(target, _build_headers(exchange), {}, 0, owner=backend.find_response_owner(response_id), method=request.method)


def _parse(backend: VllmBackend, path: str, exchange: Exchange, raw: bytes) -> Call:
    if path not in _FORM_PATHS:
        body = bodies.read(raw)
        bodies.drop_transfer_params(body)
    elif b'"kv_transfer_params"' in raw:  # A form is forwarded unchanged.
        raise InvalidRequestError("kv_transfer_params: is reserved for the router", field="kv_transfer_params")
    else:
        body = {"model": found[1].decode(errors="replace")} if (found := _FORM_MODEL.search(raw)) else {}
    salt = exchange.parse_tenant(body.pop("kv_namespace", None), body.get("cache_salt")).vllm_salt
    if exchange.principal.tenant is not None:
        bodies.drop_cache_ids(body)
    if salt and path in _UNSALTED_PATHS:
        raise InvalidRequestError(f"{path} does not support namespaces", why="vLLM has no cache_salt for it", field="cache_salt")
    if salt and path in _SALTED_PATHS:
        body["cache_salt"] = salt
    if _LOGGABLE.fullmatch(model := str(body.get("model", ""))):
        exchange.log_fields["model"] = model
    owner = backend.find_response_owner(body.get("previous_response_id"))
    return Call(path, _build_headers(exchange), body, len(raw), raw if path in _FORM_PATHS else None, owner)


def _build_headers(exchange: Exchange) -> dict[str, str]:
    trace = f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"  # W3C Trace Context, so that both instances share a trace.
    return {"traceparent": trace, **filter_headers(exchange.headers), "x-request-id": exchange.id, "accept-encoding": "identity"}


async def _relay(request: VllmRequest, exchange: Exchange) -> None:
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
            await exchange.response.write(_annotate_events(output, run) if annotates and FINAL_EVENT.search(output) else output)
    exchange.outcome = "ok"
    if not request.is_stream:
        run.first_token_at = None  # The time of the first token is not observable.
        body = _annotate(body, run) if annotates else body
        exchange.respond(web.Response(body=body, status=request.status, headers=request.headers))


def _forward(transport: asyncio.Transport, chunk: bytes) -> bool:
    """Write a framed chunk, unless the client is behind or gone, or :func:`_relay` needs to see the chunk's events."""
    if transport.is_closing() or transport.get_write_buffer_size() or DONE in chunk or FINAL_EVENT.search(chunk):
        return False
    transport.write(chunk)
    return True


def _annotate_events(events: bytes, run: Run[bytes]) -> bytes:
    return b"\n\n".join(
        b"data: " + _annotate(event[6:], run) if event.startswith(b"data: ") and FINAL_EVENT.search(event) else event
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
