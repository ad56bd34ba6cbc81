"""An engine's scheduler. It generates on its own clock, whether or not a router reads."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvferry.common.protocol.steps import StepMeter, StepTotals
from kvferry.sim.model.linear import build_linear_engine
from tests.sim.rollout import checks, fatal, model, training_checks

_LONG_PROMPT_TOKENS = 45


class EngineError(Exception):
    def __init__(self, status, message):
        super().__init__(message)
        self.status = status


class AbortedError(Exception):
    """An operator has aborted the job."""


class Kv(NamedTuple):
    """KV that ``holder`` keeps for a hand-off. A receiver can check all but its provenance."""

    holder: Any
    tokens: tuple[int, ...]
    weights_name: str
    adapter: str
    provenance: tuple
    was_cached: bool


class Step(NamedTuple):
    """One sample's result of a step."""

    sample: int
    tokens: list[int]
    finish_reason: str | None
    weights_name: str = ""
    computation: Any = None


@dataclass(eq=False)
class Job:
    """A request as its API server has resolved it.

    Attributes:
        adapter: The content that it keeps to its end, even if the adapter is replaced or unloaded.
        outputs: The tokens of each sample, including those from earlier instances.
        provenance: That of each unfinished sample's KV.
        received: The KV that it has got from other instances, or None, for each such sample.
        results: Steps, and then None or an EngineError.
        check_arrival: The plug-in's check when the scheduler gets the job. It raises EngineError to refuse it.
        check_step: Likewise for each step. It returns the plug-in's description of the step, which becomes ``computation``.
        is_preempted: A pause has dropped its KV, which its next step computes again.
        reported_weights: The ``weights_name`` of the last step that the API server has got.
    """

    id: str
    connection: Any
    prompt: tuple[int, ...]
    image: str | None
    adapter: str
    temperature: float
    max_tokens: int
    rank: int
    outputs: list[list[int]]
    provenance: dict = field(default_factory=dict)
    received: dict = field(default_factory=dict)
    results: asyncio.Queue = field(default_factory=asyncio.Queue)
    check_arrival: Any = lambda: None
    check_step: Any = lambda: None
    computation: Any = None
    weights_name: str = ""
    reported_weights: str = ""
    has_stale_kv: bool = False
    has_arrived: bool = False
    has_run: bool = False
    is_aborted: bool = False
    is_preempted: bool = False
    num_suspensions: int = 0
    num_steps: int = 0

    def list_unfinished(self):
        return [sample for sample, output in enumerate(self.outputs) if len(output) < self.max_tokens]

    def count_tokens(self):
        return len(self.prompt) + sum(map(len, self.outputs))

    def list_tokens(self, sample):
        return (*self.prompt, *self.outputs[sample])


class Scheduler:
    """The engine process of ``instance``.

    Attributes:
        kept: The KV that waits for a receiver, by the name of its hand-off.
        declined: The hand-offs that will not take place.
        unnamed: Those whose name a router can learn only from the prefill's response.
        images: Those that API servers have sent.
        slowdown: How many times their usual time its steps take.
        meter: Its decode steps.
    """

    def __init__(self, world, instance):
        self._world = world
        self._instance = instance
        self._prefix_cache = set()
        self.jobs = {}
        self.rooms = {}  # The plug-in's, by rank.
        self.kept = {}
        self.declined = set()
        self.unnamed = set()
        self.images = set()
        self.num_steps = 0
        self.num_hangs = 0
        self.num_pauses = 0
        self.slowdown = 1
        self.meter = StepMeter()
        self._timing = build_linear_engine(self._world.plan.step_seconds)

    def count_jobs(self, rank):
        return sum(job.rank == rank for job in self.jobs)

    def list_arrived(self, rank):
        return [job for job in self.jobs if job.rank == rank and job.has_arrived]

    def count_used_tokens(self, rank):
        return sum(job.count_tokens() for job in self.list_arrived(rank))

    async def wait_for_step(self, job=None):
        """Raises AbortedError."""
        seconds = self._time_step()
        await asyncio.sleep(seconds)
        while self._holds(job):  # noqa: ASYNC110
            await asyncio.sleep(seconds)
        if control := self._instance.control:
            await control.note_step(job)
        self.num_steps += 1
        if job and job.is_aborted:
            raise AbortedError

    async def compute_prompt(self, job):
        """Take one step. In a pool, a long prompt takes several, without which no hand-off would be worth its cost."""
        is_long = self._world.plan.has_pool and len(job.prompt) > _LONG_PROMPT_TOKENS
        for _ in range(4 if is_long else 1):
            await self.wait_for_step(job)
        await fatal.run_hazard(self._world, self._instance, job, computes_prompt=True)

    async def prefill(self, job):
        """Return the KV of a job's first sample."""
        instance = self._instance
        await self._enqueue(job)
        if self._name_prefix(job) not in self._prefix_cache:
            await self.compute_prompt(job)
        provenance = model.compute_kv(instance.settings.weights, job.adapter)
        was_cached = self._name_prefix(job) in self._prefix_cache
        return Kv(instance, job.list_tokens(0), instance.weights_name, job.adapter, provenance, was_cached)

    def find_mismatch(self, job, sample, kv):
        """Return why a hand-off is refused, in the words of kvferry's SGLang backend, or None."""
        tokens = job.list_tokens(sample)
        if kv.weights_name != self._instance.weights_name:
            return "the weights of the instances differ"
        if kv.adapter != job.adapter:
            return "the instances have different LoRA adapters"
        is_related = kv.tokens[: len(tokens)] == tokens[: len(kv.tokens)]
        return None if is_related else "the instances have different token IDs"

    async def generate(self, job, receive_kv):
        """Run a job to its end. ``receive_kv`` fills in ``job.received``, and returns when the job can take its first step."""
        ending = None
        try:
            await self._enqueue(job)
            await receive_kv(job)
            self._admit(job)
            if self._world.rng.random() < 0.3 and any(job.outputs):  # It waits for a place in the batch.
                await self.wait_for_step(job)
            await fatal.run_hazard(self._world, self._instance, job)
            self._step(job)
            while job.list_unfinished():
                await self.wait_for_step(job)
                self.meter.add(StepTotals(1, self._time_step(), len(self.jobs)))
                await fatal.run_hazard(self._world, self._instance, job)
                self._step(job)
        except AbortedError:
            for sample in job.list_unfinished():
                job.results.put_nowait(Step(sample, [], "abort", job.weights_name, job.computation))
        except EngineError as error:
            ending = error
        job.results.put_nowait(ending)

    def fail_all(self, status, message):
        for job in self.jobs:
            job.results.put_nowait(EngineError(status, message))

    def _holds(self, job):
        control = self._instance.control
        is_suspended = job and job.num_suspensions and not job.is_aborted
        return self.num_hangs or self.num_pauses or is_suspended or (control and control.holds(job))

    def _time_step(self):
        return self.slowdown * self._timing.time_step(len(self.jobs), 0)

    async def _enqueue(self, job):
        await self.wait_for_step(job)
        job.weights_name = self._instance.weights_name
        job.check_arrival()
        job.has_arrived = True
        checks.check_arrival(self._world, self._instance, job)

    def _name_prefix(self, job):
        return job.rank, job.prompt, job.adapter, self._instance.weights_name

    def _admit(self, job):
        settings = self._instance.settings
        history = job.connection.history
        for sample in job.list_unfinished():
            kv = job.received.get(sample)
            provenance = kv.provenance if kv else model.compute_kv(settings.weights, job.adapter)
            job.provenance[sample] = tuple(run for run in provenance if run[0] < len(job.list_tokens(sample)))
        self._prefix_cache.add(self._name_prefix(job))
        if not any(job.outputs) and not history.answer.deltas:
            history.starts.append(self._instance.describe_start(job))

    def _step(self, job):
        job.num_steps += 1
        job.computation = job.check_step()
        history = job.connection.history
        weights = self._instance.settings.weights
        was_updated = job.weights_name != self._instance.weights_name
        job.has_stale_kv |= was_updated
        job.weights_name = self._instance.weights_name
        for sample in job.list_unfinished():
            output = job.outputs[sample]
            tokens = job.list_tokens(sample)
            if was_updated and job.has_run:
                history.updates.add((sample, len(output), job.provenance[sample][-1][1], weights))
            if job.is_preempted:
                job.provenance[sample] = model.compute_kv(weights, job.adapter)
                history.was_preempted = True
            kv = job.provenance[sample] = model.extend_kv(job.provenance[sample], len(tokens), weights, job.adapter)
            output.append(model.sample_token(tokens, kv, job.image, job.temperature, sample))
            finish_reason = "length" if len(output) == job.max_tokens else None
            job.results.put_nowait(Step(sample, output[-1:], finish_reason, job.weights_name, job.computation))
        job.has_run = True
        job.is_preempted = False
        if self._world.trainer:
            training_checks.check_step(self._world, self._instance, history)
        if not history.request.streams:
            self._world.note_takeover(history, job.connection.attempt)
