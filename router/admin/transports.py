"""Serves AdminService over gRPC, and as proto3 JSON over HTTP."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any

from aiohttp import web
from google.protobuf import json_format
from google.protobuf.message import Message
from pydantic_core import from_json

from kvferry.common.protocol.http_errors import HTTP
from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError, PermissionDeniedError, UnauthenticatedError
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import rpc
from kvferry.proto.codec.admin import HTTP_PREFIX, METHODS
from kvferry.proto.codec.errors import CODES
from kvferry.router.admin.service import AdminService
from kvferry.router.api.auth import Authenticator, get_principal
from kvferry.router.api.errors import json_response
from kvferry.router.api.keys import AccessError, KeyRole, Principal

# As for gRPC. Only searches are large, and they need the admin role.
_MAX_ADMIN_BYTES = 4 << 20
_MAX_VIEWER_BYTES = 64 << 10
_MAX_MESSAGE_CHARS = 1000
_HEADERS = {"cache-control": "no-store", "x-content-type-options": "nosniff"}


def create_grpc_handlers(service: AdminService, authenticator: Authenticator) -> list[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
    def identify(call: rpc.Call) -> Principal:
        # mTLS admits only certificates that may also control the sidecars directly.
        return Principal(call.caller, KeyRole.ADMIN) if call.caller else authenticator.authenticate_admin_call(call.headers)

    async def serve(method: str, request: Message, call: rpc.Call) -> Message:
        with _convert_access_errors():
            return (await service.call(method, request, identify(call), call.peer)).message

    async def watch(request: pb.WatchEventsRequest, call: rpc.Call) -> AsyncIterator[pb.WatchEventsResponse]:
        with _convert_access_errors():
            identify(call).require(KeyRole.VIEWER)
            async with contextlib.aclosing(service.events.follow(request.after if request.HasField("after") else None)) as events:
                async for event in events:
                    identify(call).require(KeyRole.VIEWER)  # The key may have been revoked.
                    yield pb.WatchEventsResponse(event=event)

    return [(method, watch if method.streams_out else partial(serve, name)) for name, method in METHODS.items()]


def create_http_route(service: AdminService) -> web.RouteDef:
    return web.post(HTTP_PREFIX + "{method}", partial(_serve_http, service))


async def _serve_http(service: AdminService, request: web.Request) -> web.Response:
    name = request.match_info["method"]
    try:
        with _convert_access_errors():
            _refuse_cross_site(request)
            if name not in METHODS or METHODS[name].streams_out:
                raise NotFoundError(f"AdminService has no unary method {name!r}")
            principal = get_principal(request)
            message = await _read_body(request, METHODS[name].request.message(), principal)
            reply = await service.call(name, message, principal, request.remote or "local")
    except KvferryError as error:
        code = CODES[error.reason].name
        text = redact(f"{error.what}: {error.why}"[:_MAX_MESSAGE_CHARS].removesuffix(": "))
        body = {"code": code, "reason": error.reason.value, "message": text, "hint": error.hint}
        return json_response(body, 400 if code == "FAILED_PRECONDITION" else HTTP[error.reason].status, _HEADERS)
    return web.Response(body=reply.json, content_type="application/json", headers=_HEADERS)


def _refuse_cross_site(request: web.Request) -> None:
    """Refuse calls from other sites' pages, even if a proxy adds the key. JSON needs a CORS preflight, which is never granted."""
    if request.headers.get("sec-fetch-site", "same-origin") not in ("same-origin", "none"):
        raise PermissionDeniedError("cross-site requests are not allowed")
    if request.content_type != "application/json":
        raise InvalidRequestError("content-type: must be application/json")


async def _read_body(request: web.Request, message: Message, principal: Principal) -> Message:
    limit = _MAX_ADMIN_BYTES if principal.has_role(KeyRole.ADMIN) else _MAX_VIEWER_BYTES
    try:
        body = from_json(await request.clone(client_max_size=limit).read() or b"{}")
        if not isinstance(body, dict):
            raise TypeError("expected a JSON object")
        return json_format.ParseDict(body, message)
    except web.HTTPRequestEntityTooLarge:
        principal.require(KeyRole.ADMIN)
        raise InvalidRequestError(f"the request body exceeds {limit} bytes") from None
    except (json_format.ParseError, ValueError, TypeError, OverflowError, web.RequestPayloadError) as error:
        raise InvalidRequestError(f"the body is not a valid {message.DESCRIPTOR.name}", why=str(error)) from None


@contextlib.contextmanager
def _convert_access_errors() -> Iterator[None]:
    try:
        yield
    except AccessError as error:
        raise (UnauthenticatedError if error.status == 401 else PermissionDeniedError)(str(error)) from None
