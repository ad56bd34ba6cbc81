"""The SGLang endpoints that the router proxies. :mod:`refused_routes` has the others."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.api.bulk import offload
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.aborts.names import Names
from kvferry.router.backends.proxy.ranks import RANK_HEADER
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.sglang import abort_route, bodies, health, samples
from kvferry.router.backends.sglang.backend import ABORT_PATH, SglangBackend
from kvferry.router.backends.sglang.fanout import Fanout
from kvferry.router.backends.sglang.named_ranks import RANK
from kvferry.router.backends.sglang.request import SCORING_PATHS, SPLIT_PATHS, SglangRequest
from kvferry.router.payloads.bodies import parse, read, write
from kvferry.router.payloads.raw import release

_TEXT_PATHS = (
    *("/tokenize", "/detokenize", "/v1/tokenize", "/v1/detokenize", "/v1/messages/count_tokens"),
    *("/parse_function_call", "/separate_reasoning"),
)
_SERVER_INFO_PATHS = ("/server_info", "/get_server_info")
_INFO_PATHS = (*_SERVER_INFO_PATHS, "/model_info", "/get_model_info", "/v1/loads", "/openapi.json")
_OVERRIDE_PREFIX = "x-override-"  # SGLang can take the bootstrap fields from such headers.
_ALLOWED_OVERRIDES = ("x-override-priority", "x-override-conversation-id")


def create(backend: SglangBackend) -> list[Endpoint]:
    return [
        *(Endpoint(path, partial(_proxy, backend, path)) for path in (*SPLIT_PATHS, *SCORING_PATHS, *_TEXT_PATHS)),
        *(Endpoint(path, partial(_get_info, backend, path), "GET") for path in _INFO_PATHS),
        *(Endpoint(path, partial(_proxy, backend, path), "PUT") for path in ("/generate", "/v1/rerank")),
        Endpoint("/invocations", partial(_invoke, backend)),
        Endpoint(ABORT_PATH, partial(abort_route.abort, backend)),
        Endpoint("/health_generate", partial(health.serve_health_generate, backend), "GET"),
        Endpoint("/ping", partial(health.serve_ping, backend), "GET"),
    ]


async def _invoke(backend: SglangBackend, exchange: Exchange, raw: bytes) -> None:
    """Serve SageMaker's route as the one that SGLang would pass the request to."""
    fields = set(await offload(len(raw), read, raw))
    if fields.isdisjoint(("messages", "prompt")):
        why = "a disaggregated SGLang serves only chats and completions there"
        raise InvalidRequestError("/invocations needs messages or a prompt", why=why, hint="Set one of the two fields.")
    await _proxy(backend, "/v1/chat/completions" if "messages" in fields else "/v1/completions", exchange, raw)


async def _proxy(backend: SglangBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    body, divided, names = await offload(len(raw), _parse, path, exchange, raw)
    call = Call(path, _build_headers(exchange) | {"content-type": "application/json"}, divided[0], len(raw), folds=exchange.folds)
    call.names = names
    call.undivided = body if len(divided) > 1 else None

    def create_request(index: int) -> SglangRequest:
        # A sample that had to wait for others gets the whole idle timeout.
        id_, arrived = (f"{exchange.id}.{index}", backend.clock.now()) if index else (exchange.id, exchange.arrived)
        own_call = replace(call, body=divided[index])
        request = SglangRequest(id_, own_call, backend, arrived, exchange.deadline, exchange.idle_seconds)
        request.is_sample = len(divided) > 1
        return request

    try:
        if len(divided) > 1:
            fanout = Fanout(create_request, len(divided))
            await relay.serve(fanout.first, exchange, fanout.pieces())
        else:
            request = create_request(0)
            await relay.serve(request, exchange, request.pieces() if request.needs_prefill_output else None)
    finally:
        release(call.body)


def _parse(path: str, exchange: Exchange, raw: bytes) -> tuple[Mapping[str, Any], list[Mapping[str, Any]], Names]:
    """Return the whole body, that of each sample, and the request's IDs. This may run in a thread."""
    body = read(raw)
    names = abort_route.name_request(path, body)
    is_confined = exchange.principal.tenant is not None
    bodies.sanitize(body, is_confined=is_confined)
    if RANK_HEADER in exchange.headers and path in SPLIT_PATHS:  # As a header, it would override the field on both instances.
        body[RANK] = exchange.headers[RANK_HEADER]
    salt = _derive_salt(exchange, body.pop("kv_namespace", None), body.get("cache_salt"))
    if salt and path in SCORING_PATHS:
        why = "SGLang has no cache_salt for it"
        hint = "Use /generate with token_ids_logprob."
        raise InvalidRequestError(f"{path} does not support tenants", why=why, hint=hint, field="cache_salt")
    if salt and path in SPLIT_PATHS:
        body["cache_salt"] = salt
    divided = samples.split(path, body)
    return body, divided, names._replace(are_passed_on=not is_confined and len(divided) == 1)


async def _get_info(backend: SglangBackend, path: str, exchange: Exchange, _: bytes) -> None:
    """Answer a read-only route from one decode instance."""
    call = Call(f"{path}?{exchange.request.rel_url.raw_query_string}", _build_headers(exchange), {}, 0, method="GET")
    request = SglangRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
    await relay.serve(request, exchange, _hide_command(request) if path in _SERVER_INFO_PATHS else None)


async def _hide_command(request: SglangRequest) -> AsyncGenerator[bytes, None]:
    """Yield the server's information without its command line. SGLang masks its API keys everywhere but there."""
    body = b"".join([output async for output in request.pieces()])
    yield write({name: value for name, value in parse(body).items() if name != "launch_command"})


def _derive_salt(exchange: Exchange, kv_namespace: object, given: Any) -> str | tuple[str, ...]:
    """Return the tenant's salt, or one for each prompt if the client gave a list. To SGLang, an empty salt is none."""

    def derive(salt: object) -> str:
        return exchange.parse_tenant(kv_namespace, None if salt == "" else salt).vllm_salt

    return tuple(map(derive, given)) if given and isinstance(given, list) else derive(given)


def _build_headers(exchange: Exchange) -> dict[str, str]:
    headers = relay.build_headers(exchange).items()
    return {name: value for name, value in headers if not _is_reserved(name)}


def _is_reserved(header: str) -> bool:
    return header == RANK_HEADER or (header.startswith(_OVERRIDE_PREFIX) and header not in _ALLOWED_OVERRIDES)
