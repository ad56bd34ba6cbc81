"""The attempt machine under every order of events, against what must hold of any request."""

from __future__ import annotations

import copy
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import (
    ChecksumMismatchError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    OutOfBlocksError,
    OverloadedError,
    PeerUnavailableError,
    Reason,
    Stage,
    Where,
    error_class,
)
from kvferry.router.request import steps
from kvferry.router.request.lifecycle import _TRANSITIONS, FULL_SECONDS, Attempts, Rules, State
from kvferry.router.request.steps import Part

GONE = PeerUnavailableError("gone")
CHANGED = ChecksumMismatchError("changed", where=Where(Stage.HANDOFF))
STREAMING = steps.Chosen(), steps.DecodeReady(), steps.Decoded(last=False)


def machine(*events: steps.RequestEvent, deadline: float = 100.0, max_failovers: int = 0) -> Attempts:
    attempts = Attempts(Rules(deadline, max_failovers=max_failovers))
    for event in events:
        attempts.handle(event, 0)
    return attempts


def test_successful_request_chooses_instances_then_prefills_and_decodes() -> None:
    attempts = machine()
    assert attempts.start() == [steps.Choose()]
    assert attempts.handle(steps.Chosen(), 0) == [steps.StartPrefill()]
    assert attempts.handle(steps.DecodeReady(), 0) == [steps.StartDecode()]
    assert attempts.handle(steps.Closed(Part.PREFILL), 0) == []
    assert attempts.handle(steps.Decoded(last=False), 0) == [steps.Emit()]
    assert attempts.handle(steps.Decoded(last=True), 0) == [steps.Emit(), steps.Cancel(Part.DECODE), steps.End(None)]
    assert attempts.state is State.ENDED


def test_stream_that_fails_over_is_prepared_before_its_prefill() -> None:
    attempts = machine(*STREAMING, steps.Failed(Part.DECODE, GONE, resumable=True), max_failovers=1)
    assert attempts.handle(steps.TimerFired(), 0) == [steps.Choose()]
    assert attempts.handle(steps.Chosen(), 0) == [steps.Prepare()]
    assert attempts.handle(steps.Prepared(), 0) == [steps.StartPrefill()]


def test_request_that_has_finished_decoding_waits_for_the_prefill_response_before_it_ends() -> None:
    attempts = machine(*STREAMING)
    commands = attempts.handle(steps.Decoded(last=True), 0)
    assert isinstance(commands[-1], steps.StartTimer)
    assert attempts.handle(steps.Closed(Part.PREFILL), 0) == [steps.Cancel(Part.PREFILL), steps.End(None)]


@pytest.mark.parametrize("reason", Reason)
def test_only_retryable_errors_are_retried(reason: Reason) -> None:
    again = {
        Reason.PEER_UNAVAILABLE, Reason.STALE_GRANT, Reason.OUT_OF_BLOCKS, Reason.OVERLOADED, Reason.CANCELLED,
        Reason.WRONG_ROLE, Reason.VERSION_MISMATCH, Reason.LAYOUT_MISMATCH, Reason.FINGERPRINT_MISMATCH,
        Reason.CHECKSUM_MISMATCH, Reason.INTERNAL, Reason.PROTOCOL,
    }  # fmt: skip
    attempts = machine(steps.Chosen(), steps.DecodeReady())
    commands = attempts.handle(steps.Failed(Part.PREFILL, error_class(reason)("x")), 0)
    assert steps.Cancel(Part.DECODE) in commands
    assert isinstance(commands[-1], steps.StartTimer if reason in again else steps.End)


def test_internal_error_gets_exactly_one_retry_even_after_retries_for_other_errors() -> None:
    attempts = machine()
    ends = []
    for error in (OutOfBlocksError("full"), InternalError("odd"), PeerUnavailableError("gone"), InternalError("odd")):
        attempts.handle(steps.Chosen(), 0)
        ends.append(isinstance(attempts.handle(steps.Failed(Part.PREFILL, error), 0)[-1], steps.End))
        if not ends[-1]:
            attempts.handle(steps.TimerFired(), 0)
    assert ends == [False, False, False, True]


def test_request_stops_retrying_after_a_time_limit_if_the_overload_lasts() -> None:
    attempts = machine(deadline=1e9)
    now = 0.0
    ended: list[steps.Command] = []
    while not ended:
        attempts.handle(steps.Chosen(), now)
        commands = attempts.handle(steps.Failed(Part.PREFILL, OutOfBlocksError("full")), now)
        ended = [command for command in commands if isinstance(command, steps.End)]
        waits = [command.seconds for command in commands if isinstance(command, steps.StartTimer)]
        if waits:
            now += waits[0]
            attempts.handle(steps.TimerFired(), now)
    assert FULL_SECONDS <= now < FULL_SECONDS + 2


def test_time_limit_for_overload_retries_restarts_after_another_failure() -> None:
    busy = steps.Failed(Part.PREFILL, OverloadedError("busy"))
    retry = steps.TimerFired(), steps.Chosen()
    attempts = machine(steps.Chosen(), busy, *retry, steps.Failed(Part.PREFILL, GONE), *retry, deadline=1e9)
    assert isinstance(attempts.handle(busy, FULL_SECONDS)[-1], steps.StartTimer)


def test_deadline_during_an_overload_is_reported_as_that_overload() -> None:
    busy = OverloadedError("busy")
    refused = steps.Chosen(), steps.Failed(Part.PREFILL, busy)
    for events in (refused, (*refused, steps.TimerFired())):
        assert machine(*events, deadline=5).handle(steps.DeadlinePassed(), 5) == [steps.End(busy)]
    attempts = machine(*refused, steps.TimerFired(), steps.Chosen(), deadline=5)
    ended = attempts.handle(steps.DeadlinePassed(), 5)[-1]
    assert isinstance(ended, steps.End)
    assert isinstance(ended.error, DeadlineExceededError), "it had room and was too slow"


def test_failure_after_the_first_token_reaches_the_client() -> None:
    commands = machine(*STREAMING).handle(steps.Failed(Part.DECODE, GONE), 0)
    assert commands[0] == steps.Blame(Part.DECODE, GONE)
    assert steps.Cancel(Part.PREFILL) in commands
    assert commands[-1] == steps.End(GONE)


def test_corrupt_kv_transfer_is_retried() -> None:
    attempts = machine(steps.Chosen(), steps.DecodeReady())
    assert steps.Retry(Part.DECODE, CHANGED) in attempts.handle(steps.Failed(Part.DECODE, CHANGED), 0)


def test_deadline_error_names_the_stage_that_was_pending() -> None:

    def late(attempts: Attempts) -> tuple[Stage | None, str]:
        ended = copy.deepcopy(attempts).handle(steps.DeadlinePassed(), 100)[-1]
        assert isinstance(ended, steps.End)
        assert ended.error is not None
        return ended.error.where.stage, ended.error.why

    attempts = machine()
    told = [late(attempts)[1]]
    for event in (steps.Chosen(), steps.DecodeReady()):
        attempts.handle(event, 0)
        told.append(late(attempts)[1])
    assert late(attempts)[0] is Stage.PREFILL
    decoding = copy.deepcopy(attempts)
    decoding.handle(steps.Decoded(last=False), 0)
    assert late(decoding) == (Stage.DECODE, "it was waiting for the next token")
    attempts.handle(steps.Failed(Part.DECODE, CHANGED), 0)
    told.append(late(attempts)[1])
    assert told == [
        "it was waiting for a ready prefill/decode pair",
        "it was waiting for the first token",
        "it was waiting for the first token",
        f"it was waiting for its next attempt; the previous attempt failed: {CHANGED}",
    ]


def test_prefill_failure_after_decode_has_started_does_not_fail_the_request() -> None:
    attempts = machine(*STREAMING)
    assert attempts.handle(steps.Failed(Part.PREFILL, GONE), 0) == []
    assert attempts.handle(steps.Decoded(last=True), 0)[-1] == steps.End(None)


def test_event_that_is_invalid_in_the_requests_current_state_raises_and_leaves_the_state_unchanged() -> None:
    attempts = machine()
    with pytest.raises(InternalError):
        attempts.handle(steps.Prepared(), 0)
    assert attempts.state is State.CHOOSING
    assert attempts.handle(steps.Chosen(), 0) == [steps.StartPrefill()]


ERRORS = [
    GONE,
    OutOfBlocksError("full"),
    InternalError("defect"),
    PeerUnavailableError("cut", where=Where(Stage.HANDOFF)),
    CHANGED,
]


@given(st.integers(), st.integers(0, 2))
def test_invariants_hold_for_any_order_of_events(seed: int, max_failovers: int) -> None:
    """A world that answers commands truthfully and otherwise as it likes, until the end."""
    chance = random.Random(seed)
    world = World(machine(max_failovers=max_failovers), chance)
    world.run()


class World:
    """What runs, and what the client has; checks each command against it."""

    def __init__(self, attempts: Attempts, chance: random.Random) -> None:
        self.attempts = attempts
        self.chance = chance
        self.now = 0.0
        self.possible: list[steps.RequestEvent] = []
        self.running: set[Part] = set()
        self.has_sent_decode = False
        self.num_outputs = 0  # Of the current attempt.
        self.num_emitted = 0
        self.ended = False

    def run(self) -> None:
        self.obey(self.attempts.start())
        for _ in range(500):
            if self.ended:
                break
            self.now += self.chance.choice([0.0, 0.1, 1.0])
            self.obey(self.attempts.handle(self.next_event(), self.now))
            self.attempts.check_invariants()
        else:
            self.obey(self.attempts.handle(steps.DeadlinePassed(), self.now))
        assert self.ended
        assert not self.running
        with pytest.raises(InternalError):
            self.attempts.handle(steps.CallerLeft(), self.now)

    def next_event(self) -> steps.RequestEvent:
        if self.chance.random() < 0.02:
            return steps.CallerLeft() if self.chance.random() < 0.5 else steps.DeadlinePassed()
        choices: list[steps.RequestEvent] = list(self.possible)
        if Part.PREFILL in self.running:
            if not self.has_sent_decode:
                choices += [steps.DecodeReady(), steps.DecodeReady()]
            choices += [steps.Closed(Part.PREFILL), steps.Failed(Part.PREFILL, self.error())]
        if Part.DECODE in self.running:
            choices += [steps.Decoded(last=False), steps.Decoded(last=True), steps.Closed(Part.DECODE)]
            choices.append(steps.Failed(Part.DECODE, self.error(), resumable=self.chance.random() < 0.8))
        event = choices[self.chance.randrange(len(choices))]
        self.happened(event)
        return event

    def error(self) -> KvferryError:
        return self.chance.choice(ERRORS)

    def happened(self, event: steps.RequestEvent) -> None:
        self.possible = []
        match event:
            case steps.Decoded():
                self.num_outputs += 1
                if event.last:
                    self.running.discard(Part.DECODE)
            case steps.Closed(part) | steps.Failed(part):
                self.running.discard(part)
            case _:
                pass

    def obey(self, commands: list[steps.Command]) -> None:
        for command in commands:
            assert not self.ended, "a command after the end"
            match command:
                case steps.Choose():
                    self.possible = [steps.Chosen(), steps.Chosen(aggregated=True), steps.Failed(Part.CHOICE, GONE)]
                case steps.Prepare():
                    assert self.attempts.num_failovers
                    self.possible = [steps.Prepared(), steps.Prepared(), steps.Failed(Part.PREPARE, self.error())]
                case steps.StartPrefill():
                    self.running.add(Part.PREFILL)
                case steps.StartDecode():
                    self.has_sent_decode = True
                    self.running.add(Part.DECODE)
                case steps.StartTimer():
                    self.possible = [steps.TimerFired()]
                case steps.Cancel(part):
                    self.running.discard(part)
                case steps.Retry():
                    assert command.resumes == bool(self.num_outputs), "an attempt with output must be resumed, and no other"
                    assert not self.running
                    self.has_sent_decode = False
                    self.num_outputs = 0
                    self.num_emitted = 0
                case steps.End(error):
                    assert error is not None or self.num_outputs
                    self.ended = True
                case steps.Emit():
                    self.num_emitted += 1
                    assert self.num_emitted == self.num_outputs, "a token twice, or one left out"
                case steps.Blame():
                    pass


def test_every_state_handles_a_disconnect_and_the_deadline() -> None:
    for state in State:
        for event in (steps.CallerLeft, steps.DeadlinePassed):
            assert ((state, event) in _TRANSITIONS) == (state is not State.ENDED)
