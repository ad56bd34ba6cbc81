"""An instance that computes NaN, or a request that does so anywhere, under the real withdrawals of routers and engines.

All prompts share a prefix. So a prefix cache, or the store under one salt, is corrupt as a whole once it has any corrupt KV.
Corruption is tracked beside the tokens, which stay right, so that the oracle still judges everything else.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from functools import partial
from random import Random

from msgspec.json import encode

from kvferry.router.backends.proxy.withdrawal.nans import NanWatcher
from kvferry.workers.resume.asgi import respond
from kvferry.workers.withdrawal.middleware import WithdrawalMiddleware
from kvferry.workers.withdrawal.state import WithdrawalState
from tests.sim.rollout.history import History

# Other routers learn of a withdrawal by their next health check, and only they may know an instance that has just started.
_NOTICE_SECONDS = 3.0
_DETECTION_SECONDS = 8.0


class Corruption:
    """``kind`` is what yields NaN in this run: an "instance", a "request", a trainer's "weights" or "nothing".

    It is None if engines lack the feature.

    Attributes:
        corrupt_salts: Those under which the store has corrupt KV.
        withdrawn_for_weights: The instances that a router has withdrawn while they had a trainer's NaN weights.
    """

    def __init__(self, world):
        self._world = world
        plan = world.plan
        rng = self._rng = Random(f"corruption {plan.seed}")
        [self.kind] = rng.choices(("instance", "request", "nothing", None), (15, 5, 2, 78))
        settings = [each for _, each in plan.slots.values()] + [each.successor for each in plan.events]
        has_proxy = any(each.drops_headers for each in settings) or any(each.action == "toggle_proxy" for each in plan.events)
        if has_proxy or any(each.release != "current" for each in settings):  # The manual says to restart such instances.
            self.kind = None
        if plan.spares_bystanders:  # Such a fleet can spare only the two instances that its plan ends.
            self.kind = None
        if plan.training:  # Its checks expect every instance to serve again, once it has good weights.
            self.kind = "weights" if any(each.is_nan for each in plan.training.steps) else None
        self.engines = {}
        self.culprit = None
        self.corrupt_salts = set()
        self.withdrawn_for_weights = set()
        self._has_store = rng.random() < 0.7
        self._first_nan_at = math.inf
        self._finished_at = math.inf
        self._is_withdrawn = False
        self._updated = set()
        for number in range(5 if self.kind == "instance" else 0):
            changes = {"at": 3 * number + rng.uniform(3, 6), "max_tokens": 3, "cuts": (), "pause_seconds": 0.0}
            request = replace(rng.choice(plan.requests), name=f"w{number}", fatal=None, retry_of="", **changes)
            world.histories[request.name] = History(request)

    def add_instance(self, instance):
        if self.kind:
            self.engines[instance] = _Engine(self._world, self, instance)

    def add_router(self, router):
        if self.kind:
            router.cluster.shared._clock_offset = 0.0  # Without a directory, it would follow the real time.
            backend = router.backend
            watcher = NanWatcher(
                backend.monitors,
                backend.withdrawals,
                partial(self._withdraw, router),
                clock=backend.clock,
                registry=backend.registry,
                rng=backend.rng,
            )
            router._tasks.append(self._world.loop.create_task(watcher.run()))

    async def run(self):
        """Corrupt an instance. An operator may repair it later, and put it back through any router."""
        world = self._world
        await asyncio.sleep(self._rng.uniform(1, 4))
        if not (alive := [each for each in world.instances if not each.is_dead]):
            return
        self.culprit = self._rng.choice(alive)
        self.engines[self.culprit].is_faulty = True
        world.log(f"CORRUPT {self.culprit.name}")
        await asyncio.sleep(self._rng.choice((10, 1000)))
        if self._finished_at < world.now() - _NOTICE_SECONDS:
            world.log(f"REPAIR {self.culprit.name}")
            self.engines[self.culprit].is_faulty = False
            self._disturb_all()
            router = self._rng.choice([each for each in world.routers if not each.is_stopping])
            router.backend.withdrawals.lift(self.culprit.host, self.culprit.url)

    def note_corrupt_step(self, instance, job):
        """Judge a step that has used corrupt KV."""
        world = self._world
        if self._has_store and job.salt == self.engines[instance].salt:  # Requests from before a withdrawal store nothing.
            self.corrupt_salts.add(job.salt)
        if instance is self.culprit:
            self._first_nan_at = min(self._first_nan_at, world.now())
        attempt = job.connection.attempt
        if attempt is None or job.has_run:
            return
        world.totals["requests with corrupt KV"] += 1
        if attempt.opened_at > self._finished_at + _NOTICE_SECONDS * (instance not in self._updated):
            world.report(f"corrupt KV: {instance.name} serves it to {job.connection.history.name} after its withdrawal")
        if not self._is_withdrawn and world.now() > self._first_nan_at + _DETECTION_SECONDS and self._is_calm():
            world.report(f"corrupt KV: {self.culprit.name} is not withdrawn")

    def _is_calm(self):
        """Return whether nothing keeps a router from running canaries."""
        world = self._world
        is_uniform = len({(each.settings.block_size, each.announced_weights) for each in world.instances}) == 1
        is_steady = all(each.is_serving and each.changed_at < 0 and each.scheduler.slowdown == 1 for each in world.instances)
        return is_uniform and is_steady and len(world.instances) == len(world.plan.slots) and not world.plan.router_stops

    async def _withdraw(self, router, withdrawal):
        world = self._world
        blamed = [each for each in world.instances if each.url == withdrawal.url]
        world.log(f"WITHDRAW {withdrawal.label}, because {withdrawal.cause}")
        # A router cannot tell whether a lost instance had supplied the first NaNs. That costs the cache, but no instance.
        was_lost = withdrawal.is_lifted and any(each.troubled_at > 0 or each.is_dead for each in blamed)
        has_had_nans = any(self.engines[each].has_had_nan_weights for each in blamed)
        world.totals["withdrawals for NaN weights"] += has_had_nans
        self.withdrawn_for_weights.update(blamed if has_had_nans else ())
        if self.culprit not in blamed and not has_had_nans and not (was_lost and self.kind != "nothing"):
            world.report(f"healthy instance withdrawn: {withdrawal.label}")
        self._disturb_all()
        router.backend.withdrawals.add([withdrawal])
        if self.culprit in blamed and (self.culprit.is_dead or not withdrawal.is_lifted):
            self._is_withdrawn = True
            self.culprit.left_at = min(self.culprit.left_at, world.now())
            router._tasks.append(world.spawn(self._finish(router, withdrawal)))

    async def _finish(self, router, withdrawal):
        world = self._world
        started = [each for each in world.instances if each is not self.culprit]
        problems = await router.backend.withdrawals.spread(withdrawal.models)
        self.corrupt_salts.clear()  # This is the erase, which `make sim-store` covers.
        if not any(problems.values()) and self._finished_at == math.inf:
            world.log("the withdrawal has finished")
            world.totals["withdrawals"] += 1
            self._finished_at = world.now()
            self._updated = {each for each in started if each.host in problems or each.url in problems}

    def _disturb_all(self):
        """Running requests can no longer move with their KV, and hand-offs that are under way are refused."""
        for instance in self._world.instances:
            instance.note_trouble()


class _Engine:
    """Gives an instance a prefix cache that can be corrupt, and gives its jobs ``salt`` and ``is_corrupt``."""

    def __init__(self, world, corruption, instance):
        self._world = world
        self._corruption = corruption
        self._instance = instance
        self._state = WithdrawalState(self._drop_kv)
        self._state._start_id = 1 + len(corruption.engines)
        self._has_corrupt_cache = False
        self.salt = ""
        self.is_faulty = False
        self.jobs = []
        self.prefills = []
        scheduler = instance.scheduler
        scheduler._enqueue = partial(self._enqueue, scheduler._enqueue)
        scheduler.prefill = partial(self._prefill, scheduler.prefill)
        scheduler.find_mismatch = partial(self._receive, scheduler.find_mismatch)
        scheduler._step = partial(self._step, scheduler._step)
        for server in instance.servers:
            server.app._app = WithdrawalMiddleware(partial(self._route, server.app._app), self._call_scheduler)

    @property
    def has_had_nan_weights(self):
        return self._corruption.kind == "weights" and any(map(self._world.plan.training.is_nan, self._instance.control.loads))

    @property
    def computes_nan(self):
        training = self._world.plan.training
        return training.is_nan(self._instance.settings.weights) if training else self.is_faulty

    def find_sender(self, kv, history):
        """Return the prefill that has computed KV, or else the running job that has offered it."""
        offering = [job for job in self.jobs if job.connection.history is history and job.has_run]
        return next((job for each, job in self.prefills if each is kv), None) or offering[-1]

    def _drop_kv(self, salt):
        self.salt = salt
        self._has_corrupt_cache = False

    async def _call_scheduler(self, order):
        await asyncio.sleep(self._world.rng.uniform(0, self._world.plan.step_seconds))
        while self._instance.is_stalled:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        return [self._state.exchange(order)]

    async def _enqueue(self, enqueue, job):
        await enqueue(job)
        job.salt = self.salt
        job.is_corrupt = self._has_corrupt_cache or self.salt in self._corruption.corrupt_salts
        self.jobs.append(job)

    async def _prefill(self, prefill, job):
        kv = await prefill(job)
        self._compute(job)
        self.prefills.append((kv, job))
        return kv

    def _receive(self, find_mismatch, job, sample, kv):
        if mismatch := find_mismatch(job, sample, kv):
            return mismatch
        sender = self._corruption.engines[kv.holder].find_sender(kv, job.connection.history)
        if sender.salt != job.salt:
            return "the instances have different withdrawals of KV"
        job.is_corrupt |= sender.is_corrupt
        return None

    def _step(self, step, job):
        self._compute(job)
        step(job)

    def _compute(self, job):
        job.is_corrupt |= self.is_faulty
        is_bad_request = self._corruption.kind == "request" and (job.adapter or job.connection.history.name == "r0")
        self._state.num_nan_steps += bool(job.is_corrupt or is_bad_request or self.computes_nan)
        if job.is_corrupt:
            self._has_corrupt_cache |= job.salt == self.salt
            self._corruption.note_corrupt_step(self._instance, job)

    async def _route(self, route, scope, receive, send):
        """Answer canaries."""
        body = scope["connection"].body
        if not ("logprobs" in body or "return_logprob" in body):
            await route(scope, receive, send)
            return
        await self._instance.scheduler.wait_for_step()
        own = None if self.computes_nan else -1.0
        if "logprobs" in body:
            await respond(send, 200, b"data: %b\n\n" % encode({"choices": [{"logprobs": {"token_logprobs": [own]}}]}))
            return
        logprobs = [[own]] * body["sampling_params"]["max_new_tokens"] if self._instance.is_plain else [[own]]
        if self._instance.decodes and not self._instance.is_plain:
            prefill = self._world.find_host(body["bootstrap_host"])
            sender = self._corruption.engines[prefill]
            if prefill.is_dead or sender.salt != self.salt:
                await respond(send, 500, b"{}")
                return
            logprobs = [[None], [None]] if sender.computes_nan else [[-1.0], [own]]
        await respond(send, 200, encode({"meta_info": {"output_token_logprobs": logprobs}}))
