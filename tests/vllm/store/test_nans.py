"""A NaN in a pool of three real vLLM instances with stores harms no other request, and costs nobody else's cache."""

import asyncio
import contextlib

import pytest

from tests.support.tiny_models import tiny_llama
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.paced_pool import PacedPool, set_pace
from tests.vllm.support.traffic import Stream, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM")]

OVERFLOWING = 5
FLAGS = ["--max-num-batched-tokens=128 --async-scheduling", "--max-num-batched-tokens=128", ""]


def draw(seed, count, length):
    return [[token + (token == OVERFLOWING) for token in each] for each in make_prompts(seed, count, length)]


def extend(prefix, seed, count=6):
    return [[*prefix, *each] for each in draw(seed, count, 8)]


async def complete_all(http, prompts):
    streams = [Stream(tuple(each), NUM_OUTPUT_TOKENS) for each in prompts]
    await asyncio.gather(*(each.read(http) for each in streams))
    return [each.tokens for each in streams]


async def count_cached(instance, prompt):
    """Return how many tokens of a prompt come from an instance's prefix cache, and how many from the stores."""

    async def read():
        return [await instance.read_counter(name) for name in ("prefix_cache_hits", "external_prefix_cache_hits")]

    before = await read()
    await complete_all(instance.http, [prompt])
    return [int(new - old) for new, old in zip(await read(), before, strict=True)]


async def reset(pool):
    for instance in pool.instances:
        await instance.reset_prefix_cache()


async def wait_until_stored(instance, prompt, num_tokens):
    async def has_hit():
        await instance.reset_prefix_cache()
        return (await count_cached(instance, prompt))[1] >= num_tokens

    await wait_until(has_hit, "the prefix is in the stores")


async def check_rounds(pool, router, model, prompts):
    """Each round has 18 requests, straight to the instances or through the router, and starts with empty prefix caches."""
    expected = expected_tokens(model, prompts)
    for clients in ([each.http for each in pool.instances], [router] * 3):
        assert await asyncio.gather(*(complete_all(each, prompts) for each in clients)) == [expected] * 3
        await reset(pool)


async def check_passing_nan(pool, router, model):
    """The NaN is in the first of two chunks, whose logits are discarded, and then in a step that generates."""
    first = pool.instances[0]
    for num_clean_steps in (0, 4):
        [prefix] = draw(f"passing {num_clean_steps}", 1, 192)
        prompts = extend(prefix, "own")
        await first.rpc("compute_nans", num_steps="1", num_clean_steps=str(num_clean_steps))
        answers = await complete_all(first.http, prompts[:1])
        await check_rounds(pool, router, model, prompts)
        assert answers == expected_tokens(model, prompts[:1])
    assert await pool.read_counters("kvferry_nan_requests") == [2, 0, 0]


async def check_provoked_nan(pool, model):
    first, second, _ = pool.instances
    [system] = draw("system", 1, 192)
    prompts = extend(system, "others")
    await complete_all(first.http, prompts[:1])
    await wait_until_stored(second, prompts[0], len(system))
    for instance in (first, second):
        await instance.rpc("compute_nans_for", token=str(OVERFLOWING))
    await second.reset_prefix_cache()
    for instance in (first, second):  # One has the system prompt in its prefix cache, and the other loads it.
        await complete_all(instance.http, [[*system, *[OVERFLOWING] * 40]])
        assert "it does so without cached KV too" in instance.log.read_text()
        assert await count_cached(instance, prompts[1]) == [len(system), 0]
    await reset(pool)
    for instance in pool.instances:
        assert await count_cached(instance, prompts[2]) == [0, len(system)]
        assert await complete_all(instance.http, prompts) == expected_tokens(model, prompts)


async def check_stored_nans(pool, router, model):
    """Two stores have bad blocks after a good system prompt, as an earlier release may have left them."""
    first, second, third = pool.instances
    system, document, other = draw("stored", 3, 96)
    prompts = extend([*system, *document], "own")
    bystander = [*system, *other, 1]
    await complete_all(third.http, [bystander])
    for instance in (second, third):
        await instance.rpc("hide_nans", num_steps="1")
        await instance.rpc("compute_nans", num_steps="1")
        await instance.complete(prompts[0], max_tokens=1, kv_transfer_params={"skip_peer_fetch": instance is third})
    await reset(pool)
    assert await complete_all(first.http, prompts[:1]) == expected_tokens(model, prompts[:1])
    assert "bad_cached_blocks=0" not in first.log.read_text().rpartition("a request has computed NaN")[2].splitlines()[0]
    await asyncio.sleep(3)  # Nothing shows when the peers have applied the delete.
    assert "the store may keep" not in first.log.read_text()
    counts = await pool.read_counters("kvferry_nan_requests")
    assert await count_cached(third, bystander) == [0, len(system) + len(other)]
    await check_rounds(pool, router, model, prompts)
    await wait_until_stored(second, prompts[0], len(system) + len(document))
    assert await pool.read_counters("kvferry_nan_requests") == counts


async def test_nans_cost_only_their_own_prompt(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32, num_hidden_layers=2)
    flags = [f"--block-size=32 {each}" for each in FLAGS]
    async with contextlib.aclosing(PacedPool(tmp_path, PYTHON, flags, model=model, has_store=True)) as pool:
        await pool.resize(3)
        async with pool.routing() as router:
            for instance in pool.instances:
                await set_pace(instance, slowdown=0)
            await check_passing_nan(pool, router, model)
            await check_provoked_nan(pool, model)
            await check_stored_nans(pool, router, model)
            assert not (await router.post("/admin/api/ListOperations", json={})).json().get("operations")
