"""Agent turns: prompts whose prefix the prefill instance has, and which are disturbed once that prefix has begun to arrive."""

import asyncio
from dataclasses import dataclass
from itertools import count

from tests.sim.data_net import Violation
from tests.sim.vllm.clients import Job, Response

PREFILL = {"do_remote_decode": True}
STEP_SECONDS = 0.6  # The link needs far less for any prompt, and vLLM stops polling after a second.
DISTURBANCES = ("nothing", "abort", "decode abort", "preemption", "eviction", "sleep", "weight update")
_SOURCES = ("cache", "cache", "store", "same step", "previous step")


@dataclass
class Turn:
    first: Response
    second: Response

    async def finish(self):
        await asyncio.gather(self.first.done, self.second.done)


class Pair:
    """The world's two engines under concurrent dispatch."""

    def __init__(self, world, send):
        self.prefill, self.decode = world.engines
        self.source = None
        self._world = world
        self._send = send
        self._numbers = count()

    async def connect(self):
        """Learn the prefill instance's address with a first hand-off."""
        job = Job([1, 2, 3, 4, 5, 6], 1)
        self.source = (await self._send(self.prefill, "hello-p", job, dict(PREFILL)).done).params
        await self._send(self.decode, "hello-d", job, dict(self.source)).done
        await self._world.settle()

    def compute(self, engine, prompt, num_tokens=1):
        return self._send(engine, f"local{next(self._numbers)}", Job(prompt, num_tokens))

    async def cache(self, engine, prefix, *, only_in_store=False):
        await self.compute(engine, [*prefix, 0]).done
        await self._world.settle()
        if only_in_store:
            await engine.call(engine.core.reset_prefix_cache)
            await self.cache(engine, [])  # The first request after a reset waits for a check of the weights.

    async def await_start(self, response):
        started = asyncio.Event()
        self._world.watch(lambda: response.name in self.prefill.first_starts, started.set)
        await started.wait()

    async def dispatch(self, prompt, delay=0.0):
        """Send a turn to both instances. The decode instance gets it ``delay`` seconds later."""
        name = f"turn{next(self._numbers)}"
        first = self._send(self.prefill, f"{name}p", Job(prompt, 1), PREFILL | {"transfer_id": name})
        await asyncio.sleep(delay)
        return Turn(first, self._send(self.decode, f"{name}d", Job(prompt, 2), self.source | {"transfer_id": name}))

    def count_received(self, start, end=float("inf")):
        """Return the bytes that the decode ranks have uploaded from their staging pools between two times."""
        return self.decode.device.count_staged(start, end, to_host=False)

    async def disturb(self, turn, how):
        """Disturb a turn between two steps of its prefill, and return whether that was still possible."""
        prefill = self.prefill
        if how == "sleep":
            if await prefill.call(prefill.core.sleep, 1, "keep") is not None:
                await prefill.call(prefill.core.resume_scheduler)
                return False
            await asyncio.sleep(2 * STEP_SECONDS)
            await prefill.call(prefill.core.wake_up)
        elif how in ("preemption", "eviction"):
            return await prefill.call(self.preempt, turn.first.name, how == "eviction")
        elif how in ("abort", "decode abort"):
            engine, response = (prefill, turn.first) if how == "abort" else (self.decode, turn.second)
            response.done.set_result(response)
            engine.abort(response.name)
        return True

    def preempt(self, name, evicts):
        if self.prefill.get_state(name) != "RUNNING":
            return False
        self.prefill.preempt(self.prefill.scheduler.requests[name])
        if evicts:  # vLLM frees the blocks only after the steps in flight, so the request must not take them back before.
            pool = self.prefill.scheduler.kv_cache_manager.block_pool
            pool.evict_blocks({block.block_id for block in pool.blocks if block.block_hash is not None})
            self.prefill.overwrite_free_blocks()
        return True


async def run_turn(world, clients, operator, random):
    """Run one random turn on idle engines. Its prefix must arrive during the prefill, and the model checks all KV."""
    pair = Pair(world, clients.send)
    prefill = pair.prefill
    await pair.connect()
    prefix = clients.draw_tokens(random, random.randint(2, 3) * world.unit_tokens)
    prompt = prefix + clients.draw_tokens(random, 5 + clients.draw_length(random, 3))
    shared = prompt[: len(prefix) + prefill.spec.lookahead]
    source = random.choice(_SOURCES)
    if source in ("cache", "store"):
        await pair.cache(prefill, shared, only_in_store=source == "store")
    if random.random() < 0.3:
        await pair.cache(pair.decode, prefix[: world.unit_tokens])
    prefill.device.step_seconds = STEP_SECONDS
    if source.endswith("step"):
        writer = pair.compute(prefill, [*shared, 0])
        if source == "previous step":
            await pair.await_start(writer)
    started_at = world.loop.time()
    turn = await pair.dispatch(prompt, random.choice((0.0, 0.05)))
    while not (turn.first.done.done() or pair.count_received(started_at)):  # noqa: ASYNC110 - time is simulated
        await asyncio.sleep(0.01)
    if not (turn.first.done.done() or turn.second.done.done()):
        how = random.choices(DISTURBANCES, (1, 2, 1, 3, 3, 1, 1))[0]  # The prefill often ends before it can be preempted.
        if source.endswith("step") and random.random() < 0.5:  # Only a load that succeeds shows a block that was read too soon.
            how = "nothing"
        if how in ("sleep", "weight update") and not world.plan.has("weight_updates"):
            how = "nothing"
        if how == "weight update":
            await operator.update_weights(random)
        world.early_sends[how] += await pair.disturb(turn, how)
    elif source != "same step" and prefill.first_starts[turn.first.name] >= len(prefix):
        Violation(f"nothing of a prefix from the {source} arrives before the last kernel")
    prefill.device.step_seconds = None
    await turn.finish()
    await world.settle()
