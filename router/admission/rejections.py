"""The causes of HTTP 429, and the errors that name them. Pure."""

from __future__ import annotations

from enum import Enum
from typing import Self

from kvferry.errors import OverloadedError, Stage, Where


class Cause(Enum):
    FULL = "full"
    TTFT = "ttft"
    TPOT = "tpot"
    TIMEOUT = "timeout"
    BYTES = "bytes"
    OPEN_FILES = "open_files"


class RejectedError(OverloadedError):
    """Admission control has refused a request. ``limit`` names the setting that it met, such as ``--max-requests 8``."""

    cause = Cause.FULL
    limit = ""

    def after(self, seconds: float) -> Self:
        timed = super().after(seconds)
        timed.cause = self.cause
        timed.limit = self.limit
        return timed


_MESSAGES = {
    Cause.FULL: ("the limit on concurrent requests is reached", "raise --max-requests or --max-queue"),
    Cause.TTFT: ("too much work is ahead of this request for its first token to be on time", "add instances"),
    Cause.TPOT: ("no decode instance can take the request at the required speed", "add instances"),
    Cause.TIMEOUT: ("the request timed out in the router's queue", "add instances"),
    Cause.BYTES: ("the router has no room for the request body", "add instances or routers"),
    Cause.OPEN_FILES: ("the router has no room for more connections", "raise the limit with `ulimit -Hn` or LimitNOFILE"),
}


def create_rejection(cause: Cause, limit: str) -> RejectedError:
    what, remedy = _MESSAGES[cause]
    error = RejectedError(what, where=Where(Stage.ADMISSION), why=f"the limit is {limit}", hint=f"Retry later, or {remedy}.")
    error.cause = cause
    error.limit = limit
    return error
