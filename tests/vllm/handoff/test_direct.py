"""Real vLLM over the real NIXL library on host memory, with a source that freezes in the middle of a read.

UCX's TCP transport needs the source process for a read, so the bytes land once that process resumes. With the official wheel,
the prefill instance's cache is block-major, and the decode instance's is layer-major, with one allocation per layer.
"""

import asyncio
import contextlib
import itertools
import os
import signal
from unittest.mock import patch

import pytest
import pytest_asyncio

from kvferry.types import Path
from tests.support.daemons import eventually, processes
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import LOOPBACK_TCP, POOL_BYTES, Engine, Pair
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, expected_tokens, make_prompts
from tests.vllm.support.installed import HAS_CHECKSUMS, IS_OFFICIAL, PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

NUM_BLOCKS = 21
BLOCK_TOKENS = 32
NUM_PROMPT_BLOCKS = 4
LENGTH = NUM_PROMPT_BLOCKS * BLOCK_TOKENS - NUM_OUTPUT_TOKENS
LOAD_SECONDS = 6


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("model"), head_dim=32)


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def pair(tmp_path_factory, model):
    options = {
        "attention": "CUSTOM" if IS_OFFICIAL else None,
        "as_on_gpu": True,
        "gpu_module": "tests.vllm.support.plugins.freezing",
        "overrides": {"num_gpu_blocks_override": NUM_BLOCKS, "max_model_len": 256},
        "has_checksums": HAS_CHECKSUMS,
        "device_path": "nixl",
        "load_seconds": LOAD_SECONDS,
    }
    async with processes(tmp_path_factory.mktemp("direct"), pool_bytes=POOL_BYTES) as daemons:
        sidecars = daemons.source, daemons.target
        engines = [
            Engine(PYTHON, model, each, "kv_both", BLOCK_TOKENS, socket_dir=str(each.socket_dir), **options) for each in sidecars
        ]
        try:
            starts = []
            for engine, layout in zip(engines, ({}, {"VLLM_KV_CACHE_LAYOUT": "HND"}), strict=True):
                with patch.dict(os.environ, LOOPBACK_TCP | layout):
                    starts.append(asyncio.create_task(engine.start()))
                    await asyncio.sleep(0)  # The task reads the environment.
            await asyncio.gather(*starts)
            yield Pair(*engines, *sidecars, daemons.directory, as_on_gpu=True)
        finally:
            await asyncio.gather(*(engine.kill() for engine in engines))


@pytest_asyncio.fixture(loop_scope="module", autouse=True)
async def _await_handoffs(pair, request):
    """Wait until a hand-off succeeds. A sidecar drops an engine that an earlier test froze for long, and it must attach again."""
    seeds = (f"{request.node.name} {number}" for number in itertools.count())

    async def hands_off():
        [prompt] = make_prompts(next(seeds), 1, LENGTH)
        start = len(pair.decode.log.read_text())
        await pair.ask(prompt, 1)
        log = pair.decode.log.read_text()[start:]
        return "load ended" in log and "load failed" not in log

    await eventually(hands_off, "a hand-off succeeds", 60)


async def generate(engine, prompts, params=None, name=""):
    answers = await asyncio.gather(*(engine.ask(prompt, NUM_OUTPUT_TOKENS, params, name) for prompt in prompts))
    return [answer.tokens and list(answer.tokens) for answer in answers]


@contextlib.asynccontextmanager
async def frozen_load(pair, seed):
    """Yield a prompt and its request, whose read is posted to a stopped source. Then let the source write the blocks."""
    # The pair has handed off before, so the next read is not that of the test pattern.
    [prompt] = make_prompts(seed, 1, LENGTH)
    await eventually(pair.all_free, "all blocks are free", 30)
    pair.decode.forget()
    params = await pair.compute(prompt)
    flag = pair.target.socket_dir / "freeze"
    num_ended = pair.decode.log.read_text().count("frozen read ended: None")

    async def is_posted():
        return not flag.exists()

    async def has_landed():
        return pair.decode.log.read_text().count("frozen read ended: None") > num_ended

    flag.write_text(str(pair.prefill.process.pid))
    try:
        request = asyncio.create_task(generate(pair.decode, [prompt], params, seed))
        await eventually(is_posted, "the read is posted", 30)
        yield prompt, request
    finally:
        pair.prefill.process.send_signal(signal.SIGCONT)
    await eventually(has_landed, "the late write", 30)


async def abort(pair, name, num_held):
    async def has_ended():
        return f"load ended: {name}" in pair.decode.log.read_text()

    pair.decode.abort(name)
    await eventually(has_ended, "vLLM has finished the request", 30)
    assert await pair.decode.held_blocks() == num_held


async def refill(pair, model, seed):
    """Fill the prefix cache with as many prompts as fit beside one hold. Return them and their responses."""
    prompts = make_prompts(f"beside {seed}", NUM_BLOCKS // NUM_PROMPT_BLOCKS - 1, LENGTH)
    expected = expected_tokens(model, prompts)
    assert await generate(pair.decode, prompts) == expected
    return prompts, expected


async def test_handoff_over_nixl_gives_the_expected_tokens(pair, model):
    [prompt] = make_prompts("equal", 1, 200)
    start = len(pair.decode.log.read_text())  # Other tests make this pair's hand-offs fail.
    for each in (prompt[:70], prompt):  # The second finds a prefix in the decode instance's cache.
        assert await generate(pair.decode, [each], await pair.compute(each)) == expected_tokens(model, [each])
    await eventually(pair.all_free, "all blocks are free", 30)
    reports = [record.report for record in (await pair.source.status()).handoffs]
    assert {report.path for report in reports} == {Path.NIXL}
    assert "hand-off failed" not in pair.decode.log.read_text()[start:]


@pytest.mark.skipif(not HAS_CHECKSUMS, reason="this vLLM has no enable_kv_checksum")
@pytest.mark.parametrize("is_corrupt", [False, True])
async def test_checksums_detect_corrupt_kv_when_prefill_and_decode_are_dispatched_concurrently(pair, model, is_corrupt):
    contact, prompt = make_prompts(f"checksums {is_corrupt}", 2, 40)
    known = await pair.compute(contact)  # These have the checksums of another prompt.
    await pair.decode.ask(contact, 1, known)
    start = len(pair.decode.log.read_text())
    flag = pair.target.socket_dir / "corrupt"
    if is_corrupt:
        flag.touch()
    try:
        answer = await pair.ask_at_once(prompt, NUM_OUTPUT_TOKENS, known)
    finally:
        flag.unlink(missing_ok=True)
    assert [list(answer.tokens)] == expected_tokens(model, [prompt])
    log = pair.decode.log.read_text()[start:]
    assert "load ended" in log
    assert ("load failed" in log) == is_corrupt
    assert ("group 0 block positions [1]" in log) == is_corrupt
    await eventually(pair.all_free, "all blocks are free", 30)


async def test_nixl_write_that_lands_after_an_abort_reaches_no_other_request(pair, model):
    async with frozen_load(pair, "aborted"):
        await abort(pair, "aborted", NUM_PROMPT_BLOCKS)
        others, expected = await refill(pair, model, "aborted")
        assert await pair.decode.held_blocks() == NUM_PROMPT_BLOCKS
    assert await generate(pair.decode, others) == expected
    await eventually(pair.all_free, "the hold is released", 30)


async def test_nixl_write_after_an_abort_corrupts_other_requests_if_blocks_are_not_quarantined(pair, model):
    (flag := pair.target.socket_dir / "no-holds").touch()
    try:
        async with frozen_load(pair, "unprotected"):
            await abort(pair, "unprotected", 0)
            others, expected = await refill(pair, model, "unprotected")
        assert await generate(pair.decode, others) != expected
    finally:
        flag.unlink()


async def test_kv_load_that_times_out_is_recomputed_into_other_blocks(pair, model):
    async with frozen_load(pair, "late") as (prompt, request):
        assert await request == expected_tokens(model, [prompt])
        others, expected = await refill(pair, model, "late")
        assert await pair.decode.held_blocks() == NUM_PROMPT_BLOCKS
    assert await generate(pair.decode, others) == expected
    await eventually(pair.all_free, "the hold is released", 30)
