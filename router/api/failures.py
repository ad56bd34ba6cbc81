"""Describes a failed request for operators: what its client was told, the limit that it met, and the model that it named."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import NamedTuple

from aiohttp import StreamReader, web
from pydantic_core import from_json

from kvferry.common.redact import redact, redact_headers
from kvferry.errors import KvferryError
from kvferry.router.api.errors import HTTP

_MAX_MESSAGE_CHARS = 500
_MAX_ERROR_BYTES = 4096
_MAX_SKIMMED_BYTES = 1 << 20
_SKIM_SECONDS = 0.05
_MAX_FIELD_BYTES = 160
# Inside a JSON string the quotes would be escaped, so a prompt cannot match.
_MODEL_FIELD = re.compile(rb'"model"\s{0,8}:\s{0,8}"([!#-\[\]-~]{1,128})"')
_MESSAGE_FIELD = re.compile(rb'"(?:message|detail|error)": ?("(?:[^"\\]|\\.)*"?)')
# Pydantic's validation errors go on to quote the request, with its prompt and its salt.
_QUOTED_INPUT = re.compile(r"""(['"]input['"]:|input_value=).*""", re.DOTALL)
_LIMIT_FLAG = re.compile(r"--(max-[a-z-]+|[a-z]+-(timeout|objective))")
_LIMIT_STATUSES = (413, 429, 504)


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
    message = str(error) if error else _read_message(response)
    message = _QUOTED_INPUT.sub("…", message[:_MAX_MESSAGE_CHARS])
    message = redact_headers(redact(message)).encode(errors="replace").decode()
    limit = getattr(error, "limit", "")
    if not limit and status in _LIMIT_STATUSES and (flag := _LIMIT_FLAG.search(message)):
        limit = flag[0]
    return Failure(status, message, limit)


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


def _read_message(response: web.StreamResponse) -> str:
    body = response.body if isinstance(response, web.Response) else None
    if isinstance(body, bytes) and (found := _MESSAGE_FIELD.search(body, 0, _MAX_ERROR_BYTES)):
        with contextlib.suppress(ValueError):
            return str(from_json(found[1], allow_partial="trailing-strings"))
    return response.reason
