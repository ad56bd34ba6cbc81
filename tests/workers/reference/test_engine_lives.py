"""How the engine's sequences wait, end, fail and are cancelled."""

import asyncio
import contextlib

import pytest

from kvferry.common.protocol.generation import FinishReason, SamplingParams
from kvferry.errors import InternalError
from kvferry.workers.reference.scheduler import Sequence
from tests.workers.reference.engine_rig import compute, list_ids, stepping
from tests.workers.reference.rig import EOS, ScriptedModel, wait_for


@pytest.fixture
def model():
    return ScriptedModel()


def create_sequence(num_prompt_tokens=20, num_output_tokens=20, token_id=7):
    return Sequence([token_id] * num_prompt_tokens, SamplingParams(num_prompt_tokens + num_output_tokens))


async def cancel(task):
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(
    ("params", "expected", "finish"),
    [
        (SamplingParams(2), [5], FinishReason.LENGTH),
        (SamplingParams(4), [5, 6, 7], FinishReason.LENGTH),
        (SamplingParams(5), [5, 6, 7, EOS], FinishReason.STOP),
        (SamplingParams(6, ignore_eos=True), [5, 6, 7, EOS, 5], FinishReason.LENGTH),
        (SamplingParams(9, ignore_eos=True, stop_token_ids=(6,)), [5, 6], FinishReason.STOP),
        (SamplingParams(9, stop_token_ids=(5,)), [5], FinishReason.STOP),
    ],
)
async def test_generation_ends_at_its_length_or_a_stop_token(model, params, expected, finish):
    model.answer = [5, 6, 7]
    async with stepping(model) as engine:
        tokens = await compute(engine, Sequence([1], params))
    assert list_ids(tokens) == expected
    assert [each.finish for each in tokens] == [None] * (len(expected) - 1) + [finish]


@pytest.mark.parametrize("length", [8, 20, 21, 33])
async def test_step_is_abandoned_when_its_only_sequence_is_cancelled(model, length):
    model.pause_at = length
    async with stepping(model, chunk_tokens=8) as engine:
        task = asyncio.create_task(compute(engine, create_sequence()))
        await wait_for(model.paused.is_set, "the step runs")
        await cancel(task)
        assert not model.paused.is_set()
        model.pause_at = None
        assert len(await compute(engine, create_sequence())) == 20


async def test_cancelled_sequence_keeps_its_blocks_until_a_shared_step_has_ended(model):
    async with stepping(model, chunk_tokens=64) as engine:
        expected = await compute(engine, create_sequence())
        model.pause_at = 25
        leaving = create_sequence(token_id=8)
        kept, cancelled = (asyncio.create_task(compute(engine, each)) for each in (create_sequence(), leaving))
        await wait_for(model.paused.is_set, "the step runs")
        for _ in range(2):
            cancelled.cancel()
            await asyncio.sleep(0.02)
        assert leaving.blocks
        model.pause_at = None
        assert await kept == expected
        assert cancelled.cancelled()


async def test_waiting_and_preempted_sequences_can_be_cancelled(model):
    model.pause_at = 20
    first, preempted, waiting = (create_sequence(15, 10, token_id) for token_id in (1, 2, 3))
    async with stepping(model, num_blocks=2, chunk_tokens=64) as engine:
        tasks = [asyncio.create_task(compute(engine, each)) for each in (first, preempted, waiting)]
        await wait_for(model.paused.is_set, "the first sequence has both blocks")
        assert list(engine.scheduler.waiting) == [preempted, waiting]
        assert len(preempted.token_ids) > 15
        await cancel(tasks[1])
        await cancel(tasks[2])
        model.pause_at = None
        assert len(await tasks[0]) == 10


async def test_only_running_sequence_waits_for_the_blocks_of_one_that_is_receiving(model):
    async with stepping(model, num_blocks=3) as engine:
        expected = await compute(engine, create_sequence())
        async with engine.allocate(create_sequence(16)):
            task = asyncio.create_task(compute(engine, create_sequence()))
            await wait_for(lambda: engine.scheduler.waiting, "it is preempted")
        assert await task == expected


async def test_error_in_a_step_ends_only_its_own_sequences(model):
    model.fail_at = [20]
    async with stepping(model, chunk_tokens=20) as engine:
        requests = [compute(engine, create_sequence()) for _ in range(2)]
        error, tokens = await asyncio.gather(*requests, return_exceptions=True)
    assert isinstance(error, InternalError)
    assert "a planted fault" in error.why
    assert len(tokens) == 20


async def test_idle_engine_runs_no_steps(model):
    async with stepping(model) as engine:
        await compute(engine, create_sequence(num_output_tokens=3))
        await asyncio.sleep(0.05)
        assert engine.num_steps == 3
