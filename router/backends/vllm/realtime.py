"""Relays a ``/v1/realtime`` WebSocket session to one decode instance, without interpreting its messages."""

from __future__ import annotations

import asyncio
import contextlib

from aiohttp import ClientWebSocketResponse, WSCloseCode, WSMsgType, WSServerHandshakeError, web

from kvferry.errors import InvalidRequestError, PeerUnavailableError
from kvferry.router.api.errors import plain_error_response
from kvferry.router.api.exchange import Exchange
from kvferry.router.backends.proxy.client import filter_headers
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.instances import VLLM
from kvferry.router.scheduling.policy import Demand, Failures

__all__ = ["PATH", "relay"]

PATH = "/v1/realtime"

_Socket = web.WebSocketResponse | ClientWebSocketResponse


async def relay(backend: VllmBackend, exchange: Exchange, _: bytes) -> None:
    """Serve a session on an instance of the model in the query string. A failed handshake is retried on another instance."""
    if not web.WebSocketResponse().can_prepare(exchange.request).ok:
        raise InvalidRequestError(f"{PATH} requires a WebSocket connection")
    if exchange.parse_tenant(None, None).name:
        raise InvalidRequestError(f"{PATH} does not support namespaces", why="vLLM has no cache_salt for it")
    headers = {name: value for name, value in filter_headers(exchange.headers).items() if not name.startswith("sec-websocket-")}
    model, failures = backend.resolve_model(exchange.request.query.get("model", "")), Failures()
    await backend.refresh_models(model, headers)
    while True:
        flight = await backend.cluster.acquire(Demand(model, aggregated=True, engine=VLLM), failures, exchange.deadline)
        name = exchange.log_fields["decode"] = flight.pair.decode.name
        started = backend.cluster.clock.now()
        try:
            async with await backend.monitors[name].client.open_websocket(PATH, headers) as engine:
                client = await exchange.start_websocket()
                await asyncio.gather(_copy(client, engine), _copy(engine, client))
            return
        except WSServerHandshakeError as refusal:
            exchange.respond(plain_error_response(refusal.status, "vLLM refused the session", "http_error"), "refused")
            return
        except PeerUnavailableError as error:
            if not backend.cluster.is_own_fault(error, started):
                backend.cluster.report_failure(flight.pair, error)
                failures.decodes[name] = error
        finally:
            flight.finish(backend.cluster.clock.now())


async def _copy(source: _Socket, target: _Socket) -> None:
    """Forward messages until ``source`` closes, then close ``target`` with the same code."""
    code: int = WSCloseCode.INTERNAL_ERROR
    with contextlib.suppress(ConnectionError):
        while (message := await source.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            await (target.send_str(message.data) if message.type is WSMsgType.TEXT else target.send_bytes(message.data))
        if message.type is WSMsgType.CLOSE:
            code = message.data or WSCloseCode.OK
    await target.close(code=code)
