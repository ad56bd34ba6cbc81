"""Real vLLM instances that share one GPU, with CUDA graphs and asynchronous scheduling.

With ``KVFERRY_VLLM_PYTHON``, the same tests are rehearsed on the CPU. The README's tests come last, because their instance leaves
no device memory to the others.
"""

import asyncio
import contextlib
import math
import os
import random
import sys
import uuid

import pytest
import pytest_asyncio
import torch

from kvferry.router.audit import noise
from tests.fakes import verify
from tests.support.daemons import eventually
from tests.vllm.gpu.fleet import BLOCK_TOKENS, NUM_LAYERS, NUM_NEW, NUM_STORED, VARIANTS, start_fleet, write_model
from tests.vllm.gpu.servers import HAS_GPU, kill
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import IS_OFFICIAL
from tests.vllm.support.traffic import Stream
from tests.vllm.support.verifying import wait_until_listed

pytestmark = [
    pytest.mark.vllm_ci,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(300 if HAS_GPU else 900),
    pytest.mark.skipif(not (HAS_GPU or IS_OFFICIAL), reason="needs a GPU, or make test-vllm for a rehearsal"),
]
needs_gpu = pytest.mark.skipif(not HAS_GPU, reason="needs a GPU")


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def fleet(tmp_path_factory):
    async with start_fleet(tmp_path_factory.mktemp("gpu")) as started:
        yield started


def draw(length):
    return make_prompts(uuid.uuid4().hex, 1, length)[0]


async def answer(server, prompt, num_cached=None, **fields):
    """Return the tokens and log probabilities of a greedy answer, and require ``num_cached`` cached tokens."""
    response = await server.complete(prompt, logprobs=5, return_tokens_as_token_ids=True, **fields)
    if num_cached is not None:
        assert response["usage"]["prompt_tokens_details"]["cached_tokens"] == num_cached
    [choice] = response["choices"]
    return choice["token_ids"], choice["logprobs"]["top_logprobs"]


async def answer_from_gpu(server, prefix, rest):
    """Return the answer after a hit in the engine's own cache. A salt keeps this KV apart from all other."""
    salt = uuid.uuid4().hex
    await server.complete([*prefix, 1], max_tokens=1, cache_salt=salt)
    async with server.counts(fetched=0):
        return await answer(server, [*prefix, *rest], len(prefix), cache_salt=salt)


async def store(instance, prefix):
    """Leave the KV of ``prefix`` in the store alone."""
    await instance.complete([*prefix, 1], max_tokens=1)
    await instance.reset_prefix_cache()


async def call(instance, method, **arguments):
    [result] = (await instance.post("/collective_rpc", method=method, kwargs=arguments)).json()["results"]
    return result


async def check_hand_off(source, target):
    """The target computes the last token again, unless it gets that token's KV and the first output token."""
    prompt = draw(NUM_STORED + 1)
    expected_tokens, expected_logprobs = await answer_from_gpu(target, prompt[:-1], prompt[-1:])
    async with target.counts(received=1, lost=0):
        tokens, logprobs = await answer(target, prompt, kv_transfer_params=await source.prefill(prompt))
    assert (tokens, logprobs) == (expected_tokens, expected_logprobs)


@pytest.mark.parametrize("name", [pytest.param(name, marks=[needs_gpu] * each.needs_gpu) for name, each in VARIANTS.items()])
async def test_store_hit_equals_a_hit_in_the_gpus_cache(fleet, name):
    instance = await fleet.get(name)
    cache = await call(instance, "describe_cache")
    assert cache["is_block_major"] == VARIANTS[name].is_block_major
    assert cache["page_bytes"] == VARIANTS[name].page_kib << 10 or not HAS_GPU
    for num_new in (NUM_NEW, 1):  # A full CUDA graph computes a single token.
        prefix = draw(NUM_STORED)
        rest = draw(num_new)
        expected = await answer_from_gpu(instance, prefix, rest)
        await store(instance, prefix)
        await call(instance, "fill_cache", value="3")
        async with instance.counts(fetched=1, lost=0):
            assert await answer(instance, [*prefix, *rest], NUM_STORED) == expected


@pytest.mark.parametrize(
    ("name", "rounding"),
    [
        ("block-major", noise.ROUNDING_16_BITS),
        pytest.param("fp8 in expandable segments", noise.ROUNDING_FP8_KV, marks=needs_gpu),
        pytest.param("fp8 experts", noise.ROUNDING_FP8, marks=needs_gpu),
    ],
)
async def test_audit_allows_for_the_rounding_of_other_batches(fleet, name, rounding):
    instance = await fleet.get(name)
    await instance.reset_prefix_cache()
    prompt = draw(NUM_NEW + 1)
    await instance.complete(prompt, max_tokens=1, cache_salt="at once")
    for end in range(BLOCK_TOKENS, len(prompt), BLOCK_TOKENS):
        await instance.complete(prompt[: end + 1], max_tokens=1, cache_salt="block by block")
    errors = await call(instance, "measure_rounding")
    print("relative error by layer:", *(f"{error:.4f}" for error in errors))
    for depth, error in enumerate(errors[1:], 1):
        assert error <= rounding * math.sqrt(depth)


async def test_direct_hand_offs_between_both_layouts(fleet):
    first = await fleet.get("block-major")
    second = await fleet.get("layer-major")
    await check_hand_off(first, second)
    await check_hand_off(second, first)


async def test_loads_into_a_full_cache_survive_requests_that_are_cut_short(fleet):
    instance = await fleet.get("sleepy")
    prefixes = [draw(NUM_STORED // 2) for _ in range(8)]  # The cache holds four.
    for prefix in prefixes:
        await instance.complete([*prefix, 1], max_tokens=1)
        await call(instance, "compare_cached_blocks")
    await instance.reset_prefix_cache()
    rng = random.Random(0)

    async def run_client():
        for _ in range(6 if HAS_GPU else 2):
            prompt = [*rng.choice(prefixes), *draw(rng.randint(1, NUM_NEW))]
            # Half of all tokens end the request, while the next step is already in flight.
            request = instance.complete(prompt, max_tokens=20, stop_token_ids=list(range(0, 256, 2)), ignore_eos=False)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(request, rng.choice([rng.uniform(0.005, 0.1), None]))

    num_fetched = await instance.read_counter("kvferry_fetched_prompts")
    for _ in range(3 if HAS_GPU else 1):
        async with instance.counts(lost=0):
            await asyncio.gather(*(run_client() for _ in range(8)))
        await instance.wait_until_free()
        counts = await call(instance, "compare_cached_blocks")
        assert counts["right"] >= NUM_STORED // 2 // BLOCK_TOKENS
        assert not counts["wrong"]
    assert await instance.read_counter("kvferry_fetched_prompts") > num_fetched


@needs_gpu
async def test_sleep_during_a_copy(fleet):
    instance = await fleet.get("sleepy")
    prefix = draw(2 * NUM_STORED - 2 * NUM_NEW)
    expected = await answer_from_gpu(instance, prefix, [2])
    await store(instance, prefix)
    for milliseconds in range(5, 50, 6):
        for prompt in ([*prefix, *draw(NUM_NEW)], draw(NUM_STORED)):  # The first is read from the store, and the second written.
            request = asyncio.create_task(instance.complete(prompt))
            await asyncio.sleep(milliseconds / 1000)
            await instance.post("/sleep")
            await instance.post("/wake_up")
            await request
        assert await answer(instance, [*prefix, 2], len(prefix)) == expected
        await instance.reset_prefix_cache()


async def test_nan_recovery_zeroes_only_the_blocks_that_are_reused(fleet):
    instance = await fleet.get("block-major")
    prefix = draw(NUM_STORED)
    expected = await answer_from_gpu(instance, prefix, [2])
    await instance.complete([*prefix, 1], max_tokens=1)
    await instance.wait_until_free()
    await call(instance, "compare_cached_blocks")
    await call(instance, "fill_cache", value="nan")
    await answer(instance, [*prefix, 2])
    assert await instance.read_counter("kvferry_nan_requests") == 1
    assert "zeroing KV blocks before their reuse" in instance.log.read_text()
    await instance.reset_prefix_cache()
    assert await answer(instance, [*prefix, 2], NUM_STORED) == expected
    await instance.complete(draw(3), max_tokens=1)
    num_zeroed = await call(instance, "count_zeroed_blocks")
    assert num_zeroed[0] > 0
    assert num_zeroed == num_zeroed[:1] * NUM_LAYERS
    assert await call(instance, "compare_cached_blocks") == {"right": NUM_STORED // BLOCK_TOKENS, "wrong": 0}
    assert await instance.read_counter("kvferry_nan_requests") == 1


async def check_store_and_peer(default, peer):
    prefix = draw(NUM_STORED)
    rest = draw(NUM_NEW)
    expected = await answer_from_gpu(default, prefix, rest)
    await store(default, prefix)
    async with default.counts(fetched=1, lost=0):
        assert await answer(default, [*prefix, *rest], NUM_STORED) == expected
    prefix = draw(NUM_STORED)
    expected = await answer_from_gpu(default, prefix, rest)
    await store(peer, prefix)
    await asyncio.sleep(1)  # The directory lists blocks a moment after they are stored.
    async with default.counts(fetched=1, lost=0):
        assert await answer(default, [*prefix, *rest], NUM_STORED) == expected


async def check_verify(router):
    status, rows, _ = await asyncio.to_thread(verify.verify, router.http.base_url)
    outcomes = {check: {row["outcome"] for row in each} for check, each in rows.items()}
    for check in ("hand-off", "memory", "peer", "turn", "move", "failover", "load"):
        assert outcomes[check] == {"right"}, check
    assert status == 0 or not HAS_GPU  # A busy CPU makes the hand-off slow.


async def check_weight_update(router, instance, folder):
    prompt = draw(NUM_NEW)
    old = await answer(router, prompt)
    checkpoint = write_model(folder / "update", 2, seed=1)
    command = "-m", "kvferry.cli", "weights", "second", f"--checkpoint={checkpoint}", f"--router={router.http.base_url}"
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, env=os.environ | {"KVFERRY_ADMIN_KEY": verify.ADMIN_KEY}
    )
    assert await process.wait() == 0
    _, logprobs = await answer(router, prompt, 0)
    expected = compute_logprobs(checkpoint, prompt)
    for name, logprob in logprobs[0].items():
        assert logprob == pytest.approx(expected[int(name.removeprefix("token_id:"))], abs=0.2)
    assert logprobs[0].keys() != old[1][0].keys()
    prefix = draw(NUM_STORED)
    await store(instance, prefix)
    await answer(instance, [*prefix, 2], NUM_STORED)


def compute_logprobs(checkpoint, prompt):
    """Return the next token's log probabilities according to transformers on the CPU."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([prompt]), logits_to_keep=1).logits[0, -1].log_softmax(-1).tolist()


async def check_failover(router, instances):
    stream = Stream(tuple(draw(NUM_NEW)), NUM_STORED // 4 if HAS_GPU else 120)
    reading = asyncio.create_task(stream.read(router.http))

    async def has_started():
        return len(stream.tokens) > 10 or reading.done()

    await eventually(has_started, "the stream has started", 60)
    [victim] = [each for each in instances if await each.read_metric("num_requests_running")]
    await kill(victim)
    num_before = len(stream.tokens)
    await reading
    assert num_before < stream.max_tokens
    assert 'kvferry_stream_failovers_total{outcome="resumed"}' in (await router.http.get("/metrics")).text


async def test_readme_pool_with_default_memory_settings(fleet, subtests):
    router, default, peer = await fleet.get_readme_pool()
    await wait_until_listed(router.http.base_url, 2)
    if HAS_GPU:
        free_bytes, total_bytes = torch.cuda.mem_get_info()
        assert free_bytes < total_bytes / 10
    with subtests.test("store hit and read from a peer"):
        await check_store_and_peer(default, peer)
    with subtests.test("staged hand-offs"):
        await check_hand_off(default, peer)
        await check_hand_off(peer, default)
    with subtests.test("kvferry verify"):
        await check_verify(router)
    with subtests.test("weight update"):
        await check_weight_update(router, default, fleet.folder)
    with subtests.test("failover"):
        await check_failover(router, (default, peer))
