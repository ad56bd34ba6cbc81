"""The vLLM endpoints that the router proxies. vLLM's administrative and development routes are deliberately absent."""

from __future__ import annotations

import re
from functools import partial

from kvferry.errors import InvalidRequestError
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.vllm import bodies, realtime
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import SPLIT_PATHS, Call, VllmRequest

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
_FORM_MODEL = re.compile(rb'; name="?model"?\r\n(?:[^\r]{1,256}\r\n){0,4}\r\n([^\r]{1,512})')


def create(backend: VllmBackend) -> list[Endpoint]:
    methods = dict.fromkeys((*_SALTED_PATHS, *_TOKENIZER_PATHS, *_UNSALTED_PATHS), "POST") | _STORED_RESPONSE_METHODS
    proxied = [Endpoint(path, partial(_proxy, backend, path), method) for path, method in methods.items()]
    return [*proxied, Endpoint(realtime.PATH, partial(realtime.relay, backend), "GET")]


async def _proxy(backend: VllmBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    relay.adopt_request_id(exchange)
    call = _parse_stored(backend, path, exchange) if path in _STORED_RESPONSE_METHODS else _parse(backend, path, exchange, raw)
    request = VllmRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
    try:
        await relay.serve(request, exchange)
    finally:
        if request.aggregation_reason and request.refusal is None and path not in (*_TOKENIZER_PATHS, *_STORED_RESPONSE_METHODS):
            exchange.log_fields["undivided"] = request.aggregation_reason
            backend.cluster.metrics.counter("undivided_requests").labels(request.aggregation_reason).inc()


def _parse_stored(backend: VllmBackend, path: str, exchange: Exchange) -> Call:
    request = exchange.request
    if not _RESPONSE_ID.fullmatch(response_id := request.match_info["id"]):
        raise InvalidRequestError("response_id: is not a valid response ID", field="response_id")
    target = f"{path.format(id=response_id)}?{request.rel_url.raw_query_string}"
    return Call(
        target, relay.build_headers(exchange), {}, 0, owner=backend.find_response_owner(response_id), method=request.method
    )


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
    owner = backend.find_response_owner(body.get("previous_response_id"))
    return Call(path, relay.build_headers(exchange), body, len(raw), raw if path in _FORM_PATHS else None, owner)
