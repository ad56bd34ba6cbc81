"""Events and commands of the request state machine in :mod:`kvferry.router.request.lifecycle`. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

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
    "Event",
    "Failed",
    "FirstToken",
    "Granted",
    "Moved",
    "OpenGrant",
    "Part",
    "Reported",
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

    __hash__ = object.__hash__  # Enum's own is Python code, and each event needs several hashes.

    CHOICE = "choice"
    GRANT = "grant"
    PREFILL = "prefill"
    DECODE = "decode"

    @property
    def stage(self) -> Stage:
        return _STAGES[self]


_STAGES = {Part.CHOICE: Stage.ADMISSION, Part.GRANT: Stage.GRANT, Part.PREFILL: Stage.PREFILL, Part.DECODE: Stage.DECODE}


@dataclass(frozen=True, slots=True)
class Chosen:
    """The policy chose instances. If ``aggregated`` is set, the decode instance also runs prefill."""

    aggregated: bool = False


@dataclass(frozen=True, slots=True)
class Granted:
    """The decode side reserved blocks."""


@dataclass(frozen=True, slots=True)
class DecodeReady:
    """Decode can start. Replaces FirstToken for engines whose decode instance generates the entire response."""


@dataclass(frozen=True, slots=True)
class FirstToken:
    """Prefill produced the token with ID ``token``. If ``last`` is set, it ends the response."""

    last: bool
    token: int


@dataclass(frozen=True, slots=True)
class Decoded:
    """Decode produced output. If ``last`` is set, it ends the response."""

    last: bool


@dataclass(frozen=True, slots=True)
class Reported:
    """Prefill reported the hand-off."""


@dataclass(frozen=True, slots=True)
class Closed:
    """A stream ended without an error."""

    part: Part


@dataclass(frozen=True, slots=True)
class Failed:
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


@dataclass(frozen=True, slots=True)
class Moved:
    """The request is to continue on another decode instance, although nothing has failed."""


@dataclass(frozen=True, slots=True)
class TimerFired:
    pass


@dataclass(frozen=True, slots=True)
class DeadlinePassed:
    pass


@dataclass(frozen=True, slots=True)
class CallerLeft:
    """The client disconnected or stopped reading."""


Event = (
    Chosen
    | Granted
    | DecodeReady
    | FirstToken
    | Decoded
    | Reported
    | Closed
    | Failed
    | Moved
    | TimerFired
    | DeadlinePassed
    | CallerLeft
)


@dataclass(frozen=True, slots=True)
class Choose:
    """Choose a pair, then report Chosen or Failed."""


@dataclass(frozen=True, slots=True)
class OpenGrant:
    pass


@dataclass(frozen=True, slots=True)
class StartPrefill:
    pass


@dataclass(frozen=True, slots=True)
class StartDecode:
    pass


@dataclass(frozen=True, slots=True)
class Emit:
    """Send the current event's output to the client."""


@dataclass(frozen=True, slots=True)
class Cancel:
    part: Part


@dataclass(frozen=True, slots=True)
class Revoke:
    """Release the KV blocks that are held for a hand-off which decode has not consumed."""

    why: str


@dataclass(frozen=True, slots=True)
class Blame:
    """Report a failure that may not be the request's own, so that other requests can avoid its cause."""

    part: Part
    error: KvferryError


@dataclass(frozen=True, slots=True)
class Retry:
    """Discard this attempt, because another one follows. If ``resumes`` is set, that one continues this one's output."""

    part: Part
    error: KvferryError
    resumes: bool = False


@dataclass(frozen=True, slots=True)
class Resume:
    """End this attempt, which has not failed. The next one continues its output."""


@dataclass(frozen=True, slots=True)
class StartTimer:
    seconds: float


@dataclass(frozen=True, slots=True)
class End:
    """Finish the request. ``error`` is None if the response is complete."""

    error: KvferryError | None


Command = Choose | OpenGrant | StartPrefill | StartDecode | Emit | Cancel | Revoke | Blame | Retry | Resume | StartTimer | End
