"""The request state machine for all backends: it runs attempts until one succeeds or no retry is allowed. Pure (no I/O).

Events come from the current attempt, the clock and the client. :mod:`kvferry.router.request.driver` executes the commands::

    CHOOSING ─▶ PREPARING ─▶ PREFILLING ─▶ DECODING ─▶ CLOSING ─▶ ENDED
        ▲
        └──── WAITING ◀── a retryable failure, a mid-stream failover, a move, or a recall

Only a request that has failed over passes through PREPARING, which builds the request that resumes its stream. One that prefills
and decodes on one instance goes from CHOOSING straight to DECODING. CLOSING waits for the prefill instance's response.

During a *move* to another decode instance, the previous attempt keeps running with its output held back. If the new attempt fails
before it has produced a token, the request returns to DECODING with the previous one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    ProtocolError,
    Reason,
    Stage,
    Where,
)
from kvferry.router.fleet.blame import EngineError, PausedError, RefusedError, Scope, find_scope
from kvferry.router.request.steps import (
    Blame,
    CallerLeft,
    Cancel,
    Choose,
    Chosen,
    Closed,
    Command,
    DeadlinePassed,
    Decoded,
    DecodeReady,
    Discard,
    Emit,
    End,
    Failed,
    Moved,
    Part,
    Prepare,
    Prepared,
    Recalled,
    ReleaseSource,
    RequestEvent,
    RestoreSource,
    Resume,
    Retry,
    StartDecode,
    StartPrefill,
    StartTimer,
    Stayed,
    TimerFired,
    TookOver,
)


class State(Enum):
    # Hash by identity for speed. Enum's own hash is Python code, and each request event needs several hashes.
    __hash__ = object.__hash__

    CHOOSING = "choosing"
    PREPARING = "preparing"
    PREFILLING = "prefilling"
    DECODING = "decoding"
    CLOSING = "closing"
    WAITING = "waiting"
    ENDED = "ended"


# The failure reasons for which a request is retried, because it may succeed on another instance or slightly later.
_RETRIED = frozenset(
    {
        Reason.PEER_UNAVAILABLE,
        Reason.STALE_GRANT,
        Reason.OUT_OF_BLOCKS,
        Reason.OVERLOADED,
        # CANCELLED means that a peer is shutting down, so a retry can succeed. When a client cancels, the router gets the
        # separate CallerLeft event instead.
        Reason.CANCELLED,
        Reason.WRONG_ROLE,
        Reason.VERSION_MISMATCH,
        Reason.LAYOUT_MISMATCH,
        Reason.FINGERPRINT_MISMATCH,
        Reason.CHECKSUM_MISMATCH,
    }
)
# Failures with these reasons indicate a bug, so they are retried only once.
_RETRIED_ONCE = frozenset({Reason.INTERNAL, Reason.PROTOCOL})
_FULL = frozenset({Reason.OUT_OF_BLOCKS, Reason.OVERLOADED})

MAX_ATTEMPTS = 20
FULL_SECONDS = 15.0
"""How long a request retries against a full pool or queue before it gets a 429."""

# How long a request retries while the instances have different versions of its weights or adapter.
_ROLLOUT_SECONDS = 30.0
_FIRST_WAIT_SECONDS = 0.1
_MAX_WAIT_SECONDS = 1.0
# How long a request whose response is complete waits for the prefill instance's response.
_CLOSING_SECONDS = 0.5


@dataclass(slots=True)
class Rules:
    """The parameters of one request's state machine.

    Attributes:
        deadline: When the whole request must have finished, on the router's clock. May be infinite.
        max_attempts: The limit on the first try plus its retries. The count restarts after each failover.
        max_failovers: How many times an interrupted stream may continue on other instances.
    """

    deadline: float
    max_attempts: int = MAX_ATTEMPTS
    max_failovers: int = 0


@dataclass(frozen=True, slots=True)
class _Source:
    """The state of a request's attempt on its original decode instance, kept in case its migration to another one fails.

    ``has_output`` says whether the client has received output from that attempt.
    """

    has_output: bool
    is_failover: bool


class Attempts:
    """The state machine of one request. ``attempt`` counts from 1; the caller must drop events of earlier attempts."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self.state = State.CHOOSING
        self.attempt = 1
        self.num_failovers = 0
        self.num_recalls = 0
        self._num_retries = 0  # The number of retries since the request started or last failed over.
        self._running: set[Part] = set()
        self._has_output = False  # Of the current attempt.
        self._full_since: float | None = None
        self._last_error: KvferryError | None = None
        self._had_internal_error = False
        self._had_engine_error = False
        self._rollout_since: float | None = None
        # Retries that wait for a rollout of weights or adapters. They do not count toward max_attempts.
        self._num_rollout_retries = 0
        self._num_pauses = 0  # Nor do the attempts that have met a paused instance.
        self._source: _Source | None = None

    @property
    def awaits_handoff(self) -> bool:
        """Whether the attempt's prefill is still running, and no output shows that its KV has arrived."""
        return Part.PREFILL in self._running and not self._has_output

    @property
    def is_mid_stream(self) -> bool:
        """Whether the client has a part of this attempt's output and is waiting for more."""
        return self._has_output and self.state is State.DECODING

    @property
    def may_recall(self) -> bool:
        """Whether the request is with an engine, and has had no output, failure or move."""
        is_dispatched = self.state in (State.PREFILLING, State.DECODING)
        return is_dispatched and self.attempt == 1 + self.num_recalls and not self._has_output

    def start(self) -> list[Command]:
        """Return the commands that start the request's first attempt."""
        return [Choose()]

    def handle(self, event: RequestEvent, now: float) -> list[Command]:
        """Apply an event and return the commands to run. An invalid event raises InternalError and changes nothing."""
        act = _TRANSITIONS.get((self.state, type(event)))
        if act is None:
            raise InternalError(f"event {event} is not valid in state {self.state.value}")
        commands = act(self, event, now)
        return [*commands]

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent."""
        idle = self.state in (State.CHOOSING, State.PREPARING, State.WAITING, State.ENDED)
        if idle and self._running:
            raise AssertionError(f"{self.state.value} with {self._running} running")
        if self._source and (self._has_output or self.state is State.ENDED):
            raise AssertionError("the source of a move is still held")

    def _chosen(self, event: RequestEvent, now: float) -> Sequence[Command]:
        if isinstance(event, Chosen) and event.aggregated:
            return self._start_decode(event, now)
        if self.num_failovers:
            self.state = State.PREPARING
            return [Prepare()]
        return self._start_prefill(event, now)

    def _start_prefill(self, _: RequestEvent, __: float) -> Sequence[Command]:
        self.state = State.PREFILLING
        self._running.add(Part.PREFILL)
        return [StartPrefill()]

    def _start_decode(self, _: RequestEvent, __: float) -> Sequence[Command]:
        self.state = State.DECODING
        self._running.add(Part.DECODE)
        return [StartDecode()]

    def _decoded(self, event: RequestEvent, _: float) -> Sequence[Command]:
        assert isinstance(event, Decoded)  # noqa: S101 - guaranteed by the transition table
        self._has_output = True
        if not event.last:
            return [Emit()]
        self._running.discard(Part.DECODE)
        if Part.PREFILL not in self._running:
            return [Emit(), Cancel(Part.DECODE), *self._end(None)]
        self.state = State.CLOSING
        return [Emit(), Cancel(Part.DECODE), StartTimer(_CLOSING_SECONDS)]

    def _stream_ended(self, event: RequestEvent, now: float) -> Sequence[Command]:
        """Handle the end of prefill, or a premature end of the decode stream."""
        if isinstance(event, Closed) and event.part is Part.DECODE:
            return self._fail(Failed(Part.DECODE, _ended_early(Part.DECODE)), now)
        self._running.discard(Part.PREFILL)
        return []

    def _closed_before_token(self, event: RequestEvent, now: float) -> Sequence[Command]:
        assert isinstance(event, Closed)  # noqa: S101 - guaranteed by the transition table
        return self._fail(Failed(event.part, _ended_early(event.part)), now)

    def _close(self, event: RequestEvent, _: float) -> Sequence[Command]:
        """Handle an event while the response is complete and only the prefill instance's response is outstanding.

        Any prefill event or timer ends the request successfully. Late decode events are ignored.
        """
        if isinstance(event, Decoded) or (isinstance(event, (Closed, Failed)) and event.part is not Part.PREFILL):
            return []
        return [*self._stop(), *self._end(None)]

    def _failed(self, event: RequestEvent, now: float) -> Sequence[Command]:
        assert isinstance(event, Failed)  # noqa: S101 - guaranteed by the transition table
        if event.part is Part.PREFILL and self._has_output:
            self._running.discard(Part.PREFILL)
            # Ignore the prefill's failure: the KV has arrived, so decode continues.
            return []
        return self._fail(event, now)

    def _fail(self, event: Failed, now: float) -> Sequence[Command]:
        self._running.discard(event.part)
        commands: list[Command] = []
        if event.part is not Part.CHOICE and find_scope(event.error) is not Scope.REQUEST:
            commands.append(Blame(event.part, event.error))
        commands += self._stop()
        wait = min(_MAX_WAIT_SECONDS, _FIRST_WAIT_SECONDS * 2.0**self._num_retries)
        is_optional = self._source is not None and not self._source.is_failover
        if is_optional or self._has_followed(event):
            return [*commands, *self._stay_or_end(event.error)]
        # If an instance refuses to continue the stream, always try another. That cannot loop forever, because an instance that
        # has refused is not chosen again.
        if isinstance(event.error, RefusedError) and not self._has_output:
            commands.append(Retry(event.part, event.error))
            wait = 0.0
        elif isinstance(event.error, PausedError) and not self._has_output:
            commands.append(Retry(event.part, event.error))
            wait = min(_MAX_WAIT_SECONDS, _FIRST_WAIT_SECONDS * self._num_pauses)
            self._num_pauses += 1
        elif self._may_retry(event, now):
            commands.append(Retry(event.part, event.error))
            self._num_retries += 1
        elif self._may_fail_over(event, now):
            commands.append(Retry(event.part, event.error, resumes=True))
            self._count_failover()
            wait = 0.0
        else:
            return [*commands, *self._stay_or_end(event.error)]
        self.attempt += 1
        self._has_output = False
        self._had_engine_error |= isinstance(event.error, EngineError)
        self._last_error = event.error
        self.state = State.WAITING
        return [*commands, StartTimer(wait)]

    def _count_failover(self) -> None:
        self.num_failovers += 1
        self._num_retries = 0
        self._num_rollout_retries = 0
        self._full_since = None
        self._rollout_since = None

    def _move(self, event: RequestEvent, _: float) -> Sequence[Command]:
        """Start migrating a running request to another decode instance, as a new attempt that begins at once.

        The call to the current decode instance stays open meanwhile, but its output is held back from the client.
        """
        assert isinstance(event, Moved)  # noqa: S101 - guaranteed by the transition table
        if self._source is not None:
            raise InternalError("the request is already moving")
        self._source = _Source(self._has_output, event.is_failover)
        if event.is_failover:
            self._count_failover()
        self._running.discard(Part.DECODE)
        commands = [*self._stop(), Resume(), StartTimer(0.0)]
        self.attempt += 1
        self._has_output = False
        self.state = State.WAITING
        return commands

    def _recall(self, _: RequestEvent, __: float) -> Sequence[Command]:
        if not self.may_recall:
            raise InternalError("the request can no longer be recalled")
        commands = [*self._stop(), Discard(), StartTimer(0.0)]
        self.num_recalls += 1
        self.attempt += 1
        self.state = State.WAITING
        return commands

    def _take_over(self, _: RequestEvent, __: float) -> Sequence[Command]:
        return self._release_source()

    def _release_source(self) -> list[Command]:
        if self._source is None:
            return []
        self._source = None
        return [ReleaseSource()]

    def _call_off_move(self, event: RequestEvent, _: float) -> Sequence[Command]:
        assert isinstance(event, Stayed)  # noqa: S101 - guaranteed by the transition table
        if self._source is None:
            raise InternalError("the request is not moving")
        return [*self._stop(), *self._stay_or_end(event.error)]

    def _stay_or_end(self, error: KvferryError | None) -> list[Command]:
        """If the request is moving between decode instances, continue it on the one that it was leaving. Otherwise end it."""
        source = self._source
        if source is None:
            return self._end(error)
        self._source = None
        if source.is_failover:
            self.num_failovers -= 1
        self._has_output = source.has_output
        self._running.add(Part.DECODE)
        self.state = State.DECODING
        return [RestoreSource(error)]

    def _has_followed(self, event: Failed) -> bool:
        """Return whether the request itself probably causes its failures: two instances had an engine error."""
        return self._had_engine_error and isinstance(event.error, EngineError)

    def _may_retry(self, event: Failed, now: float) -> bool:
        reason = event.error.reason
        if event.crashed and not event.has_run:
            return False
        if event.part is Part.CHOICE or self._has_output:
            return False
        if now < self._rules.deadline and find_scope(event.error) is Scope.MODEL:
            self._num_rollout_retries += 1
            self._rollout_since = now if self._rollout_since is None else self._rollout_since
            return now - self._rollout_since < _ROLLOUT_SECONDS
        if now >= self._rules.deadline or self._num_retries - self._num_rollout_retries + 1 >= self._rules.max_attempts:
            return False
        if reason in _FULL:
            self._full_since = now if self._full_since is None else self._full_since
            return now - self._full_since < FULL_SECONDS
        self._full_since = None
        if event.crashed or _is_transient(event.error):
            return True
        first = not self._had_internal_error
        self._had_internal_error = True
        return reason in _RETRIED_ONCE and first

    def _may_fail_over(self, event: Failed, now: float) -> bool:
        if not (event.resumable and self.is_mid_stream) or now >= self._rules.deadline:
            return False
        if self.num_failovers >= self._rules.max_failovers:
            return False
        return _is_transient(event.error) or event.error.reason in _RETRIED_ONCE

    def _retry(self, _: RequestEvent, __: float) -> Sequence[Command]:
        self.state = State.CHOOSING
        return [Choose()]

    def _expire(self, _: RequestEvent, __: float) -> Sequence[Command]:
        if self._full_since is not None and self.state in (State.WAITING, State.CHOOSING, State.PREPARING):
            # The request timed out while waiting for a full pool or queue, so report that overload instead of a timeout.
            return self._end(self._last_error)
        before = f"; the previous attempt failed: {self._last_error}" if self._last_error else ""
        stage = _STAGE_OF_STATE[self.state]
        awaited = _AWAITED[self.state]
        if self.state is State.DECODING and not self._has_output:
            stage = Stage.PREFILL if Part.PREFILL in self._running else Stage.DECODE
            awaited = "the first token"
        error = DeadlineExceededError(
            "the request timed out",
            where=Where(stage=stage),
            why=f"it was waiting for {awaited}{before}",
            hint="Raise --request-timeout or --idle-timeout, request fewer tokens, or add instances.",
        )
        return [*self._stop(), *self._end(error)]

    def _leave(self, _: RequestEvent, __: float) -> Sequence[Command]:
        return [*self._stop(), *self._end(CancelledByCallerError("the client disconnected"))]

    def _stop(self) -> list[Command]:
        commands: list[Command] = [Cancel(part) for part in (Part.PREFILL, Part.DECODE) if part in self._running]
        self._running.clear()
        return commands

    def _end(self, error: KvferryError | None) -> list[Command]:
        self.state = State.ENDED
        return [*self._release_source(), End(error)]


def _in_handoff(error: KvferryError) -> bool:
    return error.where.stage is Stage.HANDOFF


def _is_transient(error: KvferryError) -> bool:
    return error.reason in _RETRIED or (_in_handoff(error) and error.reason is not Reason.DEADLINE_EXCEEDED)


def _ended_early(part: Part) -> KvferryError:
    return ProtocolError(
        f"{part.value} ended without its last token", where=Where(stage=part.stage), why="its stream was closed without an error"
    )


_Act = Callable[[Attempts, RequestEvent, float], Sequence[Command]]

_STAGE_OF_STATE = {
    State.CHOOSING: Stage.ADMISSION,
    State.PREPARING: Stage.DECODE,
    State.PREFILLING: Stage.PREFILL,
    State.DECODING: Stage.DECODE,
    State.CLOSING: Stage.DECODE,
    State.WAITING: Stage.ADMISSION,
}

# What a request is waiting for in each state, for the timeout error.
_AWAITED = {
    State.CHOOSING: "a ready prefill/decode pair",
    State.PREPARING: "the decode instance to detokenize its output",
    State.PREFILLING: "the first token",
    State.DECODING: "the next token",
    State.WAITING: "its next attempt",
}

_TRANSITIONS: dict[tuple[State, type[RequestEvent]], _Act] = {
    (State.CHOOSING, Chosen): Attempts._chosen,
    (State.CHOOSING, Failed): Attempts._failed,
    (State.PREPARING, Prepared): Attempts._start_prefill,
    (State.PREPARING, Failed): Attempts._failed,
    (State.PREFILLING, DecodeReady): Attempts._start_decode,
    (State.PREFILLING, Closed): Attempts._closed_before_token,
    (State.PREFILLING, Failed): Attempts._failed,
    (State.PREFILLING, Recalled): Attempts._recall,
    (State.DECODING, Recalled): Attempts._recall,
    (State.DECODING, Decoded): Attempts._decoded,
    (State.DECODING, Closed): Attempts._stream_ended,
    (State.DECODING, Failed): Attempts._failed,
    (State.DECODING, Moved): Attempts._move,
    (State.DECODING, TookOver): Attempts._take_over,
    **{(state, Stayed): Attempts._call_off_move for state in _STAGE_OF_STATE if state is not State.CLOSING},
    (State.CLOSING, Decoded): Attempts._close,
    (State.CLOSING, Closed): Attempts._close,
    (State.CLOSING, Failed): Attempts._close,
    (State.CLOSING, TimerFired): Attempts._close,
    (State.WAITING, TimerFired): Attempts._retry,
    **{(state, DeadlinePassed): Attempts._expire for state in _STAGE_OF_STATE if state is not State.CLOSING},
    (State.CLOSING, DeadlinePassed): Attempts._close,
    **{(state, CallerLeft): Attempts._leave for state in _STAGE_OF_STATE},
}
