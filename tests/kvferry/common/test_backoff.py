"""Exponential backoff."""

from kvferry.common.backoff import Backoff, compute_delay, double_delay
from kvferry.launch.restart import RestartPolicy


def test_backoff_delay_doubles_up_to_its_limit():
    expected = [0.5, 1, 2, 4, 5, 5]
    assert [compute_delay(count, 0.5, 5) for count in range(1, 7)] == expected
    assert [double_delay(previous, 0.5, 5) for previous in [0, *expected[:-1]]] == expected


def test_a_process_is_still_restarted_after_thousands_of_crashes():
    policy = RestartPolicy()
    decisions = [policy.ended(1, 0.0) for _ in range(2000)]
    assert decisions[-1] == decisions[100]


def test_pauses_double_while_failures_recur_and_start_over_after_a_quiet_time():
    backoff = Backoff()
    assert [backoff.choose_pause(now, 1, 5) for now in (100, 101, 104, 112, 118, 128)] == [1, 2, 4, 5, 5, 1]
