"""The SGLang endpoints that the router proxies. SGLang's administrative routes are deliberately absent."""

from __future__ import annotations

from functools import partial

from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.bodies import read
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.sglang import bodies
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.request import SPLIT_PATHS, SglangRequest

__all__ = ["create"]

_TOKENIZER_PATHS = ("/tokenize", "/detokenize", "/v1/tokenize", "/v1/detokenize", "/v1/messages/count_tokens")
_OVERRIDE_PREFIX = "x-override-"  # SGLang can take the bootstrap fields from such headers.


def create(backend: SglangBackend) -> list[Endpoint]:
    return [Endpoint(path, partial(_proxy, backend, path), "POST") for path in (*SPLIT_PATHS, *_TOKENIZER_PATHS)]


async def _proxy(backend: SglangBackend, path: str, exchange: Exchange, raw: bytes) -> None:
    relay.adopt_request_id(exchange)
    body = read(raw)
    bodies.sanitize(body, is_confined=exchange.principal.tenant is not None)
    salt = exchange.parse_tenant(body.pop("kv_namespace", None), body.get("cache_salt")).vllm_salt
    if salt and path in SPLIT_PATHS:
        body["cache_salt"] = salt
    headers = {name: value for name, value in relay.build_headers(exchange).items() if not name.startswith(_OVERRIDE_PREFIX)}
    call = Call(path, headers | {"content-type": "application/json"}, body, len(raw))
    await relay.serve(
        SglangRequest(exchange.id, call, backend, exchange.arrived, exchange.deadline, exchange.idle_seconds), exchange
    )
