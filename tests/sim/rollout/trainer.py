"""A trainer, which updates the fleet through a router's UpdateWeights or through the engines' own calls."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from random import Random

from kvferry.errors import KvferryError
from kvferry.proto import admin_pb2 as pb
from tests.sim.rollout import sources, training_checks
from tests.sim.rollout.scheduler import EngineError

_FAILURE_RATE = 0.25
_MAX_CALL_SECONDS = 200.0
_POLL_SECONDS = 0.25


@dataclass(eq=False)
class Update:
    """A call of UpdateWeights, or the trainer's own update of the engines. An empty ``version`` lets any weights serve.

    Attributes:
        request: That of the call, if it is one.
        router: The one that has got the call.
    """

    version: str
    started_at: float
    request: pb.UpdateWeightsRequest | None = None
    router: object = None
    ended_at: float = math.inf
    has_succeeded: bool = False


class Trainer:
    """Carries out ``plan.training``. ``updates`` has all that it has begun."""

    def __init__(self, world):
        self._world = world
        self._training = world.plan.training
        self.rng = Random(f"training {world.plan.seed}")
        self.updates = []
        self.has_finished = False
        self._has_slowed = False

    async def run(self):
        world = self._world
        calls = []
        for step in self._training.steps:
            await asyncio.sleep(step.delay)
            if self._training.calls_engines:
                await self._update_engines(step)
            else:
                calls += [world.spawn(self._echo(step, delay)) for delay in step.echoes]
                calls.append(world.spawn(self._call_routers(step)))
                await asyncio.wait(calls[-1:], timeout=step.patience)
        await asyncio.gather(*calls)
        self.has_finished = True
        world.log("the trainer has finished")
        world.totals["runs in which the trainer calls the " + ("engines" if self._training.calls_engines else "routers")] += 1
        world.spawn(self._keep_repairing())

    def draw_outcome(self, weights):
        """Return one of the plan's ``failures`` for a load, or ""."""
        training = self._training
        if not training.calls_engines and any(each.is_unusable and each.version == weights for each in training.steps):
            return self.rng.choice([each for each in training.failures if each != "slow"] or ["refused"])
        has_failure = training.failures and not self.has_finished and self.rng.random() < _FAILURE_RATE
        outcome = self.rng.choice(training.failures) if has_failure else ""
        if outcome == "slow" and self._has_slowed:  # A call's time limit allows for one.
            return ""
        self._has_slowed |= outcome == "slow"
        return outcome

    async def _echo(self, step, delay):
        await asyncio.sleep(delay)
        self._world.totals["repeated calls"] += 1
        await self._call(**_describe_call(step))

    async def _call_routers(self, step):
        for _ in range(1 + step.num_repeats):
            update = await self._call(**_describe_call(step))
            if update.has_succeeded or update is not self.updates[-1] or step.patience is not None:
                return
            await asyncio.sleep(self.rng.choice((0, 1)))

    async def _call(self, wanted="", **fields):
        """Call any router. ``wanted`` is the version that the call means, if it does not name it."""
        world = self._world
        router = self.rng.choice(await world.wait_for_routers())
        request = pb.UpdateWeightsRequest(**fields)
        update = Update(wanted or request.version, world.now(), request, router)
        self.updates.append(update)
        world.log(f"CALL {fields} on router {world.routers.index(router)}")
        call = router.update_weights(request)
        await asyncio.wait([call], timeout=_MAX_CALL_SECONDS)
        update.ended_at = world.now()
        error = None
        if not call.done():
            world.report(f"stuck call: {fields} has not returned")
        elif call.cancelled():
            world.log(f"the call for {update.version!r} has lost its router")
            world.totals["calls that lose their router"] += 1
        else:
            try:
                operation = call.result().operation
            except KvferryError as failure:
                error = failure
                world.log(f"the call for {update.version!r} fails: {error}")
                world.totals["failed calls"] += 1
            else:
                update.has_succeeded = True
                world.log(f"the call for {update.version!r} returns: {operation.summary} {operation.notes}")
                world.totals["successful calls"] += 1
            training_checks.check_call(world, update, error)
        return update

    async def _update_engines(self, step):
        """Take the instances through each phase together, or each through all phases on its own. It may not know of one."""
        world = self._world
        if step.naming == "before":
            await self._name(step.version, version=step.version, hold_requests=True)
        self.updates.append(Update(step.version, world.now()))
        known = [each for each in world.instances if not each.is_dead]
        if step.naming != "never" and len(known) > 2 and self.rng.random() < 0.3:
            known.remove(self.rng.choice(known))
        phases = self._pause, self._load, self._resume
        for together in [phases] if step.is_rolling else [(each,) for each in phases]:
            await asyncio.gather(*(self._call_engine(each, together, step) for each in known))
        updated = [each for each in known if not each.is_dead]
        if step.naming == "like" and updated:
            await self._name(step.version, like_instance=self.rng.choice(updated).url)
        elif step.naming in ("like", "after"):
            await self._name(step.version, version=step.version)

    async def _name(self, wanted, **fields):
        while not (await self._call(wanted, **fields)).has_succeeded:
            await asyncio.sleep(1)
            fields = {"version": wanted, "hold_requests": True}

    async def _call_engine(self, instance, phases, step):
        world = self._world
        for phase in phases:
            await asyncio.sleep(self.rng.choice((0, 0, self.rng.uniform(0, 1.5))))
            deadline = world.now() + _MAX_CALL_SECONDS
            call = instance.process.start(phase(instance.control, step))
            while not (call.done() or instance.is_dead):
                await asyncio.wait([call], timeout=_POLL_SECONDS)
                if world.now() > deadline:
                    world.report(f"stuck call: {phase.__name__} of {instance.name} has not returned")
                    return

    async def _pause(self, control, step):
        if step.mode == "sleep":
            await control.sleep()
        else:
            await control.pause(step.mode, clears_cache=self.rng.random() < 0.5)
        control.is_in_update = True

    async def _load(self, control, step):
        while True:
            try:
                await control.load(step.version, step.version)
                break
            except EngineError:
                if control.mode == "in_place":
                    control.abort_all()
                await asyncio.sleep(0.5)
        if self._world.plan.engine == "vllm":
            await control.name(step.version)

    async def _resume(self, control, _):
        control.is_in_update = False
        await control.wake_up()

    async def _keep_repairing(self):
        """Do what the routers cannot, and ``kvferry status`` asks an operator to do."""
        world = self._world
        last = self._training.steps[-1]
        while True:
            await asyncio.sleep(3)
            for instance in world.instances:
                if instance.is_dead or instance.is_leaving:
                    continue
                if self._training.calls_engines and instance.weights_name != last.version:
                    await self._call_engine(instance, (self._pause, self._load, self._resume), last)
                elif instance.control.is_broken and not training_checks.can_replay(world):
                    instance.control.crash()


def _describe_call(step):
    if step.source == "clear":
        return {"clear": True}
    return {"version": step.version, "rolling": step.is_rolling, "in_flight": step.in_flight, **sources.describe_source(step)}
