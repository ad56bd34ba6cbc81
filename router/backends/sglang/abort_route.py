"""Serves SGLang's abort by request ID, and derives the IDs that SGLang gives a request's prompts.

An instance remembers an ID that it does not know, and aborts the next request that uses it. So the call goes only to the
request's own instance, unless no router can know that.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import Any

from aiohttp import web
from msgspec import Struct

from kvferry.router.api.exchange import Exchange
from kvferry.router.api.keys import AccessError, KeyRole
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.aborts import calls
from kvferry.router.backends.proxy.aborts.names import Names, count_prompts
from kvferry.router.backends.proxy.adapters.calls import get_sglang_admin_headers
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.payloads.bodies import is_batch, write


class _Call(Struct):
    rid: str | None = None
    abort_all: bool = False


def name_request(path: str, body: Mapping[str, Any]) -> Names:
    """Return the IDs that the client has chosen in ``body``."""
    given = body.get("request_id" if path == "/v1/responses" else "rid")
    if isinstance(given, list):
        return Names(tuple(each for each in given if isinstance(each, str)))
    if not isinstance(given, str):
        return Names()
    if is_batch(body):
        return Names(stem=f"{given}_", num_prompts=count_prompts(body, "prompt", "text", "input_ids"))
    return Names((given,))


async def abort(backend: SglangBackend, exchange: Exchange, raw: bytes) -> None:
    call = calls.read_body(raw, _Call)
    order = calls.build_order(backend, exchange, (call.rid,) if call.rid else (), aborts_all=call.abort_all)
    admin_headers = get_sglang_admin_headers()
    if exchange.principal.role is not None:
        if call.abort_all and order.tenant is None:
            exchange.principal.require(KeyRole.ADMIN)
    elif admin_headers:
        _require_key(exchange.headers.get("authorization", ""), admin_headers["authorization"])
    elif await calls.refuse_without_engine_key(backend, exchange):
        return
    is_lost = call.rid and not (backend.aborts.has_request(call.rid) or backend.peers.has_any())
    if order.tenant is None and (call.abort_all or is_lost):
        headers = relay.build_headers(exchange) | {"content-type": "application/json"} | admin_headers
        await calls.broadcast(backend, exchange, order, headers, write({"rid": call.rid or "", "abort_all": call.abort_all}))
    else:
        await backend.aborts.abort(order)
        exchange.respond(web.Response())


def _require_key(given: str, expected: str) -> None:
    """Apply SGLang's own rule to a caller without a router's key, for whom the router would use the admin key."""
    if not hmac.compare_digest(given.encode(errors="replace"), expected.encode(errors="replace")):
        raise AccessError(401, "this request needs SGLang's admin key, or one of the router's API keys")
