"""The duties of real vLLM instances of role ``both`` follow the load, and change no answer."""

import asyncio
import time
from dataclasses import dataclass, field, replace

import pytest

from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, OTHER_PYTHON, PYTHON
from tests.vllm.support.pools import NUM_SLOTS, start_pool
from tests.vllm.support.traffic import Load, Stream, check_tokens

pytestmark = [pytest.mark.timeout(1800), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

STEP_SECONDS = 0.15
TOKEN_SECONDS = 0.0015
# Each is about three times what a long prompt gets from an idle instance.
TTFT_OBJECTIVE = 3.5
TPOT_OBJECTIVE = 0.6
LONG_PROMPTS = Load("long prompts", num_clients=6, num_prompt_tokens=512, output_lengths=range(4, 9))
# These streams need three instances. Their prompts fill no block, so they can repeat, which keeps the reference cheap.
LONG_OUTPUTS = Load("long outputs", 2 * NUM_SLOTS + 8, num_prompt_tokens=24, output_lengths=range(48, 97), num_prompts=10)
# Each load, and the numbers of decoding instances that suit it.
PHASES = ((LONG_PROMPTS, {1}), (LONG_OUTPUTS, {3, 4}), (replace(LONG_PROMPTS, name="long prompts again"), {1}))
STEADY_SECONDS = 25
MAX_PHASE_SECONDS = 240


@dataclass
class Run:
    """The streams and the duration of each phase, and the streams that started before the first."""

    early: list[Stream]
    phases: list[list[Stream]] = field(default_factory=list)
    durations: list[float] = field(default_factory=list)

    def list_streams(self):
        return sum(self.phases, self.early)

    def report(self, name):
        """Print each phase's requests, and return the goodput in requests per second."""
        num_good = 0
        for streams, seconds in zip(self.phases, self.durations, strict=True):
            timely = [each for each in streams if each.ttft <= TTFT_OBJECTIVE and each.tpot <= TPOT_OBJECTIVE]
            num_good += len(timely)
            print(f"{name}: {len(timely)} of {len(streams)} requests in {seconds:.0f} s met the objectives")
        goodput = num_good / sum(self.durations)
        print(f"{name}: goodput {goodput:.2f}/s")
        return goodput


async def wait_until(condition, what, seconds=MAX_PHASE_SECONDS):
    """Poll slowly, to leave the CPU to the engines."""
    deadline = time.monotonic() + seconds
    while not await condition():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        await asyncio.sleep(0.5)


async def start_streams(group, routers, max_tokens):
    """Start a stream on each of two idle decoding instances. One of them must move when its instance starts to prefill."""
    streams = [Stream(tuple(prompt), max_tokens) for prompt in make_prompts("early", 2, 40)]
    for stream in streams:
        group.create_task(stream.read(routers.clients[0]))
        await wait_for_tokens(stream, 1)
    return streams


async def wait_for_tokens(stream, number):
    async def has_tokens():
        return len(stream.tokens) >= number

    await wait_until(has_tokens, f"a stream has {number} tokens")


async def wait_for_duties(routers, numbers, steady_seconds=0):
    """Wait until all routers have let one of ``numbers`` of instances decode for that long. Print each change."""
    start = time.monotonic()
    unsuitable_at = start
    previous = None

    async def have_followed():
        nonlocal unsuitable_at, previous
        counts = await routers.count_decoding()
        now = time.monotonic()
        if counts != previous:
            print(f"after {now - start:.0f} s, the routers let {counts} instances decode")
            previous = counts
        if not numbers.issuperset(counts):
            unsuitable_at = now
            return False
        return now - unsuitable_at >= steady_seconds

    await wait_until(have_followed, f"{numbers} instances decode")


async def run_phases(routers, durations=None):
    """Run each phase for its duration, or else until the duties have followed it."""
    async with asyncio.TaskGroup() as group:
        run = Run(await start_streams(group, routers, 400))
        for index, (load, numbers) in enumerate(PHASES):
            print(load.name)
            start = time.monotonic()
            with load.running(group, routers) as streams:
                await (asyncio.sleep(durations[index]) if durations else wait_for_duties(routers, numbers, STEADY_SECONDS))
            run.phases.append(streams)
            run.durations.append(time.monotonic() - start)
    return run


@pytest.mark.extended
async def test_duties_follow_a_shifting_load_with_more_goodput_than_an_even_split(tmp_path):
    # In Triton's interpreter, each stream adds so much to a step that the CPU would decide the goodput.
    async with start_pool(tmp_path, 4, OTHER_PYTHON or PYTHON) as pool:
        await pool.slow(STEP_SECONDS, TOKEN_SECONDS)
        async with pool.routing(2) as routers:
            await wait_for_duties(routers, {2})
            try:
                pooled = await run_phases(routers)
            finally:
                for change in (await routers.read_splits())[0]["changes"]:
                    print(f"{change['time']:.0f} {change['instances']} {change['duty']}: {change['reason']}")
            num_moved = await routers.count_moves()
        num_received = await pool.count_received()
        print(f"{num_received} hand-offs arrived, of which {num_moved} moved a stream")
        pooled_goodput = pooled.report("one pool")
        for instance in pool.instances:
            await instance.reset_prefix_cache()
        async with pool.routing(2, num_prefill=2) as routers:
            fixed = await run_phases(routers, pooled.durations)
        fixed_goodput = fixed.report("2:2")
        await pool.slow(0, 0)
        await check_tokens(pool.instances[0], pooled.list_streams() + fixed.list_streams())
    assert num_received - num_moved > len(pooled.phases[0]) / 2
    assert pooled_goodput > fixed_goodput


@pytest.mark.skipif(not IS_OFFICIAL, reason="only vLLM's V2 model runner records the trails that moves need")
@pytest.mark.parametrize(
    ("num_instances", "num_routers"),
    [pytest.param(3, 1, marks=pytest.mark.vllm_ci), pytest.param(4, 2, marks=pytest.mark.extended)],
)
async def test_long_prompts_turn_a_decoding_instance_to_prefill_and_its_stream_moves(tmp_path, num_instances, num_routers):
    # Decode needs little at any speed of the machine: these responses end at once, and the two streams fill no batch.
    load = Load("long prompts", num_clients=4, num_prompt_tokens=200, output_lengths=range(2, 3))
    async with start_pool(tmp_path, num_instances, PYTHON) as pool, pool.routing(num_routers) as routers:
        await pool.slow(0.1, 0)
        await wait_for_duties(routers, {2})
        async with asyncio.TaskGroup() as group:
            early = await start_streams(group, routers, 960)
            with load.running(group, routers) as streams:
                await wait_for_duties(routers, {1})
            await wait_until(routers.count_moves, "a stream has moved")
            await asyncio.gather(*(wait_for_tokens(each, len(each.tokens) + 8) for each in early))
            for stream in early:
                stream.is_abandoned = True
        num_moved = await routers.count_moves()
        num_received = await pool.count_received()
        print(f"{num_received} hand-offs arrived, of which {num_moved} moved a stream")
        assert num_received > num_moved
        await pool.slow(0, 0)
        await check_tokens(pool.instances[0], early + streams)
