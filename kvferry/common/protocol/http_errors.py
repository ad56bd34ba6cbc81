"""The HTTP status, headers and OpenAI-style body of each kvferry error. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvferry.errors import KvferryError, Reason


@dataclass(frozen=True, slots=True)
class HttpShape:
    """The HTTP representation of an error reason.

    Attributes:
        code: The error's ``code`` field, if it differs from the reason.
        retry_after: Seconds for the Retry-After header.
        again: Value of ``x-should-retry``. Without that header, OpenAI clients retry every 5xx.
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
    Reason.NOT_FOUND: HttpShape(404, _USER),
    Reason.UNAUTHENTICATED: HttpShape(401, _USER),
    Reason.CONFIG: HttpShape(500, _SERVER),
    Reason.MODEL_FILES: HttpShape(500, _SERVER),
    Reason.PEER_UNAVAILABLE: HttpShape(502, _SERVER, again=True),
    Reason.PERMISSION_DENIED: HttpShape(403, "permission_error"),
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
    """Return the ``{"error": {...}}`` object for an error."""
    shape = HTTP[error.reason]
    return build_body(str(error), shape.type, error.field, shape.code or error.reason.value)


def error_headers(error: KvferryError, retry_after: int | None = None) -> dict[str, str]:
    """Return the headers that tell a client whether and when to retry."""
    shape = HTTP[error.reason]
    headers = {"x-should-retry": str(shape.again).lower()}
    if shape.retry_after is not None:
        headers["Retry-After"] = str(retry_after or shape.retry_after)
    return headers


def build_body(message: str, kind: str, param: str | None, code: str) -> dict[str, Any]:
    return {"error": {"message": message, "type": kind, "param": param, "code": code}}
