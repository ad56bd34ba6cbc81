"""Reads the server error with which an engine may start a stream, after status 200. Pure."""

from __future__ import annotations

import re
from typing import NamedTuple

from kvferry.router.payloads.bodies import find_message

_OPENAI_ERROR = re.compile(rb'(?:(?:event|id|retry): .*\n)*data: \{"error".*"(?:status_)?code": ?(5\d\d)\b')
# The Messages API has an error type in place of a status.
_MESSAGES_ERROR = re.compile(rb'(?:(?:id|retry): .*\n)*event: error\n(?:.+\n)*?data: .*"type": ?"(api|overloaded)_error"')


class ServerError(NamedTuple):
    """A 5xx status, and the start of the engine's message with its JSON escapes."""

    status: int
    message: str


def read_server_error(events: bytes) -> ServerError | None:
    """Return the server error in a batch's first event, if that is one."""
    if found := _OPENAI_ERROR.match(events):
        status = int(found[1])
    elif found := _MESSAGES_ERROR.match(events):
        status = 503 if found[1] == b"overloaded" else 500
    else:
        return None
    return ServerError(status, find_message(events) or "")
