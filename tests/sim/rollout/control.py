"""An engine's pauses, sleep and weight updates, and the routes through which routers call them.

It follows vLLM 0.32 and 0.36 (``pause_scheduler``, ``reload_weights``) and SGLang 1.0.1 (``pause_generation``,
``update_weights_from_disk``). ``make sim-vllm`` and ``make sim-sglang`` cover what a pause does to the blocks of a hand-off.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import asynccontextmanager

from msgspec.structs import replace

from kvferry.common.protocol.wanted_weights import WHOLE_FIELD
from tests.sim.rollout import sources, weight_names
from tests.sim.rollout.plan import Event
from tests.sim.rollout.scheduler import EngineError

_POLL_SECONDS = 0.1
_RESTART_SECONDS = 5.0
_SLOW_SECONDS = sources.MAX_CALL_SECONDS + 15
_BROKEN = "broken"


class _ResultError(EngineError):
    """A failure that a rank of vLLM returns instead of raising it."""


class Control:
    """The control calls of ``instance``. Each raises EngineError if the engine refuses it.

    Attributes:
        mode: That of its pause, in the engine's words, or nothing.
        is_in_update: Its trainer has paused it, and will resume it.
        loads: The weights of each load that has begun.
    """

    def __init__(self, world, instance):
        self._world = world
        self._instance = instance
        self._scheduler = instance.scheduler
        self._is_vllm = world.plan.engine == "vllm"
        self._core = asyncio.Lock()  # The engine process runs one call at a time, between two steps.
        self._held = set()  # The requests that SGLang's API server has not passed on yet.
        self._num_writers = 0
        self._has_session = False
        self._was_resumed_for_router = False
        self.mode = ""
        self.slept_at = math.inf
        self.is_in_update = False
        self.loads = []

    @property
    def is_broken(self):
        return self._instance.settings.weights == _BROKEN

    @property
    def is_asleep(self):
        return self.slept_at < math.inf

    @property
    def is_busy(self):
        return self._core.locked()

    def admit(self, job):
        """Take a new request, or refuse it."""
        if self._is_vllm and self.is_broken:
            job.connection.note_fault()
            raise EngineError(500, "a weight update has left the model incomplete")
        if self._is_vllm and self.mode in ("abort", "wait") and self._world.plan.training.rejects_in_pause and not self.is_asleep:
            raise EngineError(503, "Generation is paused")
        if not self._is_vllm and (self.mode or self._num_writers):
            self._held.add(job)

    def holds(self, job):
        """Return whether a job, or a canary if that is None, cannot take a step now."""
        if self.is_busy:
            return True
        if job and job.is_aborted:
            return False
        if self.mode == "wait":
            return not (job and _is_running(job))
        if self.mode:
            return True
        return self._num_writers > 0 and (job is None or job in self._held)

    async def note_step(self, job):
        """Announce vLLM's weights, which only a step does. A step on incomplete weights crashes it, and then never returns."""
        instance = self._instance
        self._held.discard(job)
        if not self._is_vllm or (job and job.is_aborted):
            return
        if self.is_broken or self.is_asleep:
            if self._was_resumed_for_router:
                self._world.report(f"engine died: {instance.name} has been resumed without usable weights")
            self.crash()
            await asyncio.Future()
        if instance.announced_weights != instance.weights_name:
            instance.announced_weights = instance.weights_name
            instance.announce()

    def crash(self):
        world = self._world
        slot = self._instance.slot
        world.log(f"{self._instance.name} has no usable weights, and restarts")
        self._scheduler.num_hangs += 1
        world.spawn(world.operators.kill(self._instance, Event(0.0, "kill", slot, _RESTART_SECONDS, world.plan.slots[slot][1])))

    async def pause(self, mode, *, clears_cache=True):
        async with self._use_core(f"pause {mode}"):
            if not self.mode:
                self._instance.pauses.append((self._world.now(), math.inf))
            self.mode = mode
            if mode == "abort":
                self.abort_all()
            if mode == "retract" or (mode == "keep" and clears_cache):
                for job in self._scheduler.jobs:
                    job.is_preempted = job.has_run
        while self.mode == mode and not all(map(self.holds, self._scheduler.jobs)):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)

    async def resume(self, *, is_for_router=False):
        async with self._use_core("resume"):
            self._was_resumed_for_router = is_for_router
            if self.mode:
                start, _ = self._instance.pauses.pop()
                self._instance.pauses.append((start, self._world.now()))
            self.mode = ""

    async def sleep(self):
        await self.pause("abort")
        async with self._use_core("sleep"):
            self.slept_at = self._world.now()

    async def wake_up(self):
        self.slept_at = math.inf
        await self.resume()

    def abort_all(self):
        for job in self._scheduler.jobs:
            if job not in self._held:
                job.is_aborted = True
                job.connection.history.was_aborted = True

    async def load(self, weights, version="", *, is_checked=False):
        """Load weights. vLLM's ``reload_weights`` takes no ``version``. With ``is_checked``, the plug-in watches the tensors."""
        waits = not (self._is_vllm or self.mode)  # SGLang's writer lock waits for the running requests, and holds new ones.
        self._num_writers += waits
        try:
            while waits and not self._held.issuperset(self._scheduler.jobs):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_SECONDS)
            async with self._use_core(f"load {weights}"):
                await self._write(weights, version, is_checked=is_checked)
        finally:
            self._num_writers -= waits

    async def name(self, version):
        async with self._use_core(f"name {version}"):
            self._instance.weights_name = version
            self._check_name(version)

    def _check_name(self, version):
        if self._instance.settings.weights != version:
            self._world.report(f"misnamed: {self._instance.name} calls {self._instance.settings.weights} {version}")

    async def read_statuses(self):
        """Return what vLLM's engine processes report to ``/health``."""
        await self._wait_for_core()
        failure = "reload_weights left the model incomplete" if self.is_broken else ""
        return [replace(weight_names.identify(self._instance.weights_name).status, failure=failure).encode()]

    def find_route(self, path):
        """Return the function that takes a connection to one of the engine's control routes and returns its body, or None."""
        if self._is_vllm:
            routes = {"/is_paused": self._serve_state}
        else:
            routes = {
                "/pause_generation": lambda connection: self.pause(connection.body["mode"]),
                "/continue_generation": lambda _: self.resume(),
                "/update_weights_from_disk": self._serve_update,
                "/begin_weight_update": self._serve_session,
                "/plugin_weight_update": self._serve_update,
                "/end_weight_update": self._serve_session,
            }
        return routes.get(path)

    async def _serve_state(self, _):
        await self._wait_for_core()
        return {"is_paused": bool(self.mode)}

    async def _serve_update(self, connection):
        body = connection.body
        if "payload" in body and not self._has_session:
            raise EngineError(400, "plugin_weight_update must run between begin_weight_update() and end_weight_update()")
        checkpoint = body.get("model_path", "")
        weights = sources.read_weights(checkpoint, body.get("payload", {}).get("handle"))
        is_checked = WHOLE_FIELD in body.get("manifest", ()) and checkpoint.startswith("hub/")
        await self.load(weights, body["weight_version"], is_checked=is_checked)

    async def _serve_session(self, connection):
        begins = connection.path == "/begin_weight_update"
        async with self._use_core(connection.path):
            if begins == self._has_session:
                raise EngineError(400, f"{'a' if begins else 'no'} weight-update session is {'already ' * begins}open")
            self._has_session = begins

    async def _write(self, weights, version, *, is_checked):
        world = self._world
        instance = self._instance
        self.loads.append(weights)
        outcome = world.trainer.draw_outcome(weights)
        status = 500 if self._is_vllm else 400
        if outcome == "refused":
            world.totals["refused loads"] += 1
            raise EngineError(status, "the engine has refused the weights")
        if outcome == "slow":
            world.totals["loads that outlast every timeout"] += 1
            instance.note_fault()
            await asyncio.sleep(_SLOW_SECONDS)
            instance.note_trouble()
        await asyncio.sleep(world.plan.training.load_seconds)
        if world.plan.training.is_partial(weights):
            if is_checked:
                self._refuse_partial()
            weights = f"{weights} over {instance.settings.weights}"
        instance.weights_name = world.draw_name()
        if outcome in ("broken", "rank"):
            world.log(f"{instance.name} is left with incomplete weights")
            world.totals["loads that fail on one rank" if outcome == "rank" else "loads that break an engine"] += 1
            instance.change(weights=_BROKEN)
            instance.note_fault()
            raise (_ResultError if outcome == "rank" else EngineError)(status, "the load has failed halfway")
        instance.change(weights=weights)
        world.totals["loads of NaN weights"] += world.plan.training.is_nan(weights)
        if self._is_vllm:
            instance.weights_name = version or weight_names.CHECKPOINT_PREFIX + weights
            return
        if self.mode == "in_place" and any(map(_is_running, self._scheduler.jobs)):
            raise EngineError(status, "Weights were updated, but the cache was not flushed")
        instance.weights_name = version
        instance.announced_weights = version
        self._check_name(version)

    def _refuse_partial(self):
        """Go back to the previous checkpoint, which vLLM's plug-in does only if those weights have no version."""
        instance = self._instance
        self._world.totals["partial checkpoints found in a load"] += 1
        if self._is_vllm and not instance.weights_name.startswith(weight_names.CHECKPOINT_PREFIX):
            instance.weights_name = self._world.draw_name()
            instance.change(weights=_BROKEN)
            instance.note_fault()
        raise _ResultError(400, "the checkpoint does not replace the model's weights")

    @asynccontextmanager
    async def _use_core(self, call):
        world = self._world
        world.operators.start_triggered("call", {"source": self._instance})
        await self._wait_for_core()
        async with self._core:
            world.log(f"{self._instance.name} runs {call}")
            self._instance.change()
            yield

    async def _wait_for_core(self):
        if self.is_busy:
            async with self._core:  # This keeps the order of the calls.
                pass
        while self._scheduler.num_hangs:  # noqa: ASYNC110
            await asyncio.sleep(5 * _POLL_SECONDS)


class VllmEngines:
    """What the plug-in's ``ControlMiddleware`` calls for a router."""

    def __init__(self, control):
        self._control = control

    async def is_asleep(self):
        await self._control._wait_for_core()
        return self._control.is_asleep

    async def is_paused(self):
        await self._control._wait_for_core()
        return bool(self._control.mode)

    async def is_broken(self):
        await self._control._wait_for_core()
        return self._control.is_broken

    async def pause(self, mode):
        await self._control.pause(mode)

    async def resume(self):
        await self._control.resume(is_for_router=True)

    async def call_ranks(self, method, checkpoint="", handle="", version="", **_):
        if method == "kvferry_set_weight_version":
            await self._control.name(version)
            return [None, None]
        weights = sources.read_weights(checkpoint, handle)
        try:
            await self._control.load(weights, weights if handle else "", is_checked=checkpoint.startswith("hub/"))
        except _ResultError as error:
            return [{}, {"error": str(error)}]
        return [{}, {}]


def _is_running(job):
    """A decode request that still waits for its KV is not."""
    return job.has_run or (job.has_arrived and job.connection.attempt is None)
