"""Two real vLLM instances of role ``both`` share a burst as behind a balancer. Then one becomes slow, and one computes NaN."""

import asyncio
import contextlib
from functools import partial

import pytest

from tests.support.prompt_rewrites import check_rewrites
from tests.vllm.support.checks.computed_tokens import check_causes
from tests.vllm.support.checks.withdrawal import check_withdrawal
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.paced_pool import NUM_SLOTS, STEP_SECONDS, PacedPool, read_report, set_pace
from tests.vllm.support.pools import Routers
from tests.vllm.support.traffic import Stream, check_tokens, wait_for_tokens, wait_until

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

NUM_TOKENS = 24


async def count_burst_steps(pool, http):
    """Send more streams than one batch holds. Return the steps of the busiest engine, which are the burst's duration."""

    async def read_steps():
        return [await each.read_metric("iteration_tokens_total_count") for each in pool.instances]

    before = await read_steps()
    await asyncio.gather(*(Stream(tuple(each), NUM_TOKENS).read(http) for each in make_prompts("burst", NUM_SLOTS + 6, 40)))
    return max(new - old for new, old in zip(await read_steps(), before, strict=True))


async def check_waiting_attempts(instance):
    """The first request has one sample more than the batch has slots, so it has started although the second waits behind it."""

    async def send(attempt_id, num_samples):
        body = {"model": "tiny", "prompt": [5, 6], "n": num_samples, "max_tokens": 10, "ignore_eos": True}
        response = await instance.http.post("/v1/completions", json=body | {"kv_transfer_params": {"attempt_id": attempt_id}})
        assert response.status_code == 200, response.text

    async with asyncio.TaskGroup() as group:
        group.create_task(send("started", NUM_SLOTS + 1))
        await wait_until(partial(instance.read_metric, "num_requests_waiting"), "the batch is full")
        second = group.create_task(send("waiting", 2))
        while "waiting" not in (named := (await read_report(instance)).waiting_attempts):
            assert not second.done()
    assert named == {"waiting"}


async def check_move(pool, http):
    [prompt] = make_prompts("moving", 1, 40)
    stream = Stream(tuple(prompt), 960)
    async with asyncio.TaskGroup() as group:
        group.create_task(stream.read(http))
        await wait_for_tokens(stream, 4)
        [source] = [each for each in pool.instances if await each.read_metric("num_requests_running")]
        num_received = sum(await pool.read_counters("kvferry_received_prompts"))
        await set_pace(source, slowdown=6)
        await wait_until(Routers([http]).count_moves, "the stream has moved")
        await wait_for_tokens(stream, len(stream.tokens) + 8)
        stream.is_abandoned = True
    assert sum(await pool.read_counters("kvferry_received_prompts")) > num_received
    await set_pace(source, slowdown=0)
    await check_tokens(source, [stream])


@pytest.mark.vllm_ci
async def test_burst_takes_the_steps_of_a_balancer_and_a_stream_leaves_a_slow_instance(tmp_path):
    async with contextlib.aclosing(PacedPool(tmp_path, PYTHON, ["", ""])) as pool:
        await pool.resize(2)
        async with pool.balancing() as http:
            theirs = await count_burst_steps(pool, http)
        for instance in pool.instances:
            steps = (await read_report(instance)).steps[4]  # These have 8 to 15 sequences.
            assert steps.num_generated == steps.num_sequences
            assert steps.seconds / steps.num_steps > 0.8 * STEP_SECONDS
        await check_waiting_attempts(pool.instances[0])
        async with pool.routing() as http:
            ours = await count_burst_steps(pool, http)
            print(f"the burst took {ours:.0f} steps, and {theirs:.0f} behind nginx")
            # Arrivals spread over a few steps. A stream that had to wait for a slot would add all of its own.
            assert ours < theirs + NUM_TOKENS / 2
            if IS_OFFICIAL:  # Only vLLM's V2 model runner records the trails that moves need.
                await check_move(pool, http)
        async with pool.routing() as http:
            await check_causes(pool, http)
        await asyncio.to_thread(check_rewrites, pool.instances[0].url, "vllm")
        await check_withdrawal(pool)
