"""Describes a failed request for operators: what its client was told, the limit that it met, and the model that it named."""

from __future__ import annotations

import asyncio
import contextlib
import re
from functools import lru_cache
from typing import NamedTuple

from aiohttp import StreamReader, web
from pydantic_core import from_json

from kvferry.common.protocol.http_errors import HTTP
from kvferry.common.redact import redact, redact_headers
from kvferry.errors import KvferryError

_MAX_MESSAGE_CHARS = 500
_MAX_ERROR_BYTES = 4096
_MAX_CACHED_MESSAGES = 16
_MAX_SKIMMED_BYTES = 1 << 20
_SKIM_SECONDS = 0.05
_MAX_FIELD_BYTES = 160
# Inside a JSON string the quotes would be escaped, so a prompt cannot match.
_MODEL_FIELD = re.compile(rb'"model"\s{0,8}:\s{0,8}"([!#-\[\]-~]{1,128})"')
_MESSAGE_FIELD = re.compile(rb'"(?:message|detail|error)": ?("(?:[^"\\]|\\.)*"?)')
# Pydantic's validation errors go on to quote the request, with its prompt and its salt.
_QUOTED_INPUT = re.compile(r"""(['"]input['"]:|input_value=).*""", re.DOTALL)
# Only the start of an event counts, because a response may repeat a tool's schema with a property of that name.
_ERROR_OBJECT = re.compile(rb'^data: ?\{(?:"type": ?"error", ?)?"error": ?\{|^event: (?:error|response\.failed)$', re.MULTILINE)
_ERROR_STATUS = re.compile(rb'"(?:code|status_code)": ?([45]\d\d)\b')


class Failure(NamedTuple):
    """What a client got in place of its response.

    Attributes:
        status: The HTTP status. For a stream that had started, it is the status that the error would have had.
        limit: The setting that refused or ended the request, such as ``--max-requests 8``, or an empty string.
    """

    status: int
    message: str
    limit: str = ""


def describe_failure(response: web.StreamResponse, error: KvferryError | None) -> Failure:
    """Describe the router's ``error``, or else the error in ``response``, which may be an engine's."""
    status = HTTP[error.reason].status if error and response.status < 400 else response.status
    if error:
        return Failure(status, _sanitize(str(error)[:_MAX_MESSAGE_CHARS]), getattr(error, "limit", ""))
    body = response.body if isinstance(response, web.Response) else None
    message = _read_message(body) if isinstance(body, bytes) else ""
    return Failure(status, message or response.reason)


def find_error_event(events: bytes) -> Failure | None:
    """Describe the error with which an engine ends its stream, if these events have one."""
    if b"error" not in events or (found := _ERROR_OBJECT.search(events)) is None:
        return None
    error = events[found.start() : found.start() + _MAX_ERROR_BYTES]
    message = _read_message(error)
    status = _ERROR_STATUS.search(error)
    default_status = 400 if b'"invalid_request_error"' in error else 500
    return Failure(int(status[1]) if status else default_status, message or "the engine ended the stream with an error")


def find_model(body: bytes) -> str:
    """Return the model in a whole JSON body without parsing it, or an empty string."""
    found = _MODEL_FIELD.search(body)
    return found[1].decode() if found else ""


async def skim_model(received: bytes | bytearray, rest: StreamReader) -> str:
    """Return the model in a JSON body that was refused before it was parsed, or an empty string.

    Some SDKs send the model after the prompt, so this briefly reads the ``rest`` of the body, without keeping it.
    """
    found = _MODEL_FIELD.search(received, 0, _MAX_SKIMMED_BYTES)
    window = bytes(received[-_MAX_FIELD_BYTES:])
    num_skimmed = len(received)
    with contextlib.suppress(TimeoutError, ConnectionError, web.RequestPayloadError):
        async with asyncio.timeout(_SKIM_SECONDS):
            while not found and num_skimmed < _MAX_SKIMMED_BYTES and not rest.at_eof() and not rest.exception():
                window += await rest.readany()
                num_skimmed += len(window)
                found = _MODEL_FIELD.search(window)
                window = window[-_MAX_FIELD_BYTES:]
    return found[1].decode() if found else ""


def _read_message(body: bytes) -> str:
    if found := _MESSAGE_FIELD.search(body, 0, _MAX_ERROR_BYTES):
        with contextlib.suppress(ValueError):
            return _sanitize(from_json(found[1], allow_partial="trailing-strings"))
    return ""


@lru_cache(_MAX_CACHED_MESSAGES)  # All requests of a flood fail with the same message.
def _sanitize(message: str) -> str:
    message = _QUOTED_INPUT.sub("…", message[:_MAX_MESSAGE_CHARS])
    return redact_headers(redact(message)).encode(errors="replace").decode()
