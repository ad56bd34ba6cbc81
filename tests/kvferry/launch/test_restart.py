"""Restarts: doubling, bounded, forgotten after a settled life, and none where it cannot help."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvferry.launch.restart import GiveUp, RestartAfter, RestartPolicy


def test_restart_delay_doubles_up_to_its_maximum() -> None:
    policy = RestartPolicy()
    delays = [policy.ended(-9, 1.0) for _ in range(7)]
    assert delays == [RestartAfter(s) for s in (0.5, 1, 2, 4, 8, 10, 10)]


def test_long_uptime_resets_the_restart_delay() -> None:
    policy = RestartPolicy()
    for _ in range(4):
        policy.ended(1, 1.0)
    assert policy.ended(1, 31.0) == RestartAfter(0.5)
    assert policy.ended(1, 1.0) == RestartAfter(1.0)


def test_drained_process_is_always_restarted_at_once() -> None:
    policy = RestartPolicy()
    assert [policy.ended(0, 1.0) for _ in range(9)] == [RestartAfter(0.5)] * 9
    assert policy.ended(1, 1.0) == RestartAfter(0.5)


@given(st.lists(st.tuples(st.sampled_from([-9, -15, 0, 1, 2, 3]), st.floats(0, 100)), max_size=30))
def test_process_that_exits_with_a_usage_error_is_restarted_only_if_it_has_run_before(lives: list[tuple[int, float]]) -> None:
    policy = RestartPolicy()
    policy.ended(-9, 1.0)
    assert policy.ended(2, 1.0) == GiveUp()
    assert policy.ended(2, 31.0) == GiveUp(), "it only took long to start"
    policy.ended(-9, 31.0)
    for status, lived in lives:
        outcome = policy.ended(status, lived)
        assert isinstance(outcome, RestartAfter)
        assert 0 < outcome.seconds <= 10
