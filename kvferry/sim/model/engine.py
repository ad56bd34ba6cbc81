"""An engine with continuous batching and chunked prefill, after vLLM's first-come, first-served scheduler.

Each step decodes one token per running sequence and spends the rest of its token budget on prompts, so a prefill slows every
sequence on its instance. A run of steps without prefill is one event, because their durations form an arithmetic series.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from simpy import Environment, Event

from kvferry.sim.model.alarm import Alarm
from kvferry.sim.model.cache import Allocation, KvCache
from kvferry.sim.model.spec import EngineSpec, Request

__all__ = ["Engine", "Job"]


class Gap(NamedTuple):
    """At the time ``ended_at``, ``num_tokens`` tokens have each followed the previous one of their response after ``seconds``."""

    ended_at: float
    seconds: float
    num_tokens: int


class Job:
    """One request at one engine.

    Attributes:
        is_prefill_only: It ends with its first token, and keeps its KV until :meth:`Engine.release`.
        load: Called once it has memory. It may return an event whose value is the prefix length after loading external KV.
        num_cached: Prompt tokens that the engine did not have to compute.
        num_scheduled: Prompt tokens that will be present after the current step. ``num_computed`` are present now.
        started: Triggered when its first step begins.
        progressed: An event that a waiter sets, to be triggered when ``num_computed`` changes.
        num_generated: Its output when it last joined or left a batch. A job that resumes treats that as part of its prompt.
        paused_at: When it last left a batch.
    """

    def __init__(self, engine: Engine, request: Request, *, is_prefill_only: bool = False) -> None:
        self.engine = engine
        self.request = request
        self.is_prefill_only = is_prefill_only
        self.keys = request.keys if engine.caches_prefixes else ()
        self.num_tokens = request.num_prompt_tokens + (0 if is_prefill_only else request.num_output_tokens)
        self.load: Callable[[Job], Event | None] = lambda _: None
        self.allocation = Allocation((), 0)
        self.num_cached = self.num_scheduled = self.num_computed = 0
        self.started = engine.env.event()
        self.first_token = engine.env.event()
        self.finished = engine.env.event()
        self.progressed: Event | None = None
        self.num_generated = 0
        self.paused_at = 0.0
        self.order = 0

    @property
    def num_input_tokens(self) -> int:
        return self.request.num_prompt_tokens + self.num_generated

    def skip_prefix(self, num_tokens: int) -> None:
        """Count a prefix as cached. The last token is always computed, because sampling needs its logits."""
        self.num_cached = self.num_scheduled = self.num_computed = min(num_tokens, self.num_input_tokens - 1)
        self.notify()

    def notify(self) -> None:
        if self.progressed is not None:
            self.progressed.succeed()
            self.progressed = None


class Engine:
    """One instance. If growing sequences fill its KV cache, it preempts the newest one, which later recomputes its KV."""

    def __init__(self, env: Environment, name: str, spec: EngineSpec, *, caches_prefixes: bool = True) -> None:
        self.env = env
        self.name = name
        self.spec = spec
        self.caches_prefixes = caches_prefixes
        self.cache = KvCache(spec.kv_tokens, spec.block_tokens)
        self.num_steps = self.num_running = 0
        self.num_preemptions = 0
        self.gaps: list[Gap] = []
        self.waiting: deque[Job] = deque()
        self._leaving: dict[Job, Event] = {}
        self._prefilling: deque[Job] = deque()
        self._chunks: list[Job] = []  # The jobs whose prompts the current step computes.
        self._decoding: list[tuple[int, int, Job]] = []  # A heap by last step.
        self._order = count()
        self._num_context_tokens = 0
        self._run_started = 0.0
        self._run_steps = 0
        self._alarm = Alarm(env, self._finish_run)

    def submit(self, job: Job) -> None:
        """Queue a job, which must fit into the empty KV cache."""
        self.env.timeout(self.spec.request_seconds).callbacks.append(lambda _: self._enqueue(self.waiting, job))

    @property
    def num_used_tokens(self) -> int:
        """The KV in use, including what the current run has generated so far."""
        return self.cache.num_used_tokens + (self._count_finished_steps() * len(self._decoding) if self._run_steps > 1 else 0)

    def count_generated(self, job: Job) -> int:
        """Return a job's output at the start of the current run."""
        last_step = next((step for step, _, each in self._decoding if each is job), None)
        return job.num_generated if last_step is None else job.request.num_output_tokens - (last_step - self.num_steps)

    def release(self, job: Job) -> None:
        """Free the KV of a prefill-only job."""
        self.free(job.allocation)

    def free(self, allocation: Allocation) -> None:
        self.cache.release(allocation)
        if self.waiting:
            self._wake()

    def withdraw(self, job: Job) -> Event:
        """Take a job out of the batch after this step, and keep its KV. The event's value is whether it was in the batch."""
        withdrawn = self._leaving[job] = self.env.event()
        self._wake()
        return withdrawn

    def _enqueue(self, queue: deque[Job], job: Job) -> None:
        queue.append(job)
        self._wake()

    def _wake(self) -> None:
        """Run the scheduler at the next step boundary."""
        if not self._run_steps:
            self._start_run()
        elif self._run_steps > 1:
            self._run_steps = min(self._run_steps, self._count_finished_steps() + 1)
            self._alarm.set(self._run_started + self._time_steps(self._run_steps) - self.env.now)

    def _count_finished_steps(self) -> int:
        """Return how many steps of the current run have ended, by inverting :meth:`_time_steps`."""
        elapsed = self.env.now - self._run_started
        growth = self.spec.context_seconds * len(self._decoding)
        linear = self._time_steps(1) - growth / 2
        return int(2 * elapsed / (linear + math.sqrt(linear**2 + 2 * growth * elapsed)))

    def _time_steps(self, num_steps: int) -> float:
        """Return the time of the next steps of the current decode batch."""
        spec = self.spec
        batch = len(self._decoding)
        mean_context = self._num_context_tokens + batch * (num_steps - 1) / 2
        return num_steps * (spec.step_seconds + spec.token_seconds * batch + spec.context_seconds * mean_context)

    def _start_run(self) -> None:
        for leaving, withdrawn in self._leaving.items():
            withdrawn.succeed(self._pause(leaving))
        self._leaving.clear()
        has_preempted = self._make_room()
        batch = len(self._decoding)
        self.cache.grow(batch)
        budget = self.spec.max_batched_tokens - batch
        seconds = 0.0
        while budget > 0 and (job := self._take_prompt(may_admit=not (has_preempted and batch))):
            job.num_scheduled = min(job.num_input_tokens, job.num_computed + budget)
            budget -= job.num_scheduled - job.num_computed
            seconds += self.spec.time_tokens(job.num_computed, job.num_scheduled)
            self.cache.publish(job.allocation, job.keys[: job.num_scheduled // self.spec.block_tokens])
            self._chunks.append(job)
            if not job.started.triggered:
                job.started.succeed()
        self._run_started = self.env.now
        if self._chunks or (has_preempted and batch):
            self._run_steps = 1
        elif batch:
            self._run_steps = min(self._decoding[0][0] - self.num_steps, 1 + self.cache.num_free_tokens // batch)
        else:
            self._run_steps = 0
            return
        self._alarm.set(seconds + self._time_steps(self._run_steps))

    def _make_room(self) -> bool:
        """Preempt sequences until each of the others has room for a token, and return whether that was necessary."""
        num_before = self.num_preemptions
        while self.cache.num_free_tokens < len(self._decoding):
            job = max((each[-1] for each in self._decoding), key=attrgetter("order"))
            self._pause(job)
            self.cache.release(job.allocation)
            job.load = lambda _: None
            self.waiting.appendleft(job)
            self.num_preemptions += 1
        return self.num_preemptions > num_before

    def _pause(self, job: Job) -> bool:
        """Take a job out of the batch, or return False if it is not there."""
        others = [each for each in self._decoding if each[-1] is not job]
        if len(others) == len(self._decoding):
            return False
        self._leave_batch(job, self.count_generated(job))
        heapify(others)
        self._decoding = others
        job.paused_at = self.env.now
        return True

    def _leave_batch(self, job: Job, num_generated: int) -> None:
        job.allocation.num_private_tokens += num_generated - job.num_generated
        job.num_generated = num_generated
        self._num_context_tokens -= job.num_input_tokens
        self.num_running -= 1

    def _take_prompt(self, *, may_admit: bool) -> Job | None:
        if self._prefilling:
            return self._prefilling.popleft()
        return self._admit() if may_admit else None

    def _admit(self) -> Job | None:
        """Allocate memory for waiting jobs in order, and return the first that has nothing to load."""
        while self.waiting and self.num_running < self.spec.max_sequences:
            job = self.waiting[0]
            if (allocation := self.cache.allocate(job.keys, job.num_input_tokens)) is None:
                break
            self.waiting.popleft()
            self.num_running += 1
            job.allocation = allocation
            job.order = next(self._order)
            job.skip_prefix(len(allocation.keys) * self.spec.block_tokens)
            if (loaded := job.load(job)) is None:
                return job
            self._resume_after(loaded, job)
        return None

    def _resume_after(self, loaded: Event, job: Job) -> None:
        def resume(_: Event) -> None:
            job.skip_prefix(loaded.value or 0)
            self._enqueue(self._prefilling, job)

        loaded.callbacks.append(resume)

    def _finish_run(self) -> None:
        batch = len(self._decoding)
        self.num_steps += self._run_steps
        if batch:
            num_tokens = self._run_steps * batch
            self._num_context_tokens += num_tokens
            self.cache.grow(num_tokens - batch)  # The first step's tokens have had their memory since the run started.
            self.gaps.append(Gap(self.env.now, (self.env.now - self._run_started) / self._run_steps, num_tokens))
        for job in self._chunks:
            self._finish_chunk(job)
        self._chunks.clear()
        while self._decoding and self._decoding[0][0] <= self.num_steps:
            job = heappop(self._decoding)[-1]
            self._leave_batch(job, job.request.num_output_tokens)
            self.cache.release(job.allocation)
            job.finished.succeed()
        self._start_run()

    def _finish_chunk(self, job: Job) -> None:
        job.num_computed = job.num_scheduled
        job.notify()
        if job.num_computed < job.num_input_tokens:
            self._prefilling.appendleft(job)
            return
        if job.num_generated:
            self.gaps.append(Gap(self.env.now, self.env.now - job.paused_at, 1))
        else:
            job.first_token.succeed()
        if job.is_prefill_only:
            self.num_running -= 1
            return
        job.num_generated += 1
        self._num_context_tokens += job.num_input_tokens
        last_step = self.num_steps + job.request.num_output_tokens - job.num_generated
        heappush(self._decoding, (last_step, job.order, job))
