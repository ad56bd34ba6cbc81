"""Relays a ``/v1/realtime`` WebSocket session to one decode instance, without interpreting its messages."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

from aiohttp import ClientWebSocketResponse, WSCloseCode, WSMsgType, WSServerHandshakeError, web
from multidict import CIMultiDict

from kvferry.errors import InvalidRequestError, PeerUnavailableError
from kvferry.router.api.errors import plain_error_response
from kvferry.router.api.exchange import Exchange
from kvferry.router.api.headers import filter_headers, is_utf8
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.scheduling.policy import Failures

PATH = "/v1/realtime"

# Each of the two connections negotiates these by itself, and the body of a refusal is the router's.
_OWN_HEADERS = ("content-type", *(f"sec-websocket-{name}" for name in ("accept", "extensions", "key", "version")))

_Socket = web.WebSocketResponse | ClientWebSocketResponse


async def relay(backend: VllmBackend, exchange: Exchange, _: bytes) -> None:
    """Serve a session on an instance of the model in the query string. A failed handshake is retried on another instance."""
    if not web.WebSocketResponse().can_prepare(exchange.request).ok:
        raise InvalidRequestError(f"{PATH} requires a WebSocket connection")
    if exchange.parse_tenant(None, None).name:
        raise InvalidRequestError(f"{PATH} does not support tenants", why="vLLM has no cache_salt for it")
    headers = _filter_handshake(exchange.headers)
    model = backend.resolve_model(exchange.request.query.get("model", ""))
    failures = Failures()
    await backend.refresh_models(model, headers)
    while True:
        flight = await backend.place_session(model, failures, exchange.deadline)
        name = exchange.log_fields["decode"] = flight.pair.decode.name
        started = backend.clock.now()
        try:
            engine, accepted = await backend.monitors[name].client.open_websocket(PATH, headers)
            async with engine:
                client = await exchange.start_websocket(_filter_handshake(accepted))
                await asyncio.gather(_copy(client, engine), _copy(engine, client))
            return
        except WSServerHandshakeError as refusal:
            response = plain_error_response(refusal.status, "vLLM refused the session", "http_error")
            response.headers.update(_filter_handshake(refusal.headers or {}))
            exchange.respond(response, "refused")
            return
        except PeerUnavailableError as error:
            if backend.blame(flight.pair, error, started):
                failures.decodes[name] = error
        finally:
            flight.finish(backend.clock.now())


def _filter_handshake(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """Return the end-to-end headers of a handshake's request or response."""
    kept = filter_headers(headers).items()
    return CIMultiDict((name, value) for name, value in kept if name not in _OWN_HEADERS and is_utf8(value))


async def _copy(source: _Socket, target: _Socket) -> None:
    """Forward messages until ``source`` closes, then close ``target`` with the same code."""
    code: int = WSCloseCode.INTERNAL_ERROR
    with contextlib.suppress(ConnectionError):
        while (message := await source.receive()).type in (WSMsgType.TEXT, WSMsgType.BINARY):
            await (target.send_str(message.data) if message.type is WSMsgType.TEXT else target.send_bytes(message.data))
        if message.type is WSMsgType.CLOSE:
            code = message.data or WSCloseCode.OK
    await target.close(code=code)
