"""Counts the prompt tokens that three vLLMs compute for agents, beside one vLLM. ``make bench-agents`` prints the figures."""

import asyncio
import contextlib
import itertools
import re
from random import Random

import pytest
import pytest_asyncio

from tests.fakes.conversations import PATHS
from tests.fakes.screenshots import Turn, draw_screenshot, write_words
from tests.vllm.support.checks.computed_tokens import check_causes, measure, send
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON
from tests.vllm.support.llava import IMAGE_TOKENS, MAX_TOKENS, tiny_llava
from tests.vllm.support.paced_pool import PacedPool
from tests.vllm.support.verifying import wait_until_listed

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make bench-agents"),
    pytest.mark.asyncio(loop_scope="module"),
]

FLAGS = f"--max-model-len={MAX_TOKENS} --max-num-batched-tokens=2048"
# A step takes as long as 300 prompt tokens. The pace is slow enough for a CPU to keep it.
PACE = {"step_seconds": 0.06, "token_seconds": 0.0002}
NUM_BLOCKS = 4096


@contextlib.asynccontextmanager
async def start_pool(folder, num_instances, num_blocks, *, has_store=False):
    flags = [f"{FLAGS} --num-gpu-blocks-override={num_blocks}"] * num_instances
    options = {"model": tiny_llava(folder / "model"), "launcher": "with_llava", "has_store": has_store}
    async with contextlib.aclosing(PacedPool(folder, OTHER_PYTHON or PYTHON, flags, **options)) as pool:
        await pool.resize(num_instances)
        yield pool


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def single(tmp_path_factory):
    """It evicts nothing, so a larger cache would not save it any token."""
    async with start_pool(tmp_path_factory.mktemp("single"), 1, 3 * NUM_BLOCKS) as pool:
        await pool.instances[0].rpc("set_pace", step_seconds=PACE["step_seconds"], token_seconds=0)
        yield pool


def start_conversations(rng, number, num_tokens, system="Help."):
    return [Turn(path, system, write_words(rng, num_tokens)) for path in itertools.islice(itertools.cycle(PATHS), number)]


@contextlib.asynccontextmanager
async def pausing_others(pool, http):
    """Leave a router only the first instance."""
    others = pool.instances[1:]
    for each in others:
        await each.post("/pause")
    if others:
        await wait_until_listed(http.base_url, 1, has_stores=False)
    yield
    for each in others:
        await each.post("/resume")
    if others:
        await pool.wait_until_listed(http)


async def run_burst(pool, http):
    """Four conversations of 16k tokens are cached on a decoding instance. Then each adds 4k at once."""
    rng = Random("burst")
    turns = start_conversations(rng, 4, 16_384)
    body = {"model": "tiny", "prompt": "a", "max_tokens": 4000, "ignore_eos": True, "stream": True}
    async with contextlib.AsyncExitStack() as streams:
        async with pausing_others(pool, http):
            await send(http, *turns)
            for _ in range(2):
                await streams.enter_async_context(http.stream("POST", "/v1/completions", json=body))
        return await measure(pool, send(http, *(each.add(write_words(rng, 4096)) for each in turns)))


async def run_screenshots(pool, http):
    """Six cached conversations of 8k tokens each get a screenshot, twice."""
    rng = Random("screenshots")
    turns = start_conversations(rng, 6, 8192)
    await send(http, *turns)
    num_computed = 0
    for _ in range(2):
        turns = [each.add("Done.", draw_screenshot(rng)) for each in reversed(turns)]
        num_computed += await measure(pool, send(http, *turns))
    assert num_computed > 12 * IMAGE_TOKENS
    return num_computed


async def run_agents(pool, http):
    """Eight agents share a system prompt, and call six tools each. Every other result has a screenshot, and each forks once."""

    async def work(seed, turn, num_calls, fork_at=None):
        rng = Random(seed)
        async with asyncio.TaskGroup() as forks:
            for call in range(num_calls):
                if call == fork_at:
                    forks.create_task(work(f"fork {seed}", turn, 2))
                turn = turn.add(write_words(rng, rng.randint(100, 1000)), draw_screenshot(rng) if call % 2 else "")
                await send(http, turn, max_tokens=rng.randint(16, 64))
                await asyncio.sleep(rng.uniform(0, 0.5))

    async def work_together():
        rng = Random("agents")
        turns = start_conversations(rng, 8, 4096, system=write_words(rng, 2048))
        await asyncio.gather(*(work(number, turn, 6, fork_at=1 + number % 4) for number, turn in enumerate(turns)))

    return await measure(pool, work_together())


@contextlib.asynccontextmanager
async def routing(pool):
    async with pool.routing() as http:
        for instance in pool.instances:
            await instance.rpc("set_pace", **PACE)
        yield http


async def compare(pool, single, run):
    """Return the tokens that the pool computes, relative to one engine."""
    async with routing(pool) as http:
        ours = await run(pool, http)
        causes = re.findall(
            r'(?:missed_tokens_total\{cause|routing_fallbacks_total\{why)="(\w+)".* (\d+)', (await http.get("/metrics")).text
        )
    await single.instances[0].reset_prefix_cache()
    theirs = await run(single, single.instances[0].http)
    print(
        f"\n  {ours:,} tokens, against {theirs:,} on one engine: {ours / theirs:.3f}\n  misses and failed lookups: {dict(causes)}"
    )
    return ours / theirs


@pytest_asyncio.fixture(scope="class", loop_scope="module")
async def pool(tmp_path_factory):
    async with start_pool(tmp_path_factory.mktemp("pool"), 3, NUM_BLOCKS) as pool:
        yield pool


class TestWithoutStore:
    @pytest.mark.parametrize("run", [run_burst, run_screenshots, run_agents])
    async def test_pool_computes_little_more_than_one_engine(self, pool, single, run):
        assert await compare(pool, single, run) <= 1.25

    async def test_every_computed_token_has_a_cause(self, pool):
        async with routing(pool) as http, pausing_others(pool, http):  # A hand-off would bring its own count.
            await check_causes(pool, http)

    async def test_new_router_finds_conversations_by_their_turns_before_the_first_screenshot(self, pool):
        rng = Random("new router")
        turns = [each.add("Done.", draw_screenshot(rng)) for each in start_conversations(rng, 6, 2048)]
        async with routing(pool) as http:
            for number, turn in enumerate(turns):
                await send(pool.instances[number // 2].http, turn)
            num_computed = await measure(pool, send(http, *(each.add("Done.", draw_screenshot(rng)) for each in turns)))
        assert num_computed <= 1.25 * len(turns) * IMAGE_TOKENS


async def read_predicted_tokens(http):
    """Return how many prompt tokens the router expected its latest request to compute."""
    requests = (await http.post("/admin/api/ListRequests", json={})).json()["requests"]
    latest = max(requests, key=lambda each: each["time"])
    explained = (await http.post("/admin/api/ExplainRequest", json={"requestId": latest["id"]})).json()
    return int(explained["request"]["routing"]["options"][0]["numUncachedTokens"])


async def test_router_predicts_which_conversations_with_screenshots_the_engine_has_evicted(tmp_path):
    """Each conversation fills about a quarter of the cache."""
    rng = Random("evictions")
    num_tokens = MAX_TOKENS // 5
    turns = [each.add("Look.", draw_screenshot(rng)).add(write_words(rng, num_tokens)) for each in start_conversations(rng, 8, 9)]
    async with start_pool(tmp_path, 1, MAX_TOKENS // 32 + 1) as pool, routing(pool) as http:
        for turn in turns:
            await send(http, turn, max_tokens=2)
        for number, is_evicted in (7, False), (5, False), (2, True), (7, False), (0, True), (3, True):
            num_computed = await measure(pool, send(http, turns[number].add("Go on."), max_tokens=2))
            assert (num_computed > num_tokens / 2) == is_evicted
            assert await read_predicted_tokens(http) == pytest.approx(num_computed, abs=num_tokens / 3)


async def test_pool_with_the_readmes_store_computes_as_much_as_one_engine(single, tmp_path):
    """The three engines' own caches hold about two thirds of the conversations."""
    async with start_pool(tmp_path, 3, MAX_TOKENS // 32 + 1, has_store=True) as pool:
        assert await compare(pool, single, run_agents) <= 1.1
