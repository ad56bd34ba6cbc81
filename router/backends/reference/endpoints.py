"""The reference engine's endpoints that the router proxies."""

from __future__ import annotations

from functools import partial

from kvferry.common.protocol.generation import ORDER_FIELD
from kvferry.router.api.bulk import offload
from kvferry.router.api.exchange import Endpoint, Exchange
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
    body.pop(ORDER_FIELD, None)
    if namespace := exchange.parse_tenant(body.pop("kv_namespace", None), body.get("cache_salt")).namespace:
        body["cache_salt"] = namespace
    if isinstance(name := body.get("model"), str):
        body["model"] = backend.resolve_model(name)
    call = Call(path, relay.build_headers(exchange) | {"content-type": "application/json"}, body, len(raw), folds=exchange.folds)
    try:
        request = ReferenceRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds)
        await relay.serve(request, exchange)
    finally:
        release(body)
