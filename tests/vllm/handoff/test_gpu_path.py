"""The path that a GPU deployment takes: staging, asynchronous scheduling and several ranks, with a store and weight updates.

With the official wheel, the engines also have the GPU model runner, GPU page layouts and the extensible cache. The prefill
instance's cache is then block-major, and the decode instance's is layer-major.
"""

import contextlib
import os
from unittest.mock import patch

import pytest
import pytest_asyncio

from tests.support.tiny_models import tiny_llama
from tests.vllm.support.checks.first_tokens import check_first_tokens
from tests.vllm.support.deployment import AS_ON_GPU, Deployment, check_both_directions, hand_off
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.servers import ready
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def pair(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gpu-path")
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        flags = "--attention-backend=CUSTOM" * IS_OFFICIAL
        deployment.connector = AS_ON_GPU
        model = tiny_llama(folder / "model", head_dim=32)
        prefill = await deployment.start("prefill", model, f"{flags} -tp 2")
        with patch.dict(os.environ, VLLM_KV_CACHE_LAYOUT="HND"):
            decode = await deployment.start("decode", model, flags)
        await ready([str(instance.http.base_url).rstrip("/") for instance in (prefill, decode)])
        await verify_fleet([prefill.url], [decode.url], directory=deployment.target, has_stores=True)
        yield deployment, model, prefill, decode


@pytest.mark.healthy_fleet
async def test_tokens_are_equal_across_tensor_parallel_sizes(pair):
    await check_both_directions(*pair)
    assert ("Using BLHNC KV cache layout" in pair[-2].log.read_text()) == IS_OFFICIAL
    log = pair[-1].log.read_text()
    if "Extended KV cache" in log:
        assert "emulated device: 3 allocations" in log, "each layer has its own"
    assert "copied a free block" not in log


async def test_first_token_comes_from_the_prefill_instance(pair):
    _, _, prefill, decode = pair
    await check_first_tokens(prefill, decode)


async def test_store_serves_a_prompt_after_vllms_prefix_cache_is_reset(pair):
    _, model, prefill, _ = pair
    prompts = make_prompts("store", 2)
    await prefill.generate(prompts, max_tokens=1)
    await prefill.reset_prefix_cache()
    async with prefill.counts(fetched=len(prompts), lost=0):
        assert await prefill.generate(prompts) == expected_tokens(model, prompts)


async def test_prompt_logprobs_use_no_external_kv(pair):
    _, _, prefill, decode = pair
    [prompt] = make_prompts("logprobs", 1, 70)

    async def score(**fields):
        return (await decode.complete(prompt, max_tokens=1, prompt_logprobs=0, **fields))["choices"][0]["prompt_logprobs"]

    async with decode.counts(received=0, fetched=0, lost=0):
        expected = await score()
        await decode.reset_prefix_cache()
        assert await score() == expected
        assert await score(kv_transfer_params=await prefill.prefill(prompt)) == expected
    await prefill.wait_until_free()


async def test_weight_reload_prevents_store_hits_on_old_kv_and_handoffs_to_a_peer_with_the_old_weights(pair, tmp_path):
    _, old, prefill, decode = pair
    new = tiny_llama(tmp_path, 1, head_dim=32)
    prompts = make_prompts("reload", 3)
    expected = expected_tokens(new, prompts)
    await prefill.generate(prompts[:1], max_tokens=1)
    try:
        await prefill.reload(new)
        async with prefill.counts(fetched=0):
            assert await prefill.generate(prompts[:1]) == expected[:1]
        async with decode.counts(received=0, lost=1):
            assert [await hand_off(prefill, decode, prompts[1])] == expected_tokens(old, prompts[1:2])
        await decode.reload(new)
        async with decode.counts(received=1, lost=0):
            assert await hand_off(prefill, decode, prompts[2]) == expected[2]
    finally:
        for instance in (prefill, decode):
            await instance.reload(old)
