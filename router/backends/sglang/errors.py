"""Recovers the status of SGLang's errors, which its Responses API hides, and tells failures from deliberate endings. Pure."""

from __future__ import annotations

import re

from kvferry.common.protocol.retries import RUNNING_TIMEOUT, WAITING_TIMEOUT
from kvferry.router.backends.proxy.stream_errors import ServerError, read_server_error
from kvferry.router.payloads.bodies import find_stream_error

ABORT_REASON = "Aborted by AbortReq"
RECEIVER_LEFT = re.compile(r"the receiver of \S+ aborted")  # From kvferry's backend on a prefill instance.
TRANSFER_ERROR = re.compile(r'KVTransferError(?:[^"\\]|\\.)*')  # Up to the end of the JSON string.

_WRAPPED_STATUS = re.compile(rb'\{"error": ?\{"message": ?"(408|429|5\d\d): ')
# The error message of a failed stream on the Messages or Responses API. The latter's event also repeats parts of the request.
_TYPED_ERROR = re.compile(rb'event: (?:error|response\.failed)\n.*?"error": ?\{[^{}]*?"message": ?"((?:[^"\\]|\\.)*)')
# A Responses stream calls every error a server_error, even an invalid request. SGLang's own failures start like this.
_FAILURES = (
    *("500: ", "503: ", WAITING_TIMEOUT, "The request queue is full", "The request is aborted by a higher priority"),
    *("Using priority is disabled", "Retracted under", "Retraction host", "Out of memory", "External KV cache load failed"),
    *("KV checksum mismatch", "Metadata corruption", "Metadata unexpectedly"),
)


def read_status(path: str, status: int, body: bytes) -> int:
    """Return the status of an error response. ``/v1/responses`` returns 400, and puts the real one into the message."""
    wrapped = _WRAPPED_STATUS.match(body) if path == "/v1/responses" and status == 400 else None
    return int(wrapped[1]) if wrapped else status


def read_opening_error(events: bytes) -> ServerError | None:
    """Return the error in a stream's first events that calls for a retry, if any.

    The client is to get a timeout. It also gets an operator's abort, which SGLang reports as a failed transfer.
    """
    error = read_server_error(events)
    if typed := _TYPED_ERROR.search(events):
        message = typed[1].decode(errors="replace")
        if ABORT_REASON in message:
            return None
        if error is None and (message.startswith(_FAILURES) or TRANSFER_ERROR.search(message)):
            error = ServerError(503, message)
    elif error is None and (reason := find_stream_error(events)):  # /generate has it in the finish reason.
        error = ServerError(503, reason)
    return None if error and error.message == RUNNING_TIMEOUT else error


def is_deliberate(message: str, *, has_output: bool) -> bool:
    """Return whether a 503 enforces an operator's time limit. A request that has only waited may still try another instance."""
    return message.endswith(RUNNING_TIMEOUT) or (has_output and message.endswith(WAITING_TIMEOUT))
