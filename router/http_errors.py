"""Errors as OpenAI's API shows them: the one table from :class:`Reason` to HTTP."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from kvferry.errors import InternalError, KvferryError, Reason

__all__ = ["EXCEPTION_HANDLERS", "HTTP", "HttpShape", "error_body", "error_event", "error_response", "plain_error_response"]


@dataclass(frozen=True, slots=True)
class HttpShape:
    """How one reason looks: status, ``type``, ``code`` (None: the reason itself), seconds for Retry-After.

    ``again``: whether OpenAI's clients are to send it again by themselves, which they otherwise do after every status from 500.
    """

    status: int
    type: str
    code: str | None = None
    retry_after: int | None = None
    again: bool = False


_USER = "invalid_request_error"
_LIMIT = "rate_limit_error"
_SERVER = "server_error"

HTTP: dict[Reason, HttpShape] = {
    Reason.INVALID_REQUEST: HttpShape(400, _USER),
    Reason.CONTEXT_LENGTH: HttpShape(400, _USER),
    Reason.UNKNOWN_MODEL: HttpShape(404, _USER, code="model_not_found"),
    Reason.CONFIG: HttpShape(500, _SERVER),
    Reason.MODEL_FILES: HttpShape(500, _SERVER),
    Reason.PEER_UNAVAILABLE: HttpShape(502, _SERVER, again=True),
    Reason.WRONG_ROLE: HttpShape(502, _SERVER),
    Reason.VERSION_MISMATCH: HttpShape(502, _SERVER),
    Reason.LAYOUT_MISMATCH: HttpShape(502, _SERVER),
    Reason.FINGERPRINT_MISMATCH: HttpShape(502, _SERVER),
    Reason.CHECKSUM_MISMATCH: HttpShape(502, _SERVER, again=True),
    Reason.PROTOCOL: HttpShape(502, _SERVER),
    Reason.OUT_OF_BLOCKS: HttpShape(429, _LIMIT, retry_after=2, again=True),
    Reason.OVERLOADED: HttpShape(429, _LIMIT, retry_after=1, again=True),
    Reason.NO_WORKERS: HttpShape(503, _SERVER, retry_after=5, again=True),
    Reason.MEMORY_UNAVAILABLE: HttpShape(503, _SERVER),
    Reason.STALE_GRANT: HttpShape(502, _SERVER, again=True),
    Reason.DEADLINE_EXCEEDED: HttpShape(504, _SERVER),
    Reason.CANCELLED: HttpShape(499, _SERVER, again=True),
    Reason.INTERNAL: HttpShape(500, _SERVER),
}


def error_body(error: KvferryError) -> dict[str, Any]:
    """``{"error": {...}}``"""
    shape = HTTP[error.reason]
    return _body(str(error), shape.type, error.field, shape.code or error.reason.value)


def error_event(error: KvferryError) -> dict[str, Any]:
    """The same for a stream that has begun, whose headers no longer can say that it is worth asking again."""
    if HTTP[error.reason].again and not error.hint:
        error = type(error)(error.what, where=error.where, why=error.why, hint="Retry the request.", field=error.field)
    return error_body(error)


def error_response(error: KvferryError) -> JSONResponse:
    shape = HTTP[error.reason]
    headers = {"x-should-retry": str(shape.again).lower()}
    if shape.retry_after is not None:
        headers["Retry-After"] = str(shape.retry_after)
    return JSONResponse(error_body(error), shape.status, headers)


def plain_error_response(status: int, message: str, code: str, headers: dict[str, str] | None = None) -> JSONResponse:
    """What HTTP itself refuses (route, method, size), in the same shape."""
    return JSONResponse(_body(message, _USER, None, code), status, headers)


def _body(message: str, kind: str, param: str | None, code: str) -> dict[str, Any]:
    return {"error": {"message": message, "type": kind, "param": param, "code": code}}


async def _refused(request: Request, error: Exception) -> Response:
    """Unknown routes and methods."""
    status = error.status_code if isinstance(error, HTTPException) else 500
    code = {404: "not_found", 405: "method_not_allowed"}.get(status, "http_error")
    message = f"{request.method} {request.url.path}: {getattr(error, 'detail', '')}"
    return plain_error_response(status, message, code, dict(getattr(error, "headers", None) or {}))


async def _defect(_: Request, error: Exception) -> Response:
    return error_response(InternalError("the request failed", why=type(error).__name__, hint="Please report this."))


EXCEPTION_HANDLERS: Mapping[Any, Callable[[Request, Exception], Awaitable[Response]]] = {
    HTTPException: _refused,
    Exception: _defect,
}
"""What an application answers where no route does."""
