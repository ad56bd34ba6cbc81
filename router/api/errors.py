"""Maps kvferry errors to HTTP responses and stream events, in the format of the API that the client called."""

from __future__ import annotations

import logging
import re
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic_core import to_json

from kvferry.common.protocol.http_errors import HTTP, build_body, error_body, error_headers
from kvferry.errors import InternalError, KvferryError
from kvferry.router.api.keys import AccessError

log = logging.getLogger(__name__)


_USER = "invalid_request_error"
_ANTHROPIC_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
_SEQUENCE_NUMBER = re.compile(rb'"sequence_number": ?(\d{1,9})')
_ERROR_BODY = web.ResponseKey[dict[str, Any]]("error_body")


def error_event(error: KvferryError) -> dict[str, Any]:
    """Return the final event of a failed stream. The headers are already sent, so retry advice goes into the message."""
    if HTTP[error.reason].again and not error.hint:
        error = type(error)(error.what, where=error.where, why=error.why, hint="Retry the request.", field=error.field)
    return error_body(error)


def frame_stream_error(path: str, error: KvferryError, last_events: bytes) -> bytes:
    """Return the events that end a failed stream at ``path``, after ``last_events``. An SDK skips events of another API."""
    body = _adapt(path, HTTP[error.reason].status, error_event(error))
    if path.startswith("/v1/responses"):
        # The API defines the flat fields, but OpenAI's SDK raises an exception only for the nested object.
        number = max(map(int, _SEQUENCE_NUMBER.findall(last_events)), default=-1) + 1
        body = {**body["error"], "type": "error", "sequence_number": number, **body}
    elif path.startswith("/cohere/"):
        body |= {"type": "message-end", "delta": {"error": body["message"], "finish_reason": "ERROR"}}
    if path.startswith(("/v1/messages", "/v1/responses")):
        return b"event: error\ndata: %b\n\n" % to_json(body)
    return b"data: %b\n\ndata: [DONE]\n\n" % to_json(body)


def json_response(body: object, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=to_json(body), status=status, headers=headers, content_type="application/json")


def error_response(error: KvferryError, retry_after: int | None = None) -> web.Response:
    return _build_response(error_body(error), HTTP[error.reason].status, error_headers(error, retry_after))


def plain_error_response(status: int, message: str, code: str, headers: dict[str, str] | None = None) -> web.Response:
    """Build the response for an HTTP-level error, such as an unknown route or an oversized body."""
    return _build_response(build_body(message, _USER, None, code), status, headers)


def access_error_response(error: AccessError) -> web.Response:
    if error.status == 401:
        return plain_error_response(401, str(error), "invalid_api_key", {"www-authenticate": "Bearer"})
    return plain_error_response(error.status, str(error), "permission_denied")


def _build_response(body: dict[str, Any], status: int, headers: dict[str, str] | None) -> web.Response:
    response = json_response(body, status, headers)
    response[_ERROR_BODY] = body
    return response


def _adapt(path: str, status: int, body: dict[str, Any]) -> dict[str, Any]:
    """Add to an OpenAI error what the clients of the API at ``path`` read."""
    if path.startswith("/v1/messages"):
        kind = _ANTHROPIC_TYPES.get(status, _USER if status < 500 else "api_error")
        return {"type": "error", "error": body["error"] | {"type": kind}}
    return {"message": body["error"]["message"], **body} if path.startswith("/cohere/") else body


@web.middleware
async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert exceptions from routing and from handlers into JSON error responses, in the format of the route's API."""
    try:
        response = await handler(request)
    except web.HTTPException as error:
        code = {404: "not_found", 405: "method_not_allowed"}.get(error.status, "http_error")
        allowed = {"allow": error.headers["allow"]} if "allow" in error.headers else None
        path = request.path.encode(errors="replace").decode()
        response = plain_error_response(error.status, f"{request.method} {path}: {error.reason}", code, allowed)
    except KvferryError as error:
        response = error_response(error)
    except Exception as error:
        log.exception("internal error in an HTTP handler")
        response = error_response(InternalError("the request failed", why=type(error).__name__, hint="Please report this."))
    if response.status >= 400 and isinstance(response, web.Response) and (body := response.get(_ERROR_BODY)):
        response.body = to_json(_adapt(request.path, response.status, body))
    return response
