"""The rules that attribute failures. tests/sim/test_blame.py checks their effect on traffic."""

import pytest

from kvferry.errors import DeadlineExceededError, InternalError, InvalidRequestError, PeerUnavailableError, Stage, Where
from kvferry.router.fleet.blame import (
    AbortedError,
    EngineError,
    Ledger,
    RolloutError,
    RouterError,
    Scope,
    StoppingError,
    apply_health,
    find_scope,
)
from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.registry import Registry
from kvferry.types import Role

HANDOFF = Where(stage=Stage.HANDOFF)


@pytest.mark.parametrize(
    ("error", "scope"),
    [
        (InvalidRequestError(""), Scope.REQUEST),
        (DeadlineExceededError(""), Scope.REQUEST),
        (RouterError(""), Scope.REQUEST),
        (RolloutError("", where=HANDOFF), Scope.MODEL),
        (PeerUnavailableError("", where=HANDOFF), Scope.PAIR),
        (InternalError(""), Scope.INSTANCE),
        (apply_health(EngineError(""), is_healthy=True), Scope.UNDECIDED),
        (apply_health(EngineError(""), is_healthy=None), Scope.UNDECIDED),
        (apply_health(EngineError(""), is_healthy=False), Scope.INSTANCE),
        (apply_health(PeerUnavailableError(""), is_healthy=True), Scope.UNDECIDED),
        (apply_health(PeerUnavailableError(""), is_healthy=None), Scope.INSTANCE),
        (apply_health(AbortedError(""), is_healthy=True), Scope.REQUEST),
        (apply_health(AbortedError(""), is_healthy=None), Scope.REQUEST),
        (apply_health(AbortedError(""), is_healthy=False), Scope.INSTANCE),
        (apply_health(StoppingError(""), is_healthy=True), Scope.INSTANCE),
    ],
)
def test_each_error_is_attributed_to_the_request_the_model_an_instance_or_an_instance_pair(error, scope):
    assert find_scope(error) is scope


def test_suspension_time_doubles_until_the_instance_serves_the_same_model_successfully():
    ledger = Ledger()
    assert [ledger.note_outlier("a", "m", now) for now in (0, 0, 0.5, 1)] == [False, True, False, True]
    ledger.note_success(["a"], "other")
    assert [ledger.find_suspended("m", 2.9), ledger.find_suspended("m", 3), ledger.find_suspended("other", 2)] == [
        {"a"},
        set(),
        set(),
    ]
    ledger.note_success(["a"], "m")
    assert not ledger.note_outlier("a", "m", 2)
    ledger.expire(1000)
    assert vars(ledger) == vars(Ledger())


def test_timeouts_stop_routing_to_an_instance_only_if_other_instances_succeed():
    ledger = Ledger()
    assert not any(ledger.note_timeout(name, 0, {"a", "b"} - {name}, 5) for name in "abab")
    ledger.note_success(["b"], "m")
    assert ledger.note_timeout("a", 5, ["b"], 10)
    ledger.note_progress("a", 4)
    assert ledger.find_suspended("any", 11) == {"a"}
    ledger.note_progress("a", 6)
    assert not ledger.find_suspended("any", 11)


def test_success_resets_the_cooldown():
    registry = Registry()
    registry.set_instances([Instance("d", Role.DECODE)], 0)
    for now in range(3):
        registry.instance_failed("d", now)
    assert registry.records["d"].cooldown_until == 3
    registry.instance_succeeded("d", 4)
    registry.instance_failed("d", 5)
    assert registry.records["d"].cooldown_until == 5.25
