"""Recognizes responses that vLLM has cut short. It ends them with status 200 when it shuts down. Pure."""

from __future__ import annotations

import re

HIDES_ABORTS = "/v1/responses"
"""The route on which an aborted response looks complete. Only the engine's abort counter tells them apart."""

# Quotes inside JSON strings are escaped, so generated text cannot match.
_ABORT = re.compile(rb'"finish_reason": ?"abort"')
_MESSAGE = re.compile(rb'"type": ?"message"')
_MESSAGE_END = re.compile(rb'"type": ?"message_delta"')
_STOP_REASON = re.compile(rb'"stop_reason": ?"')
_RESPONSE = re.compile(rb'"status": ?"(?:completed|cancelled)"')
_RESPONSE_END = re.compile(rb'"type": ?"response\.completed"')


def find_abort(path: str, output: bytes, *, is_stream: bool) -> int | None:
    """Return the offset of the event that may end an aborted response, 0 for such a body, or None if there is none."""
    if path == "/v1/messages":
        found = (_MESSAGE_END if is_stream else _MESSAGE).search(output)
        found = None if found and _STOP_REASON.search(output) else found
    elif path == HIDES_ABORTS:
        found = (_RESPONSE_END if is_stream else _RESPONSE).search(output)
    else:
        found = _ABORT.search(output)
    if found is None:
        return None
    before, separator, _ = output[: found.start()].rpartition(b"\n\n")
    return len(before + separator) if is_stream else 0
