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


def machine(*, needs_decode: bool = True, streams: bool = True, deadline: float = 100.0) -> Attempts:
    return Attempts(Rules(needs_decode=needs_decode, streams=streams, deadline=deadline))


def test_successful_request_chooses_instances_then_reserves_decode_blocks_then_prefills_and_decodes() -> None:
    attempts = machine()
    assert attempts.start() == [steps.Choose()]
    assert attempts.handle(steps.Chosen(), 0) == [steps.OpenGrant()]
    assert attempts.handle(steps.Granted(), 0) == [steps.StartPrefill()]
    assert attempts.handle(steps.FirstToken(last=False, token=7), 0) == [steps.StartDecode(), steps.Emit()]
    assert attempts.handle(steps.Reported(), 0) == []
    assert attempts.handle(steps.Closed(Part.PREFILL), 0) == []
    assert attempts.handle(steps.Decoded(last=False), 0) == [steps.Emit()]
    assert attempts.handle(steps.Decoded(last=True), 0) == [steps.Emit(), steps.Cancel(Part.DECODE), steps.End(None)]
    assert attempts.state is State.ENDED


def test_decode_engine_that_allocates_its_own_blocks_is_prepared_before_prefill_only_on_failover() -> None:
    attempts = Attempts(Rules(needs_decode=True, streams=True, deadline=100, max_failovers=1, needs_grant=False))
    assert attempts.handle(steps.Chosen(), 0) == [steps.StartPrefill()]
    for event in (steps.DecodeReady(), steps.Decoded(last=False), steps.Failed(Part.DECODE, GONE, resumable=True)):
        attempts.handle(event, 0)
    assert attempts.handle(steps.TimerFired(), 0) == [steps.Choose()]
    assert attempts.handle(steps.Chosen(), 0) == [steps.OpenGrant()]


def test_single_token_request_runs_only_prefill_and_reserves_no_decode_blocks() -> None:
    attempts = machine(needs_decode=False)
    assert attempts.handle(steps.Chosen(), 0) == [steps.StartPrefill()]
    assert attempts.handle(steps.FirstToken(last=True, token=7), 0) == [steps.Emit(), steps.Cancel(Part.PREFILL), steps.End(None)]


def test_request_that_has_finished_decoding_waits_for_the_kv_transfer_report_before_it_ends() -> None:
    attempts = machine()
    for event in (steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7)):
        attempts.handle(event, 0)
    commands = attempts.handle(steps.Decoded(last=True), 0)
    assert isinstance(commands[-1], steps.StartTimer)
    assert attempts.handle(steps.Reported(), 0) == [steps.Cancel(Part.PREFILL), steps.End(None)]


@pytest.mark.parametrize("reason", Reason)
def test_only_retryable_errors_are_retried(reason: Reason) -> None:
    again = {
        Reason.PEER_UNAVAILABLE, Reason.STALE_GRANT, Reason.OUT_OF_BLOCKS, Reason.OVERLOADED, Reason.CANCELLED,
        Reason.WRONG_ROLE, Reason.VERSION_MISMATCH, Reason.LAYOUT_MISMATCH, Reason.FINGERPRINT_MISMATCH,
        Reason.CHECKSUM_MISMATCH, Reason.INTERNAL, Reason.PROTOCOL,
    }  # fmt: skip
    attempts = machine()
    attempts.handle(steps.Chosen(), 0)
    attempts.handle(steps.Granted(), 0)
    commands = attempts.handle(steps.Failed(Part.PREFILL, error_class(reason)("x")), 0)
    assert any(isinstance(command, steps.Revoke) for command in commands)
    assert isinstance(commands[-1], steps.StartTimer if reason in again else steps.End)


def test_internal_error_gets_exactly_one_retry_even_after_retries_for_other_errors() -> None:
    attempts = machine()
    ends = []
    for error in (OutOfBlocksError("full"), InternalError("odd"), PeerUnavailableError("gone"), InternalError("odd")):
        attempts.handle(steps.Chosen(), 0)
        ends.append(isinstance(attempts.handle(steps.Failed(Part.GRANT, error), 0)[-1], steps.End))
        if not ends[-1]:
            attempts.handle(steps.TimerFired(), 0)
    assert ends == [False, False, False, True]


def test_request_stops_retrying_after_a_time_limit_if_the_kv_pool_stays_full() -> None:
    attempts = machine(deadline=1e9)
    now = 0.0
    ended: list[steps.Command] = []
    while not ended:
        attempts.handle(steps.Chosen(), now)
        commands = attempts.handle(steps.Failed(Part.GRANT, OutOfBlocksError("full")), now)
        ended = [command for command in commands if isinstance(command, steps.End)]
        waits = [command.seconds for command in commands if isinstance(command, steps.StartTimer)]
        if waits:
            now += waits[0]
            attempts.handle(steps.TimerFired(), now)
    assert FULL_SECONDS <= now < FULL_SECONDS + 2


def test_time_limit_for_overload_retries_restarts_once_the_decode_instance_has_reserved_blocks() -> None:
    attempts = machine(deadline=1e9)
    for event in (steps.Chosen(), steps.Failed(Part.GRANT, OutOfBlocksError("full")), steps.TimerFired(), steps.Chosen()):
        attempts.handle(event, 0)
    attempts.handle(steps.Granted(), 1)
    commands = attempts.handle(steps.Failed(Part.PREFILL, OverloadedError("busy")), 1 + FULL_SECONDS)
    assert isinstance(commands[-1], steps.StartTimer)


def test_reserving_decode_blocks_does_not_reset_the_retry_timeout_for_an_overloaded_prefill_worker() -> None:
    attempts = machine(deadline=1e9)
    busy = steps.Failed(Part.PREFILL, OverloadedError("busy"))
    for now in (0.0, FULL_SECONDS - 1):
        attempts.handle(steps.Chosen(), now)
        attempts.handle(steps.Granted(), now)
        assert isinstance(attempts.handle(busy, now)[-1], steps.StartTimer)
        attempts.handle(steps.TimerFired(), now)
    attempts.handle(steps.Chosen(), FULL_SECONDS)
    attempts.handle(steps.Granted(), FULL_SECONDS)
    assert isinstance(attempts.handle(busy, FULL_SECONDS)[-1], steps.End)


def test_deadline_during_a_full_pool_is_reported_as_out_of_blocks() -> None:
    full = OutOfBlocksError("full")
    for events in ((), (steps.TimerFired(),), (steps.TimerFired(), steps.Chosen())):
        attempts = machine(deadline=5)
        for event in (steps.Chosen(), steps.Failed(Part.GRANT, full), *events):
            attempts.handle(event, 1)
        assert attempts.handle(steps.DeadlinePassed(), 5) == [steps.End(full)]
    attempts = machine(deadline=5)
    for event in (steps.Chosen(), steps.Failed(Part.GRANT, full), steps.TimerFired(), steps.Chosen(), steps.Granted()):
        attempts.handle(event, 1)
    ended = attempts.handle(steps.DeadlinePassed(), 5)[-1]
    assert isinstance(ended, steps.End)
    assert isinstance(ended.error, DeadlineExceededError), "it had room and was too slow"


def test_failure_after_the_first_token_reaches_the_client() -> None:
    attempts = machine()
    for event in (steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7)):
        attempts.handle(event, 0)
    commands = attempts.handle(steps.Failed(Part.DECODE, GONE), 0)
    assert commands[0] == steps.Blame(Part.DECODE, GONE)
    assert steps.Cancel(Part.PREFILL) in commands
    assert commands[-1] == steps.End(GONE)


def resumed(attempts: Attempts) -> None:
    """The client has token 7, whose prompt's pages arrived changed; the next attempt computes."""
    for event in (steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7)):
        attempts.handle(event, 0)
    commands = attempts.handle(steps.Failed(Part.DECODE, CHANGED), 0)
    assert steps.Retry(Part.DECODE, CHANGED) in commands
    for following in (steps.TimerFired(), steps.Chosen(), steps.Granted()):
        attempts.handle(following, 1)


def test_stream_with_corrupted_pages_resumes_after_the_token_already_sent() -> None:
    attempts = machine()
    resumed(attempts)
    assert attempts.handle(steps.FirstToken(last=False, token=7), 1) == [steps.StartDecode()]
    assert attempts.handle(steps.Decoded(last=False), 1) == [steps.Emit()]
    # What may end a stream elsewhere ends this one too.
    assert attempts.handle(steps.Failed(Part.DECODE, GONE), 1)[-1] == steps.End(GONE)


def test_request_that_recomputes_corrupted_kv_is_retried_after_further_failures() -> None:
    attempts = machine()
    resumed(attempts)
    assert isinstance(attempts.handle(steps.Failed(Part.PREFILL, GONE), 1)[-1], steps.StartTimer)
    for event in (steps.TimerFired(), steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7)):
        attempts.handle(event, 2)
    assert isinstance(attempts.handle(steps.Failed(Part.DECODE, CHANGED), 2)[-1], steps.StartTimer)


@pytest.mark.parametrize("first", [steps.FirstToken(last=False, token=8), steps.FirstToken(last=True, token=7)])
def test_stream_fails_if_the_recomputed_first_token_differs(first: steps.FirstToken) -> None:
    attempts = machine()
    resumed(attempts)
    commands = attempts.handle(first, 1)
    assert not [command for command in commands if isinstance(command, (steps.Emit, steps.StartDecode))]
    assert any(isinstance(command, steps.Revoke) for command in commands)
    assert isinstance(commands[-1], steps.End)
    assert isinstance(commands[-1].error, ChecksumMismatchError)


def test_deadline_error_names_the_stage_that_was_pending() -> None:

    def late(attempts: Attempts) -> tuple[Stage | None, str]:
        ended = copy.deepcopy(attempts).handle(steps.DeadlinePassed(), 100)[-1]
        assert isinstance(ended, steps.End)
        assert ended.error is not None
        return ended.error.where.stage, ended.error.why

    attempts = machine()
    told = [late(attempts)[1]]
    for event in (steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7)):
        attempts.handle(event, 0)
        told.append(late(attempts)[1])
    assert late(attempts)[0] is Stage.HANDOFF
    decoding = copy.deepcopy(attempts)
    decoding.handle(steps.Decoded(last=False), 0)
    assert late(decoding) == (Stage.DECODE, "it was waiting for the next token")
    attempts.handle(steps.Failed(Part.DECODE, CHANGED), 0)
    told.append(late(attempts)[1])
    assert told == [
        "it was waiting for a ready prefill/decode pair",
        "it was waiting for KV blocks on the decode instance",
        "it was waiting for the first token",
        "it was waiting for the KV transfer",
        f"it was waiting for its next attempt; the previous attempt failed: {CHANGED}",
    ]


def test_prefill_failure_after_decode_has_started_does_not_fail_the_request() -> None:
    attempts = machine()
    for event in (steps.Chosen(), steps.Granted(), steps.FirstToken(last=False, token=7), steps.Decoded(last=False)):
        attempts.handle(event, 0)
    assert attempts.handle(steps.Failed(Part.PREFILL, GONE), 0) == []
    assert attempts.handle(steps.Decoded(last=True), 0)[-1] == steps.End(None)


def test_event_that_is_invalid_in_the_requests_current_state_raises_and_leaves_the_state_unchanged() -> None:
    attempts = machine()
    with pytest.raises(InternalError):
        attempts.handle(steps.Granted(), 0)
    assert attempts.state is State.CHOOSING
    assert attempts.handle(steps.Chosen(), 0) == [steps.OpenGrant()]


ERRORS = [
    GONE,
    OutOfBlocksError("full"),
    InternalError("defect"),
    PeerUnavailableError("cut", where=Where(Stage.HANDOFF)),
    CHANGED,
]


@given(st.integers(), st.booleans(), st.booleans())
def test_invariants_hold_for_any_order_of_events(seed: int, needs_decode: bool, streams: bool) -> None:
    """A world that answers commands truthfully and otherwise as it likes, until the end."""
    chance = random.Random(seed)
    world = World(machine(needs_decode=needs_decode, streams=streams), chance, streams=streams)
    world.run()


class World:
    """What runs, and what the client has; checks each command against it."""

    def __init__(self, attempts: Attempts, chance: random.Random, *, streams: bool) -> None:
        self.attempts = attempts
        self.chance = chance
        self.streams = streams
        self.now = 0.0
        self.possible: list[steps.RequestEvent] = []
        self.running: set[Part] = set()
        self.grant_open = False
        self.tokens = 0
        self.seen = 0  # tokens that a client who gets them as they come has
        self.decoded = False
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
        assert not self.grant_open
        assert not self.running
        with pytest.raises(InternalError):
            self.attempts.handle(steps.CallerLeft(), self.now)

    def next_event(self) -> steps.RequestEvent:
        if self.chance.random() < 0.02:
            return steps.CallerLeft() if self.chance.random() < 0.5 else steps.DeadlinePassed()
        choices: list[steps.RequestEvent] = list(self.possible)
        if Part.PREFILL in self.running:
            if not self.tokens:
                first: list[steps.RequestEvent] = [steps.FirstToken(last=False, token=7), steps.FirstToken(last=False, token=7)]
                choices += [*first, steps.FirstToken(last=True, token=7), steps.Closed(Part.PREFILL)]
            else:
                choices += [steps.Reported(), steps.Closed(Part.PREFILL)]
            choices.append(steps.Failed(Part.PREFILL, self.error()))
        if Part.DECODE in self.running:
            choices += [steps.Decoded(last=False), steps.Decoded(last=True), steps.Closed(Part.DECODE)]
            choices.append(steps.Failed(Part.DECODE, self.error()))
        event = choices[self.chance.randrange(len(choices))]
        self.happened(event)
        return event

    def error(self) -> KvferryError:
        return self.chance.choice(ERRORS)

    def happened(self, event: steps.RequestEvent) -> None:
        self.possible = []
        match event:
            case steps.Granted():
                self.grant_open = True
            case steps.FirstToken():
                self.tokens += 1
            case steps.Decoded():
                self.tokens += 1
                self.decoded = True
                self.grant_open = False
                if event.last:
                    self.running.discard(Part.DECODE)
            case steps.Reported():
                self.running.discard(Part.PREFILL)
            case steps.Closed(part) | steps.Failed(part):
                self.running.discard(part)
            case _:
                pass

    def obey(self, commands: list[steps.Command]) -> None:
        for command in commands:
            assert not self.ended, "a command after the end"
            match command:
                case steps.Choose():
                    self.possible = [steps.Chosen(), steps.Chosen(), steps.Failed(Part.CHOICE, GONE)]
                case steps.OpenGrant():
                    assert not self.grant_open
                    self.possible = [steps.Granted(), steps.Granted(), steps.Failed(Part.GRANT, self.error())]
                case steps.StartPrefill():
                    self.running.add(Part.PREFILL)
                case steps.StartDecode():
                    assert self.grant_open
                    self.running.add(Part.DECODE)
                case steps.StartTimer():
                    self.possible = [steps.TimerFired()]
                case steps.Cancel(part):
                    self.running.discard(part)
                case steps.Revoke():
                    assert self.grant_open
                    assert not self.decoded
                    self.grant_open = False
                case steps.Retry():
                    changed = command.error is CHANGED and not self.decoded
                    assert changed or not (self.streams and self.tokens), "a second attempt after the client has seen a token"
                    assert not self.running
                    self.tokens = 0
                    self.decoded = False
                case steps.End(error):
                    assert error is not None or self.tokens
                    self.ended = True
                case steps.Emit():
                    self.seen += 1
                    assert not self.streams or self.seen == self.tokens, "a token twice, or one left out"
                case steps.Blame():
                    pass


def test_every_state_handles_a_disconnect_and_the_deadline() -> None:
    for state in State:
        for event in (steps.CallerLeft, steps.DeadlinePassed):
            assert ((state, event) in _TRANSITIONS) == (state is not State.ENDED)
