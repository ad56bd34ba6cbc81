"""The reference engine's endpoints that the router proxies."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvferry.common.protocol.generation import ORDER_FIELD
from kvferry.errors import InvalidRequestError
from kvferry.router.api.bulk import offload
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.api.request_ids import read_request_id
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, Call
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.request import ReferenceRequest
from kvferry.router.payloads.bodies import read
from kvferry.router.payloads.raw import release


def create(backend: ReferenceBackend) -> list[Endpoint]:
    return [Endpoint(path, partial(_proxy, backend, path)) for path in (*COMPLETION_PATHS, "/tokenize")]


async def _proxy(backend: ReferenceBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    body = await offload(len(raw), read, raw)
    try:
        _prepare_body(body, backend, exchange)
        headers = relay.build_headers(exchange) | {"content-type": "application/json"}
        call = Call(path, headers, body, len(raw), folds=exchange.folds)
        given_id = read_request_id(exchange.headers) or ""
        request = ReferenceRequest(given_id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
        exchange.id = given_id or request.order.id  # The sidecars' logs then have the router's ID, with a suffix.
        await relay.serve(request, exchange)
    finally:
        release(body)


def _prepare_body(body: dict[str, Any], backend: ReferenceBackend, exchange: Exchange) -> None:
    """Resolve the fields that the router must understand. The engine validates all others. Raises InvalidRequestError."""
    body.pop(ORDER_FIELD, None)
    if namespace := exchange.parse_tenant(body.pop("kv_namespace", None), body.get("cache_salt")).namespace:
        body["cache_salt"] = namespace
    name = body.get("model")
    if not (name and isinstance(name, str)):
        raise InvalidRequestError("model: must be the name of a model", hint="See /v1/models.", field="model")
    body["model"] = backend.resolve_model(name)
