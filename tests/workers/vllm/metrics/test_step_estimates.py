"""The estimate of a step's time, against an engine whose steps follow a known curve."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.steps import StepTotals
from kvferry.workers.vllm.metrics.step_estimates import StepEstimator
from kvferry.workers.vllm.metrics.step_work import count_pairs

STEPS = st.tuples(st.integers(2, 8192), st.integers(0, 100_000))


def describe(num_tokens, num_earlier, extra_seconds=0.0):
    num_pairs = count_pairs(num_tokens, num_earlier)
    seconds = 0.005 + 2.5e-5 * num_tokens + 8e-10 * num_pairs + extra_seconds
    return StepTotals(1, seconds, num_prompt_tokens=num_tokens, num_pairs=num_pairs)


def estimate(earlier, step):
    estimator = StepEstimator()
    for each in earlier:
        estimator.add(each)
    return estimator.estimate(step.num_prompt_tokens, step.num_pairs)


@given(st.lists(STEPS), STEPS)
def test_estimate_never_exceeds_the_real_time(earlier, work):
    step = describe(*work)
    assert estimate([describe(*each) for each in earlier], step) <= step.seconds * (1 + 1e-9)


def test_chunks_of_a_cold_prompt_predict_its_next_turn():
    chunks = [describe(8192, start) for start in range(0, 100_000, 8192)]
    turn = describe(2000, 100_000)
    assert estimate(chunks, turn) == pytest.approx(turn.seconds, rel=0.12)


def test_step_that_compiled_a_kernel_is_ignored():
    turn = describe(2000, 32_000)
    assert estimate([turn, turn, describe(2000, 32_000, 5.0)], turn) == turn.seconds
