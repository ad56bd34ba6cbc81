"""An engine with continuous batching and chunked prefill, after vLLM's first-come, first-served scheduler.

Each step decodes one token per running sequence and spends the rest of its token budget on prompts, so a prefill slows every
sequence on its instance. A run of steps without prefill is one event, because their durations form an arithmetic series.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count

from simpy import Environment, Event

from kvferry.sim.model.alarm import Alarm
from kvferry.sim.model.cache import Allocation, KvCache
from kvferry.sim.model.spec import EngineSpec, Request

__all__ = ["Engine", "Job"]


class Job:
    """One request at one engine.

    Attributes:
        is_prefill_only: It ends with its first token, and keeps its KV until :meth:`Engine.release`.
        load: Called once it has memory. It may return an event whose value is the prefix length after loading external KV.
        num_cached: Prompt tokens that the engine did not have to compute.
        num_scheduled: Prompt tokens that will be present after the current step. ``num_computed`` are present now.
        started: Triggered when its first step begins.
        progressed: An event that a waiter sets, to be triggered when ``num_computed`` changes.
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

    def skip_prefix(self, num_tokens: int) -> None:
        """Count a prefix as cached. The last token is always computed, because sampling needs its logits."""
        self.num_cached = self.num_scheduled = self.num_computed = min(num_tokens, self.request.num_prompt_tokens - 1)
        self.notify()

    def notify(self) -> None:
        if self.progressed is not None:
            self.progressed.succeed()
            self.progressed = None


class Engine:
    """One instance. A job reserves KV for its whole output when it is admitted, so nothing is preempted."""

    def __init__(self, env: Environment, name: str, spec: EngineSpec, *, caches_prefixes: bool = True) -> None:
        self.env = env
        self.name = name
        self.spec = spec
        self.caches_prefixes = caches_prefixes
        self.cache = KvCache(spec.kv_tokens, spec.block_tokens)
        self.num_steps = self.num_running = 0
        self.waiting: deque[Job] = deque()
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

    def release(self, job: Job) -> None:
        """Free the KV of a prefill-only job."""
        self.cache.release(job.allocation)
        if self.waiting:
            self._wake()

    def _enqueue(self, queue: deque[Job], job: Job) -> None:
        queue.append(job)
        self._wake()

    def _wake(self) -> None:
        """Run the scheduler at the next step boundary."""
        if not self._run_steps:
            self._start_run()
        elif self._run_steps > 1:
            elapsed = self.env.now - self._run_started
            growth = self.spec.context_seconds * len(self._decoding)
            linear = self._time_steps(1) - growth / 2
            num_done = 2 * elapsed / (linear + math.sqrt(linear**2 + 2 * growth * elapsed))  # Inverts _time_steps.
            self._run_steps = min(self._run_steps, int(num_done) + 1)
            self._alarm.set(self._time_steps(self._run_steps) - elapsed)

    def _time_steps(self, num_steps: int) -> float:
        """Return the time of the next steps of the current decode batch."""
        spec = self.spec
        batch = len(self._decoding)
        mean_context = self._num_context_tokens + batch * (num_steps - 1) / 2
        return num_steps * (spec.step_seconds + spec.token_seconds * batch + spec.context_seconds * mean_context)

    def _start_run(self) -> None:
        budget = self.spec.max_batched_tokens - len(self._decoding)
        seconds = 0.0
        while budget > 0 and (job := self._prefilling.popleft() if self._prefilling else self._admit()):
            job.num_scheduled = min(job.request.num_prompt_tokens, job.num_computed + budget)
            budget -= job.num_scheduled - job.num_computed
            seconds += self.spec.time_tokens(job.num_computed, job.num_scheduled)
            self.cache.publish(job.allocation, job.keys[: job.num_scheduled // self.spec.block_tokens])
            self._chunks.append(job)
            if not job.started.triggered:
                job.started.succeed()
        self._run_started = self.env.now
        self._run_steps = 1 if self._chunks else self._decoding[0][0] - self.num_steps if self._decoding else 0
        if self._run_steps:
            self._alarm.set(seconds + self._time_steps(self._run_steps))

    def _admit(self) -> Job | None:
        """Allocate memory for waiting jobs in order, and return the first that has nothing to load."""
        while self.waiting and self.num_running < self.spec.max_sequences:
            job = self.waiting[0]
            if (allocation := self.cache.allocate(job.keys, job.num_tokens)) is None:
                break
            self.waiting.popleft()
            self.num_running += 1
            job.allocation = allocation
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
        self.num_steps += self._run_steps
        self._num_context_tokens += self._run_steps * len(self._decoding)
        for job in self._chunks:
            self._finish_chunk(job)
        self._chunks.clear()
        while self._decoding and self._decoding[0][0] <= self.num_steps:
            job = heappop(self._decoding)[-1]
            self._num_context_tokens -= job.num_tokens
            self.num_running -= 1
            self.cache.release(job.allocation)
            job.finished.succeed()
        self._start_run()

    def _finish_chunk(self, job: Job) -> None:
        job.num_computed = job.num_scheduled
        job.notify()
        if job.num_computed < job.request.num_prompt_tokens:
            self._prefilling.appendleft(job)
            return
        job.first_token.succeed()
        if job.is_prefill_only:
            self.num_running -= 1
        else:
            self._num_context_tokens += job.num_computed + 1
            heappush(self._decoding, (self.num_steps + job.request.num_output_tokens - 1, next(self._order), job))
