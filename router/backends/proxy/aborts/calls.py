"""The parts of an abort call that are the same for both engines: its body, its caller's reach, and its broadcast."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec
from aiohttp import web

from kvferry.common.pacing import gather_paced
from kvferry.errors import InvalidRequestError, NoWorkersError, PeerUnavailableError
from kvferry.router.api.errors import json_response
from kvferry.router.api.exchange import Exchange
from kvferry.router.backends.proxy.aborts.tracker import CALL_SECONDS, MAX_IDS, Order
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.lag import running_timeout

T = TypeVar("T")

_MAX_BODY_BYTES = 2 << 20
_MAX_NAMED = 16


def read_body(raw: bytes, kind: type[T]) -> T:
    """Parse a call. Raises InvalidRequestError."""
    if len(raw) > _MAX_BODY_BYTES:
        raise InvalidRequestError(f"an abort may have {_MAX_BODY_BYTES >> 20} MiB", hint="Divide the IDs among several calls.")
    try:
        return msgspec.json.decode(raw, type=kind)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidRequestError("the abort is not valid", why=str(error)) from None


def build_order(backend: ProxyBackend[Any], exchange: Exchange, ids: tuple[str, ...], *, aborts_all: bool = False) -> Order:
    """Confine an abort to the tenant of its key or of its namespace header, if it has one. Raises InvalidRequestError."""
    if len(ids) > MAX_IDS:
        raise InvalidRequestError(f"an abort may have {MAX_IDS} IDs", hint="Divide them among several calls.")
    name = exchange.parse_tenant(None, None).name
    tenant = name if name or exchange.principal.tenant is not None else None
    return Order(backend.to_fleet_time(exchange.arrived), ids, tenant, aborts_all)


async def refuse_without_engine_key(backend: ProxyBackend[Any], exchange: Exchange) -> bool:
    """Respond with the engines' refusal, and return True, if neither the router nor they accept the caller's key."""
    if exchange.principal.role is not None:
        return False
    status, body = await backend.list_models(exchange.headers)
    if status != 200:
        exchange.respond(json_response(body, status), "refused")
    return status != 200


async def broadcast(backend: ProxyBackend[Any], exchange: Exchange, order: Order, headers: Mapping[str, str], raw: bytes) -> None:
    """Pass a call to all decode instances, carry it out here unless they refuse it, and respond as they do.

    This also reaches the requests of routers that share no state. Raises PeerUnavailableError if a ready instance did not get
    the call.
    """
    body = bytes(raw)
    responses: list[tuple[int, bytes]] = []
    missed: list[str] = []

    async def send(monitor: ProxyMonitor) -> None:
        try:
            async with running_timeout(CALL_SECONDS):
                responses.append(await monitor.client.fetch(exchange.request.path, headers, body))
        except (TimeoutError, PeerUnavailableError):
            record = backend.registry.records.get(monitor.client.name)
            if record and record.is_ready:
                missed.append(monitor.client.name)

    await gather_paced(send, [each for each in backend.monitors.values() if each.instance.role.decodes])
    status, answer = min(responses, default=(0, b""))  # Another model's instances may not have the route.
    if status == 200 or (not responses and exchange.principal.role is not None):
        await backend.aborts.abort(msgspec.structs.replace(order, is_sent=not missed))
    if missed:
        why = f"no response from {', '.join(missed[:_MAX_NAMED])}"
        raise PeerUnavailableError("the abort did not reach every instance", why=why, hint="Repeat the call.")
    if not responses:
        raise NoWorkersError("no decode instance is available", hint="See /ready.")
    response = web.Response(status=status, body=answer or None, content_type="application/json" if answer else None)
    exchange.respond(response, "ok" if status == 200 else "refused")
