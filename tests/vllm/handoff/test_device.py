"""Real vLLM on the emulated device, with a staging pool of a tenth of its KV cache and a store."""

import asyncio
import random

import pytest
import pytest_asyncio

from tests.support.daemons import eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.device_pair import device_pair
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

NUM_BLOCKS = 80
BLOCK_TOKENS = 32
BLOCK_BYTES = 3 * 2 * 2 * BLOCK_TOKENS * 32 * 4


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def pair(tmp_path_factory):
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("device")
    model = tiny_llama(folder / "model", head_dim=32)
    options = {"overrides": {"num_gpu_blocks_override": NUM_BLOCKS}, "staging_bytes": NUM_BLOCKS // 10 * BLOCK_BYTES}
    async with device_pair(PYTHON, model, folder, BLOCK_TOKENS, "--store-bytes=64MiB", **options) as engines:
        assert "staging pool ready: blocks=8 " in engines.decode.log.read_text()
        yield engines


def draw_prompts(seed, count, lengths):
    rng = random.Random(seed)
    return [rng.choices(range(VOCAB_SIZE), k=rng.choice(lengths)) for _ in range(count)]


async def compute_expected(pair, prompts, max_tokens):
    """Compute responses on one engine, few enough at a time to avoid preemption. The salt hides their KV from other requests."""
    answers = []
    for first in range(0, len(prompts), 3):
        answers += await asyncio.gather(
            *(pair.prefill.ask(each, max_tokens, salt="expected") for each in prompts[first : first + 3])
        )
    return [answer.tokens for answer in answers]


def count_lines(engine, text):
    return engine.log.read_text().count(text)


async def require_clean(pair):
    await eventually(pair.all_free, "all blocks are free", 60)
    for engine in (pair.prefill, pair.decode):
        for text in ("copied a free block", "hand-off failed", "without the KV store", "never retrieved"):
            assert not count_lines(engine, text), text


async def test_output_tokens_stay_correct_under_aborts_and_preemption(pair):
    """Every prompt exceeds the pool. Four of them fill the KV cache, so growing responses force preemptions."""
    prompts = draw_prompts(1, 8, range(600, 608))
    expected = await compute_expected(pair, prompts, 80)

    async def abort(index, prompt):
        engine, params = (pair.decode, await pair.compute(prompt)) if index % 2 else (pair.prefill, {"do_remote_decode": True})
        asking = asyncio.create_task(engine.ask(prompt, 80 if index % 2 else 1, params, f"aborted{index}"))
        for _ in range(2 + index // 2):
            await engine.held_blocks()  # takes one step
        engine.abort(f"aborted{index}")
        if (answer := await asking).params:  # The prefill finished first.
            await pair.decode.ask(prompt, 1, answer.params)

    async def abort_some():
        for index, prompt in enumerate(draw_prompts(2, 8, [900])):
            await abort(index, prompt)

    *answers, _ = await asyncio.gather(*(pair.ask(prompt, 80) for prompt in prompts), abort_some())
    assert [answer.tokens for answer in answers] == expected
    assert count_lines(pair.decode, "emulated device: loaded") >= len(prompts)

    # Prefill first, so that the decode instance gets all requests at once however slow the machine is.
    await require_clean(pair)
    pair.decode.forget()
    params = [await pair.compute(prompt) for prompt in prompts[:4]]
    answers = await asyncio.gather(*(pair.decode.ask(prompt, 80, each) for prompt, each in zip(prompts, params, strict=False)))
    assert [answer.tokens for answer in answers] == expected[:4]
    assert count_lines(pair.decode, "emulated device: preempted")
    await require_clean(pair)


async def test_preempted_prefill_hands_off_correct_kv(pair):
    prompts = draw_prompts(3, 2, [780])
    expected = await compute_expected(pair, prompts, 12)
    for index, prompt in enumerate(prompts):
        params = {"do_remote_decode": True, "preempt_after": 256 * (index + 1)}
        prefill = await pair.prefill.ask(prompt, 1, params, f"victim{index}")
        assert count_lines(pair.prefill, f"preempted victim{index}")
        assert (await pair.decode.ask(prompt, 12, prefill.params)).tokens == expected[index]
    await require_clean(pair)


async def test_concurrent_handoffs_that_exceed_the_staging_pool_all_give_correct_tokens(pair):
    known, *prompts = draw_prompts(4, 9, range(300, 700))
    expected = await compute_expected(pair, prompts, 12)
    params = await pair.compute(known)
    await pair.decode.ask(known, 1, params)
    num_loaded = count_lines(pair.decode, "emulated device: loaded")
    answers = await asyncio.gather(*(pair.ask_at_once(prompt, 12, params) for prompt in prompts))
    assert [answer.tokens for answer in answers] == expected
    assert count_lines(pair.decode, "emulated device: loaded") == num_loaded + len(prompts)
    await require_clean(pair)


@pytest.mark.parametrize("source", ["cache", "store", "chunks"])
async def test_prefix_kv_reaches_decode_before_the_last_prefill_step_runs(pair, source, tmp_path):
    """The prefix is two steps long, and twice the staging pool."""
    [prompt] = draw_prompts(source, 1, [17 * BLOCK_TOKENS + 8])
    [expected] = await compute_expected(pair, [prompt], 4)
    known = await pair.compute([1, 2])
    await pair.decode.ask([1, 2], 1, known)
    if source != "chunks":
        await pair.prefill.ask(prompt[: 16 * BLOCK_TOKENS + 1], 1)
    await require_clean(pair)
    if source == "store":
        pair.prefill.forget()
    num_earlier = count_lines(pair.decode, "uploaded a block")
    num_loaded = count_lines(pair.prefill, "emulated device: loaded")

    async def has_prefix():
        return count_lines(pair.decode, "uploaded a block") == num_earlier + 16

    gate = tmp_path / "gate"
    named = {"transfer_id": f"gate:{gate}"}
    prefilling = pair.prefill.ask(prompt, 1, named | {"do_remote_decode": True})
    answers = asyncio.gather(prefilling, pair.decode.ask(prompt, 4, known | named))
    try:
        await eventually(has_prefix, "the prefix arrives before the last step's first kernel", 60)
    finally:
        gate.touch()
    assert (await answers)[1].tokens == expected
    assert count_lines(pair.decode, "uploaded a block") == num_earlier + 18
    assert count_lines(pair.prefill, "emulated device: loaded") == num_loaded + (source == "store")
    await require_clean(pair)


async def test_store_keeps_blocks_of_requests_that_finish_before_their_copy_to_host_memory(pair):
    prompts = draw_prompts(5, 9, range(300, 700))
    expected = await compute_expected(pair, prompts, 12)
    await asyncio.gather(*(pair.prefill.ask(prompt, 1) for prompt in prompts))
    await require_clean(pair)
    pair.prefill.forget()
    num_loaded = count_lines(pair.prefill, "emulated device: loaded")
    assert [(await pair.prefill.ask(prompt, 12)).tokens for prompt in prompts] == expected
    assert count_lines(pair.prefill, "emulated device: loaded") == num_loaded + len(prompts)
    await require_clean(pair)
