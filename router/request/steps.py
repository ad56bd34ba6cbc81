"""Events and commands of the request state machine in :mod:`kvferry.router.request.lifecycle`. Pure (no I/O)."""

from __future__ import annotations

from enum import Enum

import msgspec

from kvferry.errors import KvferryError, Stage


class Part(Enum):
    """One step of the router's attempt to serve a request, such as its prefill. Each step can fail or be cancelled."""

    # Hash by identity for speed. Enum's own hash is Python code, and each request event needs several hashes.
    __hash__ = object.__hash__

    CHOICE = "choice"
    PREPARE = "prepare"
    PREFILL = "prefill"
    DECODE = "decode"

    @property
    def stage(self) -> Stage:
        return _STAGES[self]


_STAGES = {Part.CHOICE: Stage.ADMISSION, Part.PREPARE: Stage.DECODE, Part.PREFILL: Stage.PREFILL, Part.DECODE: Stage.DECODE}


class Chosen(msgspec.Struct, frozen=True):
    """Event: the scheduler has chosen the instances. If ``aggregated`` is set, the decode instance also runs prefill."""

    aggregated: bool = False


class Prepared(msgspec.Struct, frozen=True):
    """Event: the request that resumes an interrupted stream is ready to be sent."""


class DecodeReady(msgspec.Struct, frozen=True):
    """Event: the router can now send the request to the decode instance."""


class Decoded(msgspec.Struct, frozen=True):
    """Decode produced output. If ``last`` is set, it ends the response.

    ``has_token`` is False while the stream has had only opening chunks without a token, such as the chat delta that names the
    assistant role.
    """

    last: bool
    has_token: bool = True


class Closed(msgspec.Struct, frozen=True):
    """Event: the engine's response stream for the prefill or decode step (``part``) has ended without an error."""

    part: Part


class Failed(msgspec.Struct, frozen=True):
    """Reports that one step of the current attempt to serve a request, such as its prefill or decode, has failed.

    Attributes:
        crashed: The engine died while running the request, so the request may have caused the crash.
        resumable: Another attempt could continue after the output that the client has already received.
        has_run: The request is worth a retry after that crash, for example because it has completed an engine step.
    """

    part: Part
    error: KvferryError
    crashed: bool = False
    resumable: bool = False
    has_run: bool = False


class Moved(msgspec.Struct, frozen=True):
    """Event: the request is to migrate to another decode instance, although its current one has reported no error.

    ``is_failover`` means that the current instance seems hung. The migration is then counted and retried as a failover.
    """

    is_failover: bool = False


class Recalled(msgspec.Struct, frozen=True):
    """Event: the request is still in an engine's queue, and is to restart on another instance."""


class TookOver(msgspec.Struct, frozen=True):
    """Event: the decode instance to which the request is moving has produced the next token, which completes the move."""


class Stayed(msgspec.Struct, frozen=True):
    """Event: the request's migration is cancelled, so it stays on its current decode instance.

    ``error`` is set if the migration failed. Otherwise it is no longer needed, because the current instance has finished the
    request or has recovered.
    """

    error: KvferryError | None = None


class TimerFired(msgspec.Struct, frozen=True):
    pass


class DeadlinePassed(msgspec.Struct, frozen=True):
    pass


class CallerLeft(msgspec.Struct, frozen=True):
    """The client disconnected or stopped reading."""


RequestEvent = (
    Chosen
    | Prepared
    | DecodeReady
    | Decoded
    | Closed
    | Failed
    | Moved
    | Recalled
    | TookOver
    | Stayed
    | TimerFired
    | DeadlinePassed
    | CallerLeft
)


class Choose(msgspec.Struct, frozen=True):
    """Command to choose a prefill and a decode instance. Its outcome is a Chosen or a Failed event."""


class Prepare(msgspec.Struct, frozen=True):
    """Command to build the request that resumes an interrupted stream. Its outcome is a Prepared or a Failed event."""


class StartPrefill(msgspec.Struct, frozen=True):
    pass


class StartDecode(msgspec.Struct, frozen=True):
    pass


class Emit(msgspec.Struct, frozen=True):
    """A command of the request's state machine: forward the output just received from the engine to the client."""


class Cancel(msgspec.Struct, frozen=True):
    part: Part


class Blame(msgspec.Struct, frozen=True):
    """Command to report a failure that an instance or pair may have caused, so that other requests can be routed around it."""

    part: Part
    error: KvferryError


class Retry(msgspec.Struct, frozen=True):
    """Command to discard the failed attempt and prepare another.

    If ``resumes`` is set, the new attempt continues after the output that the client already has, instead of starting over.
    """

    part: Part
    error: KvferryError
    resumes: bool = False


class Discard(msgspec.Struct, frozen=True):
    """Command to abort an attempt that has neither failed nor produced anything."""


class Resume(msgspec.Struct, frozen=True):
    """Command to start moving the request to another decode instance.

    The current attempt keeps running with its output held back, and the next attempt continues the response.
    """


class ReleaseSource(msgspec.Struct, frozen=True):
    """Command to abort the request on the decode instance that it is leaving, once the new one has taken over or it has ended."""


class RestoreSource(msgspec.Struct, frozen=True):
    """Command to abandon a request's migration: abort it on the new decode instance, and continue on the original one.

    ``error`` is the new instance's failure, if any.
    """

    error: KvferryError | None


class StartTimer(msgspec.Struct, frozen=True):
    seconds: float


class End(msgspec.Struct, frozen=True):
    """Finish the request. ``error`` is None if the response is complete."""

    error: KvferryError | None


Command = (
    Choose
    | Prepare
    | StartPrefill
    | StartDecode
    | Emit
    | Cancel
    | Blame
    | Retry
    | Discard
    | Resume
    | ReleaseSource
    | RestoreSource
    | StartTimer
    | End
)
