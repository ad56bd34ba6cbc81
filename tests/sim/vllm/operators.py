"""What an operator or an RL trainer does to running engines: cache resets, pauses, sleep and weight updates."""

import asyncio

import torch

from tests.sim.data_net import Violation

# Far less than a lease or a load's time limit. Empty steps are up to a second apart here.
_MAX_PAUSE_SECONDS = 5.0


class Operator:
    """Updates weights only in ways that docs/design/kv-identity.md says are noticed."""

    def __init__(self, world):
        self._world = world
        self._version = 1
        self._unnamed = set()  # the engines whose weights were last written directly
        self._num_pausing = 0
        self._locks = {engine: asyncio.Lock() for engine in world.engines}

    async def reset_cache(self, random):
        engine = random.choice(self._world.engines)
        async with self._locks[engine]:
            self._check(engine, await engine.call(engine.core.reset_prefix_cache, random.random() < 0.6, random.random() < 0.3))

    async def update_weights(self, random):
        await self._on_engines(random.choice((self._update_running, self._update_paused)), random)

    async def sleep(self, random):
        await self._on_engines(self._sleep, random)

    async def unify_weights(self):
        """Give all engines the same, named weights."""
        if self._version > 1:
            self._version += 1
            for engine in self._world.engines:
                await self._update(engine, self._version, "reload")

    async def _on_engines(self, action, random):
        """Do the same to most engines, at about the same time."""
        self._version += 1
        version = self._version
        seed = random.random()

        async def run(engine, delay):
            await asyncio.sleep(delay)
            async with self._locks[engine]:
                await action(engine, version, type(random)(seed))

        engines = [engine for engine in self._world.engines if random.random() < 0.85]
        await asyncio.gather(*(run(engine, random.random() * 0.02) for engine in engines))

    async def _update_running(self, engine, version, random):
        # If the weights are already unknown, a stale hit in vLLM's own cache is the operator's fault.
        await self._update(engine, version, "reload" if engine in self._unnamed else random.choice(("reload", "apply", "rpc")))
        await self._follow_up(engine, version, random)

    async def _update_paused(self, engine, version, random):
        mode = random.choice(("abort", "wait", "keep"))
        clears_first = random.random() < 0.5
        if await self._pause(engine, mode, engine.core.pause_scheduler, mode, clears_first):
            await self._idle(engine, random)
            ways = ("reload",) if engine in self._unnamed and not clears_first else ("reload", "apply", "shared", "shared")
            await self._update(engine, version, random.choice(ways))
            await self._follow_up(engine, version, random)
        await engine.call(engine.core.resume_scheduler)

    async def _sleep(self, engine, version, random):
        level = random.choice((1, 1, 2))
        mode = random.choice(("abort", "wait", "keep"))
        if not await self._pause(engine, mode, engine.core.sleep, level, mode):
            await engine.call(engine.core.resume_scheduler)
            return
        await self._idle(engine, random)
        await engine.call(engine.core.wake_up, ["weights"])
        await self._idle(engine, random)
        if level == 2 or random.random() < 0.7:
            await self._update(engine, version, random.choice(("reload", "apply", "shared", "shared")))
        await engine.call(engine.core.wake_up, ["kv_cache"])
        await self._follow_up(engine, version, random)

    async def _pause(self, engine, mode, function, *arguments):
        """Return whether it worked. It must not wait for the other engine, which may be paused too."""
        world = self._world
        started = world.loop.time()
        self._num_pausing += 1
        error = await engine.call(function, *arguments)
        self._num_pausing -= 1
        self._check(engine, error)
        last_kernel = max(engine.last_kernels.values(), default=started)
        seconds = world.loop.time() - max(
            started, last_kernel, *(each.blocked_until for each in world.engines if each is not engine)
        )
        if seconds > _MAX_PAUSE_SECONDS and world.plan.can_end_transfers:
            Violation(f"{engine.spec.name} is idle for {seconds:.1f} s before its pause in the mode {mode} returns")
        return error is None

    def _check(self, engine, result):
        if isinstance(result, Exception) and self._world.plan.can_end_transfers:
            Violation(f"{engine.spec.name} cannot clear its cache: {result!r}")

    async def _idle(self, engine, random):
        """Stay paused for a moment, or for longer than a lease. Like a trainer, first wait for the other pauses to return."""
        await asyncio.sleep(random.choice((0, 0.01, 0.05, 0.05, 15.0)))
        while self._num_pausing:  # noqa: ASYNC110 - time is simulated
            await asyncio.sleep(0.05)

    async def _update(self, engine, version, way):
        """Load new weights, or write them with ``apply_model``, with a function as RPC, or from another process."""

        def write(model):
            model.weight.fill_(version)

        def update():
            engine.note_new_weights()
            if way == "reload":
                engine.core.collective_rpc("reload_weights", kwargs={"weights_iterator": [("weight", torch.tensor([version]))]})
            elif way == "apply":
                engine.core.collective_rpc("apply_model", args=(write,))
            elif way == "rpc":
                engine.core.collective_rpc(lambda worker: write(worker.get_model()))
            else:
                for worker in engine.workers:
                    write(worker.get_model())

        update.__name__ = f"update[{way}, {version}]"
        await engine.call(update)
        self._unnamed.discard(engine) if way == "reload" else self._unnamed.add(engine)

    async def _follow_up(self, engine, version, random):
        if engine in self._unnamed and random.random() < 0.5:
            await engine.call(engine.core.collective_rpc, "kvferry_set_weight_version", None, (f"step-{engine.weights}",))
            self._unnamed.remove(engine)
        if random.random() < 0.6:
            await engine.call(engine.core.reset_prefix_cache, random.random() < 0.3)
