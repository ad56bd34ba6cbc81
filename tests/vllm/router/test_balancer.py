"""One pool of paced vLLMs behind a new router, against the same ones behind nginx. ``make bench-pool`` prints the figures."""

import asyncio
import contextlib
import re
import time
from statistics import mean

import pytest
import pytest_asyncio

from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON
from tests.vllm.support.paced_pool import NUM_SLOTS, STEP_SECONDS, TOKEN_SECONDS, PacedPool, read_report, set_pace
from tests.vllm.support.traffic import Stream, check_tokens

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make bench-pool"),
    pytest.mark.asyncio(loop_scope="module"),
]

MIN_RATIO = 0.95
ADAPTERS = [f"adapter{number}" for number in range(8)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pool(tmp_path_factory):
    """The fourth instance is eager, which changes nothing on a CPU. In Triton's interpreter, no instance would keep its pace."""
    flags = ["--max-loras=2 --no-enforce-eager -cc.mode=0"] * 3 + ["--max-loras=2"]
    paced = PacedPool(tmp_path_factory.mktemp("pool"), OTHER_PYTHON or PYTHON, flags, ADAPTERS)
    async with contextlib.aclosing(paced):
        yield paced


async def measure(pool, name, running):
    """Print and return the figure that the awaitable ``running`` gives, with the work of each instance."""
    counters = "generation_tokens", "kvferry_received_prompts"
    before = {each: await pool.read_counters(each) for each in counters}
    figure = await running
    print(f"\n  {name}: {figure:.3f}", end="")
    for counter, earlier in before.items():
        added = [new - old for new, old in zip(await pool.read_counters(counter), earlier, strict=True)]
        print(f", {counter} {added}", end="", flush=True)
    return figure


async def compare(pool, unit, run):
    """Return the figure of ``run`` through a router and through nginx, and the router's warnings."""
    async with pool.routing() as http:
        ours = await measure(pool, f"kvferry, {unit}", run(http))
        warnings = (await http.post("/admin/api/GetCluster", json={})).json()["warnings"]
    async with pool.balancing() as http:
        theirs = await measure(pool, f"nginx, {unit}", run(http))
    return ours, theirs, "\n".join(each["message"] for each in warnings)


async def send_streams(http, seed, number, max_tokens, gap_seconds):
    streams = [Stream(tuple(prompt), max_tokens) for prompt in make_prompts(seed, number, 40)]
    async with asyncio.TaskGroup() as group:
        for stream in streams:
            group.create_task(stream.read(http))
            await asyncio.sleep(gap_seconds)
    return streams


async def time_burst(http, number, num_prompt_tokens, models=("tiny",), **fields):
    """Send streams all at once, the same number for each model, and return the seconds until the last has ended."""

    async def send(index, prompt):
        body = {"model": models[index * len(models) // number], "prompt": prompt, "stream": True, "ignore_eos": True}
        response = await http.post("/v1/completions", json=body | fields)
        assert response.text.count('"finish_reason":"length"') == fields.get("n", 1), response.text[-500:]

    start = time.monotonic()
    await asyncio.gather(*(send(*each) for each in enumerate(make_prompts("burst", number, num_prompt_tokens))))
    return time.monotonic() - start


async def check_bench_serve(pool, num_instances, arrivals):
    await pool.resize(num_instances)
    flags = ["--random-input-len=96", "--random-output-len=64", f"--num-prompts={2 * NUM_SLOTS * num_instances}"]
    if arrivals == "closed_loop":
        flags.append(f"--max-concurrency={8 * num_instances}")

    async def run(http):
        return (await pool.run_bench_serve(http, *flags))["output_throughput"]

    ours, theirs, _ = await compare(pool, "tokens/s", run)
    assert ours >= MIN_RATIO * theirs


@pytest.mark.parametrize("arrivals", ["all_at_once", "closed_loop"])
async def test_bench_serve_on_two_instances(pool, arrivals):
    await check_bench_serve(pool, 2, arrivals)


async def test_samples_distort_neither_the_objective_nor_the_pressure(pool):
    async def read_under_light_load(http, seed):
        await send_streams(http, seed, 12, 24, gap_seconds=1.5)
        metrics = (await http.get("/metrics")).text
        objective = float(re.search(r"\nkvferry_tpot_objective_seconds\{.*\} (.*)", metrics)[1])
        pressure = float(re.search(r'\nkvferry_pool_pressure\{.*role="both".*\} (.*)', metrics)[1])
        print(f"\n  {seed}: objective {objective:.3f} s, pressure {pressure:.2f}", end="")
        return objective, pressure

    await pool.resize(2)
    async with pool.routing() as http:
        objective, pressure = await read_under_light_load(http, "before")
        for _ in range(10):
            await time_burst(http, 1, 40, n=8, max_tokens=12)
        later_objective, later_pressure = await read_under_light_load(http, "after")
    assert later_objective == pytest.approx(objective, rel=0.25)
    assert later_pressure < pressure + 0.2


async def test_unstreamed_request_is_recalled_after_a_long_wait_and_no_output_is_repeated(pool):
    """The engine has slots for two of the three adapters. The second instance takes many seconds to join."""

    async def send(http, adapter):
        body = {"model": adapter, "prompt": [5, 6], "max_tokens": 400, "ignore_eos": True}
        response = await http.post("/v1/completions", json=body)
        assert response.json()["usage"]["completion_tokens"] == 400

    await pool.resize(1)
    async with pool.routing() as http:
        [before] = await pool.read_counters("generation_tokens")
        async with asyncio.TaskGroup() as group:
            for adapter in ADAPTERS[:3]:
                group.create_task(send(http, adapter))
            await asyncio.sleep(6)
            await pool.resize(2)
        first, second = await pool.read_counters("generation_tokens")
        assert "kvferry_recalls_total 1" in (await http.get("/metrics")).text
    assert first - before == 800
    assert 400 <= second < 410  # It has also run a canary.


async def test_engine_names_the_adapter_that_has_no_slot(pool):
    await pool.resize(2)
    instance = pool.instances[0]
    burst = asyncio.create_task(time_burst(instance.http, 3, 40, ADAPTERS[:3], max_tokens=32))
    counts = set()
    while not burst.done():
        report = await read_report(instance)
        counts.add((len(report.adapters), len(report.waiting_adapters)))
        await asyncio.wait([burst], timeout=0.2)
    await burst
    assert counts >= {(3, 1), (1, 0)}


async def test_instance_that_becomes_slower_is_avoided_and_named(pool):
    async def run(http):
        await send_streams(http, "healthy", 8, 24, gap_seconds=0.5)
        await set_pace(pool.instances[-1], slowdown=3)
        return mean(each.tpot for each in await send_streams(http, "slowed", 24, 32, gap_seconds=1.5))

    await pool.resize(2)
    ours, theirs, warnings = await compare(pool, "mean TPOT in s", run)
    assert MIN_RATIO * ours <= theirs
    assert re.search(rf"{pool.instances[-1].http.base_url.port}.* as long as", warnings), warnings


async def test_joining_instance_with_a_long_first_step_stalls_only_a_canary(pool):
    await pool.resize(2)
    async with pool.routing() as http:
        extension = "--worker-extension-cls=tests.vllm.support.plugins.cold_extension.PaceExtension"
        joining = asyncio.create_task(pool.resize(3, extension))
        streams = []
        while not joining.done() or (await pool.read_counters("generation_tokens"))[2] < 8:
            streams += await send_streams(http, len(streams), 6, 8, gap_seconds=0.1)
        await joining
    assert "compiling kernels" in pool.instances[2].log.read_text()
    print(f"\n  longest TTFT of {len(streams)}: {max(each.ttft for each in streams):.1f} s", end="")
    assert max(each.ttft for each in streams) < 8


async def test_long_first_step_after_the_canary_stalls_few_requests(pool):
    async def run(http):
        await set_pace(pool.instances[-1], first_step_seconds=15)
        streams = await send_streams(http, "joined", 16, 16, gap_seconds=0.75)
        return sum(each.ttft + each.tpot * each.max_tokens > 6 for each in streams)  # That is twice the usual time.

    await pool.resize(2)
    async with pool.routing() as http:
        await send_streams(http, "healthy", 8, 24, gap_seconds=0.5)
        await pool.resize(3)
        await pool.wait_until_listed(http)
        ours = await measure(pool, "kvferry, stalled requests", run(http))
    async with pool.balancing() as http:
        theirs = await measure(pool, "nginx, stalled requests", run(http))
    assert ours <= theirs + 1


async def test_burst_behind_a_long_first_step_is_recalled_with_the_right_tokens(pool):
    async def run(http):
        await set_pace(pool.instances[-1], first_step_seconds=20)
        streams = await send_streams(http, "recalled", 12, 8, gap_seconds=0)
        await check_tokens(pool.instances[0], streams)
        return sum(each.ttft > 15 for each in streams)

    await pool.resize(3)
    ours, theirs, _ = await compare(pool, "stalled requests", run)
    assert ours <= 1 < theirs


@pytest.mark.parametrize("arrivals", ["all_at_once", "closed_loop"])
async def test_bench_serve_on_four_instances(pool, arrivals):
    await check_bench_serve(pool, 4, arrivals)


@pytest.mark.parametrize(
    "burst",
    [
        pytest.param({"number": 44, "num_prompt_tokens": 200, "max_tokens": 200}, id="long_outputs"),
        pytest.param({"number": 16, "num_prompt_tokens": 40, "max_tokens": 16, "n": 16}, id="samples"),
        pytest.param({"number": 32, "num_prompt_tokens": 40, "max_tokens": 32, "models": ADAPTERS}, id="adapters"),
    ],
)
async def test_burst(pool, burst):
    await pool.resize(4)
    ours, theirs, _ = await compare(pool, "seconds", lambda http: time_burst(http, **burst))
    assert MIN_RATIO * ours <= theirs


async def test_eager_member_is_avoided_and_its_setting_is_named(pool):
    async def run(http):
        # On a GPU, an eager engine has a higher fixed cost for each step, and prefills as fast as the others.
        await pool.instances[-1].rpc("set_pace", step_seconds=3 * STEP_SECONDS, token_seconds=TOKEN_SECONDS)
        return mean(each.tpot for each in await send_streams(http, "eager", 40, 32, gap_seconds=0.5))

    await pool.resize(4)
    ours, theirs, warnings = await compare(pool, "mean TPOT in s", run)
    assert MIN_RATIO * ours <= theirs
    assert "--enforce-eager" in warnings
