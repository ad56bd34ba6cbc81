"""The vLLM endpoints that the router proxies. ``refused_routes`` has vLLM's other routes."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
from functools import partial

from kvferry.errors import InvalidRequestError, NotFoundError
from kvferry.router.api.bulk import MAX_INLINE_BYTES, offload
from kvferry.router.api.errors import json_response
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm import (
    abort_route,
    bodies,
    forms,
    invocations,
    media_ids,
    realtime,
    reserved_fields,
    response_ids,
    stored_responses,
)
from kvferry.router.backends.vllm.backend import ABORT_PATH, VllmBackend
from kvferry.router.backends.vllm.request import SPLIT_PATHS, VllmRequest
from kvferry.router.backends.vllm.retention import read_retention
from kvferry.router.payloads.bodies import MAX_PARSED_BYTES, read
from kvferry.router.payloads.raw import outline, release

_SALTED_PATHS = (
    *SPLIT_PATHS,
    *("/v1/chat/completions/batch", "/generative_scoring", "/v1/systemone", "/v1/decisions", "/v1/embeddings"),
    *("/pooling", "/classify", "/score", "/v1/score", "/rerank", "/v1/rerank", "/v2/rerank"),
)
_TOKENIZER_PATHS = (
    *("/tokenize", "/detokenize", "/v1/messages/count_tokens", "/v1/completions/derender", "/v1/chat/completions/derender"),
    *(
        f"{path}/render"
        for path in ("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses", "/cohere/v2/chat")
    ),
)
_INFO_PATHS = ("/version", "/tokenizer_info", "/health_generate", "/inference/v1/render_fingerprint", "/openapi.json", "/ping")
_FORM_PATHS = ("/v1/audio/transcriptions", "/v1/audio/translations")
# These use the prefix cache but have no cache_salt field, so they cannot isolate tenants.
_UNSALTED_PATHS = (*_FORM_PATHS, "/v2/embed", "/cohere/v2/chat")
# These pass kv_transfer_params on to the connector.
_RETAINING_PATHS = (*SPLIT_PATHS, "/v1/chat/completions/batch", "/cohere/v2/chat")
_STORED_RESPONSE_METHODS = {"/v1/responses/{id}": "GET", "/v1/responses/{id}/cancel": "POST"}


def create(backend: VllmBackend) -> list[Endpoint]:
    methods = dict.fromkeys((*_SALTED_PATHS, *_TOKENIZER_PATHS, *_UNSALTED_PATHS, invocations.PATH), "POST")
    methods |= dict.fromkeys(_INFO_PATHS, "GET") | _STORED_RESPONSE_METHODS
    proxied = [Endpoint(path, partial(_proxy, backend, path), method) for path, method in methods.items()]
    return [
        *proxied,
        Endpoint("/ping", partial(_proxy, backend, "/ping")),
        Endpoint(ABORT_PATH, partial(abort_route.abort, backend)),
        Endpoint("/load", partial(_get_load, backend), "GET"),
        Endpoint(realtime.PATH, partial(realtime.relay, backend), "GET"),
    ]


async def _get_load(backend: VllmBackend, exchange: Exchange, _: bytes) -> None:
    """Report the open requests of all routers, except this one."""
    exchange.respond(json_response({"server_load": backend.peers.count_requests() - 1}))


async def _proxy(backend: VllmBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    if path in _STORED_RESPONSE_METHODS:
        call = _parse_stored(path, exchange)
    elif path in _INFO_PATHS:
        query = exchange.request.rel_url.raw_query_string
        call = Call(f"{path}?{query}" if query else path, relay.build_headers(exchange), {}, 0, method="GET")
    elif path in _FORM_PATHS:
        call = await offload(len(raw), _parse_form, path, exchange, raw)
    else:
        call = await offload(len(raw), _parse, backend, path, exchange, raw)
    if path in _STORED_RESPONSE_METHODS:
        call.owner = await stored_responses.find_owner(backend, exchange.request.match_info["id"], call.headers)
    elif path == "/v1/responses":
        call.owner = await stored_responses.find_owner(backend, call.body.get("previous_response_id"), call.headers)
    call.folds = exchange.folds
    call.names = abort_route.name_request(call.path, call.headers, call.body)
    request = VllmRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
    try:
        await relay.serve(request, exchange)
    finally:
        if call.size > MAX_PARSED_BYTES:
            release(call.body)
        if request.aggregation_reason and request.refusal is None and call.path in (*_SALTED_PATHS, *_UNSALTED_PATHS):
            exchange.log_fields["undivided"] = request.aggregation_reason
            backend.metrics.counter("undivided_requests").labels(request.aggregation_reason).inc()


def _parse_stored(path: str, exchange: Exchange) -> Call:
    request = exchange.request
    if not stored_responses.RESPONSE_ID.fullmatch(response_id := request.match_info["id"]):
        raise InvalidRequestError("response_id: is not a valid response ID", field="response_id")
    _check_owner(exchange.parse_tenant(None, None).name, response_id, "response_id")
    target = f"{path.format(id=response_id)}?{request.rel_url.raw_query_string}"
    return Call(target, relay.build_headers(exchange), {}, 0, method=request.method)


def _parse(backend: VllmBackend, path: str, exchange: Exchange, raw: bytes) -> Call:
    """Check and edit a JSON body. Like :func:`_parse_form`, this may run in a thread."""
    body = read(raw)
    if path == invocations.PATH:
        path = invocations.choose_path(body, exchange.headers)
        if adapter := exchange.headers.get(invocations.ADAPTER_HEADER):
            body["model"] = adapter
    retention = read_retention(outline(body)) if path in _RETAINING_PATHS else None
    if not backend.ignores_reserved_fields:
        reserved_fields.check_transfer_params(body)
    client_params = reserved_fields.read_client_params(body)
    bodies.drop_transfer_params(body)
    tenant = exchange.parse_tenant(body.pop("kv_namespace", None), body.get("cache_salt"))
    _check_salt(path, tenant.vllm_salt)
    if tenant.vllm_salt and path in _SALTED_PATHS:
        body["cache_salt"] = tenant.vllm_salt
    is_confined = exchange.principal.tenant is not None
    if is_confined:
        media_ids.refuse_features(body)
    if is_confined or tenant.name:
        media_ids.scope_media_ids(body, tenant.name)
    if path == "/v1/responses":
        if isinstance(previous := body.get("previous_response_id"), str):
            _check_owner(tenant.name, previous, "previous_response_id")
        # vLLM stores the response under this ID, replacing any other.
        if is_confined or not response_ids.is_owner(tenant.name, str(body.get("request_id"))):
            chosen_id = body.pop("request_id", None)
            if chosen_id is not None and not backend.ignores_reserved_fields:
                why = "vLLM stores the response under it, which could replace another tenant's"
                hint = "Remove it. To trace the request, send the header x-request-id."
                raise InvalidRequestError("request_id: cannot be chosen by a tenant", why=why, hint=hint, field="request_id")
    if client_params:
        body["kv_transfer_params"] = client_params
    headers = relay.build_headers(exchange, body.get("request_id"))
    return Call(path, headers, body, len(raw), tenant=tenant.name, retention_seconds=retention)


def _parse_form(path: str, exchange: Exchange, raw: bytes) -> Call:
    _check_salt(path, exchange.parse_tenant(None, None).vllm_salt)
    fields = forms.read(exchange.headers.get("content-type", ""), raw)
    boundary = secrets.token_hex(16)
    for field in fields:
        if field.name.endswith("args") and len(field.value) > MAX_INLINE_BYTES:
            raise InvalidRequestError(f"{field.name[:200]}: exceeds {MAX_INLINE_BYTES >> 10} KiB", field=field.name)
        names = re.split(r"[.\[\]]", field.name)
        with contextlib.suppress(ValueError, TypeError, RecursionError):  # vLLM parses the same text, and refuses the same.
            names += [*map(str, json.loads(str(field.value, "utf-8")))] if field.name.endswith("args") else ()
        if any(map(bodies.is_transfer_field, names)):
            raise reserved_fields.explain_reserved(field.name)
    body = {field.name: str(field.value[:512], errors="replace") for field in fields if field.name == "model"}
    headers = relay.build_headers(exchange) | {"content-type": f"multipart/form-data; boundary={boundary}"}
    return Call(path, headers, body, len(raw), forms.write(fields, boundary))


def _check_salt(path: str, salt: str) -> None:
    if salt and path in _UNSALTED_PATHS:
        why = "vLLM has no cache_salt for it"
        hint = "Send it without a tenant or salt, and with an API key that is not confined to a tenant."
        raise InvalidRequestError(f"{path} does not support tenants", why=why, hint=hint, field="cache_salt")


def _check_owner(tenant: str, response_id: str, field: str) -> None:
    if not response_ids.is_owner(tenant, response_id):
        hint = "A response is visible only to the tenant that created it."
        raise NotFoundError(f"{field}: the response {response_id[:200]!r} does not exist", hint=hint, field=field)
