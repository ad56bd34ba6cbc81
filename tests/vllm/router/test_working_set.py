"""The caches of a pool of two real vLLM instances add up."""

import contextlib

import pytest
import pytest_asyncio

from tests.support.taking_turns import CACHE_TOKENS, MIN_HIT_RATIO, SHARED_TOKENS, draw_rounds
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.paced_pool import PacedPool, set_pace

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

BLOCK_TOKENS = 32
SLOWDOWN = 0.2


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pool(tmp_path_factory):
    flags = f"--num-gpu-blocks-override={CACHE_TOKENS // BLOCK_TOKENS} --enable-prompt-tokens-details"
    paced = PacedPool(tmp_path_factory.mktemp("pool"), PYTHON, [flags] * 2)
    async with contextlib.aclosing(paced):
        await paced.resize(2)
        yield paced


async def count_cached(http, prompt):
    response = await http.post("/v1/completions", json={"model": "tiny", "prompt": prompt, "max_tokens": 1})
    details = response.raise_for_status().json()["usage"]["prompt_tokens_details"]
    return details["cached_tokens"] if details else 0


@pytest.mark.parametrize("num_shared_tokens", SHARED_TOKENS)
async def test_agents_that_fit_into_both_caches_together_hit(pool, num_shared_tokens):
    hit_ratios = []
    async with pool.routing() as http:
        for instance in pool.instances:
            await set_pace(instance, SLOWDOWN)
        for prompts in draw_rounds(num_shared_tokens):
            counts = [await count_cached(http, each) for each in prompts]
            hit_ratios.append(sum(counts) / sum(map(len, prompts)))
    print("hits by round:", *(f"{each:.2f}" for each in hit_ratios))
    assert hit_ratios[-1] >= MIN_HIT_RATIO
