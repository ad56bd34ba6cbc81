"""The causes of HTTP 429, and the errors that name them. Pure."""

from __future__ import annotations

from enum import Enum

from kvferry.errors import OverloadedError, Stage, Where

_LIMIT_PREFIX = "the limit is "


class Cause(Enum):
    FULL = "full"
    TTFT = "ttft"
    TPOT = "tpot"
    TIMEOUT = "timeout"
    BYTES = "bytes"
    OPEN_FILES = "open_files"


class RejectedError(OverloadedError):
    """Admission control has refused a request. The details are read from the text, which every copy of an error keeps."""

    @property
    def cause(self) -> Cause:
        return next(cause for cause, (what, _) in _MESSAGES.items() if what == self.what)

    @property
    def limit(self) -> str:
        """The setting that the request met, such as ``--max-requests 8``."""
        return self.why.removeprefix(_LIMIT_PREFIX)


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
    return RejectedError(what, where=Where(Stage.ADMISSION), why=_LIMIT_PREFIX + limit, hint=f"Retry later, or {remedy}.")
