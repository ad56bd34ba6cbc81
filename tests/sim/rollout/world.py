"""Runs one plan in simulated time."""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections import Counter
from contextvars import Context
from itertools import count
from random import Random

from tests.sim.loop import SimLoop
from tests.sim.rollout import checks, fatal, sources, training_checks
from tests.sim.rollout.clients import run_client
from tests.sim.rollout.corruption import Corruption
from tests.sim.rollout.directory import Server
from tests.sim.rollout.history import History
from tests.sim.rollout.instance import Instance
from tests.sim.rollout.operators import Operators
from tests.sim.rollout.routers import Router
from tests.sim.rollout.stalled_links import StalledLink
from tests.sim.rollout.trainer import Trainer

# This is less than the routers' idle timeout and SGLang's transfer timeout, so no request may depend on those.
_MAX_SECONDS = 240.0
_RELEASE_SECONDS = 4.0
_OUTCOMES = ("moved", "stayed", "resumed", "failed", "cancelled")


class World:
    """The fleet, the routers and the clients of ``plan``.

    Attributes:
        context: That of the network and the operators, which belong to no process.
        instances: All that have ever started. ``by_url`` has the latest at each URL.
        totals: How often each outcome has occurred.
    """

    def __init__(self, plan, *, is_traced=False):
        self.plan = plan
        self.rng = Random(plan.seed)
        self.loop = SimLoop(self.rng)
        self.now = self.loop.time
        self.context = Context()
        self.trainer = Trainer(self) if plan.training else None
        self.has_updates = bool(plan.training) or any(each.action.endswith(("weights", "checkpoint")) for each in plan.events)
        self.instances = []
        self.by_url = {}
        self.routers = []
        self.directory = Server(self)
        self.state_files = sources.StateFiles()
        self.histories = {each.name: History(each) for each in plan.requests}
        self.operators = Operators(self)
        self.corruption = Corruption(self)
        self.link = StalledLink(self)
        self.violations = []
        self.totals = Counter()
        self.trace = []
        self._is_traced = is_traced
        self._is_over = False
        self._names = count()

    def run(self):
        logger = logging.getLogger("kvferry")
        logger.setLevel(logging.WARNING if self._is_traced else logging.ERROR)
        logger.handlers = [LogReader(self)]
        try:
            with sources.serving_files(self.plan.training):
                self.loop.run_until_complete(self._run())
        except Exception:  # noqa: BLE001 - reported with its seed
            self.report(f"internal error: {traceback.format_exc()}")
        for error in self.loop.errors + self.loop.unheard():
            self.report(f"internal error: {error}")
        self._is_over = True
        self.loop.afterlife(30.0)
        return self

    def log(self, text):
        if self._is_traced and not self._is_over:
            self.trace.append(f"{self.now():8.3f} {text}")

    def report(self, violation):
        if not self._is_over:
            self.log(f"VIOLATION {violation}")
            self.violations.append(violation)

    def spawn(self, work):
        return self.loop.create_task(work, context=self.context.copy())

    def draw_name(self):
        return f"n{next(self._names)}"

    def find_host(self, host):
        return self.by_url[f"http://{host}"]

    def note_takeover(self, history, attempt):
        # An attempt that is aborted before its first step only ends the recovery in which its request was.
        is_void = attempt.job.is_aborted and not attempt.job.has_run
        if attempt.took_over_at == math.inf and attempt.is_open and not is_void:
            attempt.took_over_at = self.now()
            self.log(f"{attempt.instance.name} {history.name} has output, at {[*map(len, attempt.job.outputs)]} tokens")

    async def start_instance(self, slot, delay, settings):
        await asyncio.sleep(delay)
        instance = Instance(self, slot, settings)
        self.instances.append(instance)
        self.corruption.add_instance(instance)
        self.by_url[instance.url] = instance
        self.log(f"{instance.name} starts with {settings}")

    async def wait_for_routers(self):
        """Return those that accept connections, once there are any."""
        while True:
            running = [each for each in self.routers if not (each.is_stopping or (self.trainer and each.is_starting))]
            if running:
                return running
            await asyncio.sleep(0.5)

    async def stop_router(self, router, *, is_killed):
        self.log(f"router {self.routers.index(router)} {'is killed' if is_killed else 'stops'}")
        self.totals["router stops"] += 1
        await router.stop(is_killed=is_killed)

    async def start_router(self, delay):
        await asyncio.sleep(delay + self.rng.uniform(0, 0.4))
        self.routers.append(Router(self))
        self.corruption.add_router(self.routers[-1])

    async def _replace_router(self, at, is_killed):
        """Start a router, and stop an older one once that is ready, as a Deployment does."""
        await self.start_router(at)
        new = self.routers[-1]
        while not new.cluster.registry.is_ready():  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        older = [each for each in self.routers[: self.routers.index(new)] if not each.is_stopping]
        if older:
            await self.stop_router(self.rng.choice(older), is_killed=is_killed)

    async def _restart_directory(self):
        for delay, seconds in self.plan.directory_losses:
            await asyncio.sleep(delay)
            await self.directory.restart(seconds)

    async def _run(self):
        for slot, (delay, settings) in self.plan.slots.items():
            self.spawn(self.start_instance(slot, delay, settings))
        for delay in self.plan.routers:
            self.spawn(self.start_router(delay))
        for at, is_killed in self.plan.router_stops:
            self.spawn(self._replace_router(at, is_killed))
        self.spawn(self._restart_directory())
        self.spawn(self.link.run())
        self.spawn(checks.watch_mirrors(self))
        for history in self.histories.values():
            history.task = self.spawn(run_client(self, history))
        self.operators.start()
        if self.corruption.kind == "instance":
            self.spawn(self.corruption.run())
        if self.trainer:
            self.spawn(training_checks.watch_updated(self))
            await self.trainer.run()
            await self._wait_for_convergence()
        await asyncio.wait([each.task for each in self.histories.values()], timeout=_MAX_SECONDS)
        for history in self.histories.values():
            if not history.task.done():
                self.report(f"stuck: {history.name} has not ended")
                return
            history.task.result()
        fatal.check_run(self)
        await self._wait_for_release(checks.list_held, _RELEASE_SECONDS)
        await self._wait_for_release(checks.list_overcounted, checks.MIRROR_SECONDS)
        for router in self.routers:
            checks.check_outcomes(self, router)
            self.totals.update({each: router.count(each) for each in _OUTCOMES})
            self.totals["optional moves"] += router.count("moved", metric="duty_moves")
            self.totals["abandoned optional moves"] += router.count("stayed", metric="duty_moves")
        self.totals["runs with a pool"] = int(self.plan.has_pool)
        self.totals["requests"] = sum(each.router is not None for each in self.histories.values())
        self.totals["complete answers"] = sum(each.answer.is_complete for each in self.histories.values())

    async def _wait_for_convergence(self):
        while not self.operators.is_idle:  # noqa: ASYNC110
            await asyncio.sleep(1)
        deadline = self.now() + training_checks.CONVERGENCE_SECONDS
        while found := training_checks.list_unconverged(self):
            if self.now() >= deadline:
                self.report(f"no convergence: {', '.join(found)}")
                return
            await asyncio.sleep(1)

    async def _wait_for_release(self, list_held, seconds):
        deadline = self.now() + seconds
        await asyncio.sleep(0.5)
        while held := list_held(self):
            if self.now() >= deadline:
                self.report(f"leak: {', '.join(held)}")
                return
            await asyncio.sleep(0.5)


class LogReader(logging.Handler):
    """Adds the product's log to the trace. Nothing in a plan justifies an error in it."""

    def __init__(self, world):
        super().__init__()
        self._world = world

    def emit(self, record):
        if record.levelno >= logging.ERROR:
            self._world.report(f"internal error: {self.format(record)}")
        else:
            self._world.log(f"log: {record.getMessage()}")
