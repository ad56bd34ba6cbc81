"""The engine's tokens against transformers' own: handed off, with stored prefixes, preempted, sampled, and with logprobs."""

import asyncio
import functools
import random
from dataclasses import replace

import pytest
import torch

from kvferry.common.protocol.generation import SamplingParams
from kvferry.keys import NO_NAMESPACE
from kvferry.types import Role
from kvferry.workers.models import fingerprint
from kvferry.workers.reference.jobs import Job
from kvferry.workers.reference.loader import load_model
from kvferry.workers.reference.paged_attention import ATTENTION
from kvferry.workers.reference.runner import TorchModel
from kvferry.workers.reference.sampler import sample
from kvferry.workers.reference.scheduler import Sequence
from tests.support.tiny_models import tiny_llama, tiny_qwen3
from tests.workers.reference.engine_rig import compute, list_ids, stepping
from tests.workers.reference.oracle import generate, next_logits, prompt_of
from tests.workers.reference.rig import Node, running, serve_alone, split

_LAYER_TYPES = ["sliding_attention", "full_attention", "sliding_attention"]
KINDS = {
    "llama": lambda path: tiny_llama(path, 0),
    "llama-mqa": lambda path: tiny_llama(path, 1, num_key_value_heads=1),
    "llama-mha": lambda path: tiny_llama(path, 2, num_key_value_heads=4),
    "qwen3": lambda path: tiny_qwen3(path, 3),
    "qwen3-window": lambda path: tiny_qwen3(path, 4, use_sliding_window=True, sliding_window=10, layer_types=_LAYER_TYPES),
}
# At, below and above the edges of blocks of 16 tokens and of chunks of 24.
EDGES = [1, 2, 15, 16, 17, 23, 24, 25, 31, 32, 33, 47, 48, 49, 72, 97]


@pytest.fixture(scope="module")
def load(tmp_path_factory):
    """Load a model for the engine and for transformers. In float64, the order of summation never changes a greedy token."""

    @functools.cache
    def load(kind, dtype=torch.float64):
        path = KINDS[kind](tmp_path_factory.mktemp(kind) / "model")
        return TorchModel(load_model(path, dtype, ATTENTION, 1), fingerprint(path, dtype)), load_model(path, dtype, "sdpa", 1)

    return load


@pytest.fixture
def rng(request):
    return random.Random(request.node.name)


@pytest.mark.parametrize("kind", KINDS)
async def test_disaggregated_tokens_equal_those_of_transformers(kind, load, rng, tmp_path):
    model, plain = load(kind)
    prefill = Node("p", Role.PREFILL, model, chunk_tokens=24)
    decode = Node("d", Role.DECODE, model)
    cases = [(prompt_of(rng, length), rng.randint(1, 12)) for length in rng.sample(EDGES, 8)]
    async with running(tmp_path, prefill, decode):
        requests = [split(prefill, decode, Job(NO_NAMESPACE, each), SamplingParams(len(each) + count)) for each, count in cases]
        outputs = await asyncio.gather(*requests)
    assert outputs == [generate(plain, prompt, count) for prompt, count in cases]


@pytest.mark.parametrize(("kind", "block_tokens"), [("llama", 4), ("qwen3-window", 24)])
async def test_a_stored_prefix_changes_no_token(kind, block_tokens, load, rng, tmp_path):
    model, plain = load(kind)
    node = Node("x", Role.BOTH, model, block_tokens=block_tokens)
    common = prompt_of(rng, 50)
    async with running(tmp_path, node):
        await serve_alone(node.instance, Job(NO_NAMESPACE, common), SamplingParams(51))
        for num_shared, num_new in [(50, 0), (48, 7), (25, 1), (7, 20)]:
            job = Job(NO_NAMESPACE, common[:num_shared] + prompt_of(rng, num_new))
            assert await serve_alone(node.instance, job, SamplingParams(len(job.prompt) + 6)) == generate(plain, job.prompt, 6)
            assert job.num_cached == num_shared // block_tokens * block_tokens


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
async def test_16_bit_kv_is_handed_off_and_stored_unchanged(dtype, load, rng, tmp_path):
    """Rounding depends on the steps, so every run computes 32 tokens, then one, and then the last."""
    model, _ = load("llama", dtype)
    prompt = prompt_of(rng, 34)
    params = SamplingParams(44, ignore_eos=True)
    async with stepping(model, chunk_tokens=32) as engine:
        sequence = Sequence(list(prompt))
        async with engine.allocate(sequence):
            assert [each async for each in engine.compute(sequence)] == [None, None]
            sequence.sampling = params
            sequence.num_computed -= 1
            expected = list_ids([token async for token in engine.compute(sequence)])
    prefill = Node("p", Role.PREFILL, model, chunk_tokens=32)
    decode = Node("d", Role.DECODE, model)
    async with running(tmp_path, prefill, decode):
        for num_cached in (0, 32):
            job = Job(NO_NAMESPACE, prompt)
            assert await split(prefill, decode, job, params) == expected
            assert job.num_cached == num_cached


@pytest.mark.parametrize("kind", ["llama", "qwen3-window"])
async def test_preempted_sequences_get_the_same_tokens(kind, load, rng):
    model, plain = load(kind)
    prompts = [prompt_of(rng, length) for length in (9, 12, 8, 11)]
    sequences = [Sequence(list(each), SamplingParams(len(each) + 24, ignore_eos=True)) for each in prompts]
    async with stepping(model, num_blocks=4, chunk_tokens=9) as engine:  # Each starts with one block, and ends with two or three.
        outputs = await asyncio.gather(*(compute(engine, each) for each in sequences))
    assert list(map(list_ids, outputs)) == [generate(plain, each, 24, eos=[-1]) for each in prompts]


async def test_sampled_tokens_depend_only_on_the_seed_and_the_position(load, rng):
    model, plain = load("qwen3")
    cases = []
    for top_k in (0, 5, 40, 0):
        prompt = prompt_of(rng, rng.randint(1, 40))
        params = SamplingParams(len(prompt) + 8, rng.uniform(0.3, 2), rng.uniform(0.3, 1), top_k, rng.randrange(2**64))
        cases.append((prompt, replace(params, ignore_eos=True)))
    async with stepping(model, chunk_tokens=5) as engine:
        outputs = await asyncio.gather(*(compute(engine, Sequence(list(prompt), params)) for prompt, params in cases))
    for (prompt, params), output in zip(cases, outputs, strict=True):
        ids = list(prompt)
        for _ in range(8):
            ids.append(sample(next_logits(plain, ids), params, len(ids)).token_id)
        assert list_ids(output) == ids[len(prompt) :]


async def test_logprobs_are_those_of_the_whole_distribution(load, rng):
    model, plain = load("llama")
    ids = prompt_of(rng, 21)
    params = SamplingParams(27, temperature=0.7, top_k=3, seed=5, top_logprobs=4, ignore_eos=True)
    async with stepping(model) as engine:
        tokens = await compute(engine, Sequence(list(ids), params))
    assert len(tokens) == 6
    for token in tokens:
        expected = next_logits(plain, ids).log_softmax(-1)
        assert token.logprob == pytest.approx(float(expected[token.token_id]), abs=1e-4)
        best = expected.topk(4)
        assert list_ids(token.top) == best.indices.tolist()
        assert [each.logprob for each in token.top] == pytest.approx(best.values.tolist(), abs=1e-4)
        ids.append(token.token_id)


async def test_nan_in_one_sequences_kv_fails_only_that_sequence(load, rng):
    model, plain = load("llama")
    prompt = prompt_of(rng, 9)
    broken = Sequence(prompt_of(rng, 9), SamplingParams(15), num_computed=8)  # Its blocks were never written.
    async with stepping(model) as engine:
        requests = compute(engine, broken), compute(engine, Sequence(list(prompt), SamplingParams(15)))
        error, tokens = await asyncio.gather(*requests, return_exceptions=True)
    assert "logits are not finite" in str(error)
    assert list_ids(tokens) == generate(plain, prompt, 6)
