"""Events and commands of the request state machine in :mod:`kvferry.router.request.lifecycle`. Pure (no I/O)."""

from __future__ import annotations

from enum import Enum

import msgspec

from kvferry.errors import KvferryError, Stage

__all__ = [
    "Blame",
    "CallerLeft",
    "Cancel",
    "Choose",
    "Chosen",
    "Closed",
    "Command",
    "DeadlinePassed",
    "DecodeReady",
    "Decoded",
    "Emit",
    "End",
    "Failed",
    "FirstToken",
    "Granted",
    "Moved",
    "OpenGrant",
    "Part",
    "Reported",
    "RequestEvent",
    "Resume",
    "Retry",
    "Revoke",
    "StartDecode",
    "StartPrefill",
    "StartTimer",
    "TimerFired",
]


class Part(Enum):
    """A step of an attempt that can fail or be cancelled."""

    __hash__ = object.__hash__  # Enum's own hash is Python code, and each event needs several hashes.

    CHOICE = "choice"
    GRANT = "grant"
    PREFILL = "prefill"
    DECODE = "decode"

    @property
    def stage(self) -> Stage:
        return _STAGES[self]


_STAGES = {Part.CHOICE: Stage.ADMISSION, Part.GRANT: Stage.GRANT, Part.PREFILL: Stage.PREFILL, Part.DECODE: Stage.DECODE}


class Chosen(msgspec.Struct, frozen=True):
    """The policy chose instances. If ``aggregated`` is set, the decode instance also runs prefill."""

    aggregated: bool = False


class Granted(msgspec.Struct, frozen=True):
    """The decode side reserved blocks."""


class DecodeReady(msgspec.Struct, frozen=True):
    """Decode can start. Replaces FirstToken for engines whose decode instance generates the entire response."""


class FirstToken(msgspec.Struct, frozen=True):
    """Prefill produced the token with ID ``token``. If ``last`` is set, it ends the response."""

    last: bool
    token: int


class Decoded(msgspec.Struct, frozen=True):
    """Decode produced output. If ``last`` is set, it ends the response.

    ``has_token`` is False for as long as the attempt's events have only opened a stream, such as with a role.
    """

    last: bool
    has_token: bool = True


class Reported(msgspec.Struct, frozen=True):
    """The prefill instance has sent its report of the KV transfer."""


class Closed(msgspec.Struct, frozen=True):
    """A stream ended without an error."""

    part: Part


class Failed(msgspec.Struct, frozen=True):
    """A step failed.

    Attributes:
        crashed: The engine died while running the request, which may be the cause.
        resumable: Another attempt could continue after the output that the client has.
        has_run: The request is known to have got through an engine step, although it has no output.
    """

    part: Part
    error: KvferryError
    crashed: bool = False
    resumable: bool = False
    has_run: bool = False


class Moved(msgspec.Struct, frozen=True):
    """The request is to continue on another decode instance, although its attempt has not failed.

    ``is_failover`` means that its instance seems hung. The move then counts as a failover, and is retried like one.
    """

    is_failover: bool = False


class TookOver(msgspec.Struct, frozen=True):
    """The target of the move has produced its next token."""


class Stayed(msgspec.Struct, frozen=True):
    """The move is cancelled, because of ``error`` or because its source has finished or recovered."""

    error: KvferryError | None = None


class TimerFired(msgspec.Struct, frozen=True):
    pass


class DeadlinePassed(msgspec.Struct, frozen=True):
    pass


class CallerLeft(msgspec.Struct, frozen=True):
    """The client disconnected or stopped reading."""


RequestEvent = (
    Chosen
    | Granted
    | DecodeReady
    | FirstToken
    | Decoded
    | Reported
    | Closed
    | Failed
    | Moved
    | TookOver
    | Stayed
    | TimerFired
    | DeadlinePassed
    | CallerLeft
)


class Choose(msgspec.Struct, frozen=True):
    """Command to choose a prefill and a decode instance. Its outcome is a Chosen or a Failed event."""


class OpenGrant(msgspec.Struct, frozen=True):
    pass


class StartPrefill(msgspec.Struct, frozen=True):
    pass


class StartDecode(msgspec.Struct, frozen=True):
    pass


class Emit(msgspec.Struct, frozen=True):
    """Send the current event's output to the client."""


class Cancel(msgspec.Struct, frozen=True):
    part: Part


class Revoke(msgspec.Struct, frozen=True):
    """Release the KV blocks that are held for a hand-off which decode has not consumed."""

    why: str


class Blame(msgspec.Struct, frozen=True):
    """Report a failure that may not be the request's own, so that other requests can avoid its cause."""

    part: Part
    error: KvferryError


class Retry(msgspec.Struct, frozen=True):
    """Command to discard the current attempt before the next one. With ``resumes``, the next continues its output."""

    part: Part
    error: KvferryError
    resumes: bool = False


class Resume(msgspec.Struct, frozen=True):
    """Start a move: hold back the output of this attempt, which has not failed. The next attempt continues that output."""


class ReleaseSource(msgspec.Struct, frozen=True):
    """End the attempt on the move's source, because the target has taken over."""


class RestoreSource(msgspec.Struct, frozen=True):
    """End the attempt on the move's target, and continue the one on its source. ``error`` is the target's failure, if any."""

    error: KvferryError | None


class StartTimer(msgspec.Struct, frozen=True):
    seconds: float


class End(msgspec.Struct, frozen=True):
    """Finish the request. ``error`` is None if the response is complete."""

    error: KvferryError | None


Command = (
    Choose
    | OpenGrant
    | StartPrefill
    | StartDecode
    | Emit
    | Cancel
    | Revoke
    | Blame
    | Retry
    | Resume
    | ReleaseSource
    | RestoreSource
    | StartTimer
    | End
)
