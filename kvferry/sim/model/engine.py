"""An engine with continuous batching and chunked prefill, after vLLM's first-come, first-served scheduler.

Each step decodes one token per running sequence and spends the rest of its token budget on prompts, so a prefill slows every
sequence on its instance. A run of steps without prefill is one event, because their durations form an arithmetic series.

Two things are simpler than in vLLM. The samples of a request have one length, and join and leave the batch together. With
speculation, all sequences of a step accept the same number of tokens.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from simpy import Environment, Event

from kvferry.sim.model.alarm import Alarm
from kvferry.sim.model.cache import Allocation, KvCache
from kvferry.sim.model.spec import CANARY, Request
from kvferry.sim.model.timing import EngineSpec

StepObserver = Callable[[int, float, int, float, int, float], None]
"""Receives the number of steps in a run, their total seconds, and the means of the arguments of :meth:`EngineSpec.time_step`."""


class Gap(NamedTuple):
    """At the time ``ended_at``, ``num_tokens`` tokens have each followed the previous one of their response after ``seconds``."""

    ended_at: float
    seconds: float
    num_tokens: int


class Pause(NamedTuple):
    """A request waited for room in a batch: at first, or after a hand-off, a preemption or a move."""

    request: Request
    started_at: float
    ended_at: float


class Job:
    """One request at one engine.

    Attributes:
        is_prefill_only: It ends with its first token, and keeps its KV until :meth:`Engine.release`.
        load: Called once it has memory. It may return an event whose value is the prefix length after loading external KV.
        has_remote_token: Its first token arrives with the external KV.
        num_cached: Prompt tokens that the engine did not have to compute.
        num_scheduled: Prompt tokens that will be present after the current step. ``num_computed`` are present now.
        started: Triggered when its first step begins.
        progressed: An event that a waiter sets, to be triggered when ``num_computed`` changes.
        num_generated: Each sample's output when it last joined or left a batch. A job that resumes treats that as input.
        paused_at: When it last left a batch.
        queued_at: When it reached its engine's queue.
    """

    def __init__(self, engine: Engine, request: Request, *, is_prefill_only: bool = False) -> None:
        self.engine = engine
        self.request = request
        self.is_prefill_only = is_prefill_only
        self.keys = request.keys if engine.caches_prefixes else ()
        self.num_tokens = request.num_prompt_tokens if is_prefill_only else request.num_kv_tokens
        self.num_sequences = 1 if is_prefill_only else request.num_samples
        self.has_remote_token = False
        self.load: Callable[[Job], Event | None] = lambda _: None
        self.allocation = Allocation((), 0)
        self.num_cached = self.num_scheduled = self.num_computed = 0
        self.started = engine.env.event()
        self.first_token = engine.env.event()
        self.finished = engine.env.event()
        self.progressed: Event | None = None
        self.num_generated = 0
        self.paused_at = 0.0
        self.queued_at = 0.0
        self.is_aborted = False
        self.order = 0

    @property
    def num_input_tokens(self) -> int:
        return self.request.num_prompt_tokens + self.num_sequences * self.num_generated

    @property
    def num_context_tokens(self) -> int:
        """The KV that a step reads. Each sample reads the shared prompt."""
        return self.num_sequences * (self.request.num_prompt_tokens + self.num_generated)

    @property
    def final_keys(self) -> tuple[int, ...]:
        """The full blocks of its prompt and its whole output. The last token has no KV."""
        request = self.request
        num_blocks = (request.num_prompt_tokens + request.num_output_tokens - 1) // self.engine.spec.block_tokens
        return (request.keys + request.output_keys)[:num_blocks]

    def skip_prefix(self, num_tokens: int) -> None:
        """Count a prefix as cached. The last token is always computed, because sampling needs its logits."""
        self.num_cached = self.num_scheduled = self.num_computed = min(num_tokens, self.num_input_tokens - 1)
        self.notify()

    def notify(self) -> None:
        if self.progressed is not None:
            self.progressed.succeed()
            self.progressed = None


@dataclass(slots=True)
class _Run:
    """Consecutive steps of one batch, each ``growth_seconds`` longer than the last. An idle engine has a run without steps.

    Attributes:
        chunks: The jobs whose prompts it computes. If there are any, it has one step.
    """

    started_at: float
    num_steps: int = 0
    first_seconds: float = 0.0
    growth_seconds: float = 0.0
    chunks: list[Job] = field(default_factory=list)
    num_prompt_tokens: int = 0
    num_pairs: float = 0.0
    encoder_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        return self.num_steps * (self.first_seconds + self.growth_seconds * (self.num_steps - 1) / 2)

    def count_finished_steps(self, now: float) -> int:
        elapsed = now - self.started_at
        linear = self.first_seconds - self.growth_seconds / 2
        return int(2 * elapsed / (linear + math.sqrt(linear**2 + 2 * self.growth_seconds * elapsed)))


class Engine:
    """One instance. If growing sequences fill its KV cache, it preempts the newest one, which later recomputes its KV.

    Attributes:
        num_running: Sequences that have a slot in the batch. As in vLLM, one that loads KV has memory but no slot.
        num_moving_in: Sequences that still run elsewhere while their KV arrives.
        adapters: The running jobs of each adapter that has a slot.
        waiting: Jobs without memory.
        loaded: Jobs whose external KV has arrived, and which wait for a slot.
        cold_seconds: Extra time that the next step takes, as for compiling kernels.
        observer: Called when a run of steps ends. A run can take many seconds unless :meth:`wake` ends it.
        waits: The periods for which requests were in its queue before their first token.
        idle_spans: The start and end of each period without steps. The end of the current one is infinite.
    """

    def __init__(self, env: Environment, name: str, spec: EngineSpec, *, caches_prefixes: bool = True) -> None:
        self.env = env
        self.name = name
        self.spec = spec
        self.caches_prefixes = caches_prefixes
        self.cache = KvCache(spec.kv_tokens, spec.block_tokens)
        self.num_steps = 0
        self.num_running = 0
        self.num_moving_in = 0
        self.num_preemptions = 0
        self.adapters: Counter[str] = Counter()
        self.waiting: deque[Job] = deque()
        self.loaded: deque[Job] = deque()
        self.cold_seconds = 0.0
        self.observer: StepObserver | None = None
        self.gaps: list[Gap] = []
        self.pauses: list[Pause] = []
        self.waits: list[Pause] = []
        self.idle_spans: list[tuple[float, float]] = [(env.now, math.inf)]
        self._slowdown = 1.0
        self._leaving: dict[Job, Event] = {}
        self._reservations: dict[Event, tuple[tuple[int, ...], int]] = {}
        self._num_loading = 0
        self._arrived: list[Job] = []  # The jobs whose external KV has arrived during the current step.
        self._unfinished: list[Job] = []  # The jobs whose prompts need another step, oldest first.
        self._decoding: list[tuple[int, int, Job]] = []  # A heap by the position at which each job ends.
        self._position = 0  # The output of a sequence that had been in every step.
        self._order = count()
        self._batch_size = 0
        self._num_context_tokens = 0
        self._run = _Run(env.now)
        self._alarm = Alarm(env, self._finish_run)

    def submit(self, job: Job) -> None:
        """Queue a job, which must fit into the empty KV cache."""
        self.env.timeout(self.spec.request_seconds).callbacks.append(lambda _: self._enqueue(job))

    @property
    def num_waiting(self) -> int:
        """The sequences without a slot, including those that load KV, as in ``vllm:num_requests_waiting``."""
        return self._num_loading + self.num_moving_in + sum(job.num_sequences for job in (*self.waiting, *self.loaded))

    @property
    def num_used_tokens(self) -> int:
        """The KV in use, including what the current run has generated so far."""
        return self.cache.num_used_tokens + self._count_current_gain() * self._batch_size

    def count_generated(self, job: Job) -> int:
        """Return the output of each of a job's samples so far."""
        end = self._find_end(job)
        if end is None:
            return job.num_generated
        num_left = end - self._position - self._count_current_gain()
        return job.request.num_output_tokens - max(1, num_left)

    def reserve(self, keys: tuple[int, ...], num_tokens: int) -> Event:
        """Allocate KV after this step. The event's value is the allocation, or None if a job would have to queue for it."""
        reserved = self.env.event()
        self._reservations[reserved] = keys, num_tokens
        self.wake()
        return reserved

    def can_start(self, job: Job) -> bool:
        """Return whether the next step has slots for a job, and is not taken up by the rest of a long prompt."""
        num_left = sum(each.num_input_tokens - each.num_scheduled for each in (*self._run.chunks, *self._unfinished))
        return num_left < self.spec.max_batched_tokens and self._find_next(deque([job])) is job

    def take_over(self, job: Job) -> None:
        """Continue a job of another engine, whose KV has arrived."""
        job.engine = self
        job.skip_prefix(job.num_input_tokens)
        job.queued_at = self.env.now
        self.loaded.append(job)
        self.wake()

    def release(self, job: Job) -> None:
        """Free the KV of a prefill-only job."""
        self.free(job.allocation)

    def free(self, allocation: Allocation) -> None:
        self.cache.release(allocation)
        if self.waiting or self.loaded:
            self.wake()

    def withdraw(self, job: Job) -> Event:
        """Take a job out of the batch after this step, and keep its KV. The event's value is whether it was in the batch."""
        withdrawn = self._leaving[job] = self.env.event()
        self.wake()
        return withdrawn

    def abort(self, job: Job) -> bool:
        """Drop a job that has not started, and return whether it was one.

        A local prefill ends with its current step. Any other job runs to its end, to no purpose.
        """
        was_waiting = job in self.waiting and not job.num_generated
        if was_waiting:
            self.waiting.remove(job)
            self._note_wait(job)
            self.wake()
        job.is_aborted = True
        return was_waiting

    def set_slowdown(self, factor: float) -> None:
        """Let the steps after the current one take ``factor`` times as long as the spec says."""
        self._slowdown = factor
        self.wake()

    def wake(self) -> None:
        """End the current run with its current step, and then run the scheduler."""
        run = self._run
        if not run.num_steps:
            self._start_run()
        elif run.num_steps > 1:
            run.num_steps = min(run.num_steps, run.count_finished_steps(self.env.now) + 1)
            self._alarm.set(run.started_at + run.seconds - self.env.now)

    def _enqueue(self, job: Job) -> None:
        job.queued_at = self.env.now
        self.waiting.append(job)
        self.wake()

    def _count_gain(self, num_steps: int) -> int:
        """Return the tokens that each sequence gains in the next steps."""
        return int((self.num_steps + num_steps) * self.spec.tokens_per_step) - self._position

    def _count_current_gain(self) -> int:
        """Return the tokens that each sequence has gained in the current run."""
        return self._count_gain(self._run.count_finished_steps(self.env.now) if self._run.num_steps > 1 else 0)

    def _find_end(self, job: Job) -> int | None:
        return next((position for position, _, each in self._decoding if each is job), None)

    def _start_run(self) -> None:
        for leaving, withdrawn in self._leaving.items():
            withdrawn.succeed(self._pause(leaving))
        self._leaving.clear()
        gain = self._count_gain(1)
        self._collect_arrived()
        self._join_handoffs(gain)
        has_preempted = self._make_room(gain)
        is_crowded = has_preempted and self._batch_size > 0
        self.cache.grow(gain * self._batch_size)
        was_idle = not self._run.num_steps
        run = self._run = _Run(self.env.now)
        budget = self.spec.max_batched_tokens - self._batch_size * (1 + self.spec.num_draft_tokens)
        while run.num_prompt_tokens < budget and (job := self._take_prompt(may_admit=not is_crowded)):
            self._schedule_chunk(job, budget - run.num_prompt_tokens)
        for reserved, (keys, num_tokens) in self._reservations.items():
            reserved.succeed(None if self.waiting or self.loaded else self.cache.allocate(keys, num_tokens))
        self._reservations.clear()
        if not (run.chunks or self._batch_size):
            if not was_idle:
                self.idle_spans.append((run.started_at, math.inf))
            return
        if was_idle:
            self.idle_spans[-1] = (self.idle_spans[-1][0], run.started_at)
        run.num_steps = 1 if run.chunks or is_crowded or self.cold_seconds else self._count_unchanged_steps()
        self._time_run()
        self._alarm.set(run.seconds)

    def _count_unchanged_steps(self) -> int:
        """Return the steps that can run before a job may end or the cache may be full."""
        rate = self.spec.tokens_per_step
        until_end = math.ceil(self._decoding[0][0] / rate) - self.num_steps
        until_full = 1 + self.cache.num_free_tokens // (self._batch_size * math.ceil(rate))
        return max(1, min(until_end, until_full))

    def _time_run(self) -> None:
        run = self._run
        batch = self._batch_size
        first = self.spec.time_step(batch, self._num_context_tokens, run.num_prompt_tokens, run.num_pairs)
        run.first_seconds = self._slowdown * (first + run.encoder_seconds) + self.cold_seconds
        self.cold_seconds = 0.0
        if run.num_steps > 1:
            second = self.spec.time_step(batch, self._num_context_tokens + batch * self.spec.tokens_per_step)
            run.growth_seconds = self._slowdown * (second - first)

    def _schedule_chunk(self, job: Job, max_tokens: int) -> None:
        run = self._run
        start = job.num_computed
        end = min(job.num_input_tokens, start + max_tokens, start + self.spec.max_chunk_tokens)
        job.num_scheduled = end
        run.chunks.append(job)
        run.num_prompt_tokens += end - start
        run.num_pairs += (end - start) * (start + end) / 2
        media = job.request.media
        if media and start <= job.request.num_prompt_tokens - media.num_tokens < end:
            run.encoder_seconds += media.encoder_seconds
        self.cache.publish(job.allocation, job.keys[: end // self.spec.block_tokens])
        if not job.started.triggered:
            job.started.succeed()

    def _collect_arrived(self) -> None:
        """Queue the jobs whose KV has arrived. A first token that came with it does not wait for a slot."""
        for job in self._arrived:
            self._num_loading -= job.num_sequences
            if job.has_remote_token:
                self.cache.publish(job.allocation, job.keys)
                job.num_generated = 1
                job.paused_at = self.env.now
                job.started.succeed()
                job.first_token.succeed()
            if job.has_remote_token and job.request.num_output_tokens <= 1:
                self._finish(job)
            else:
                job.queued_at = self.env.now
                self.loaded.append(job)
        self._arrived.clear()

    def _join_handoffs(self, gain: int) -> None:
        """Add loaded jobs that have their first token to the batch, if each sequence then has room for ``gain`` tokens."""
        while (job := self._find_next(self.loaded)) and job.has_remote_token:
            if self._batch_size and self.cache.num_free_tokens < gain * (self._batch_size + job.num_sequences):
                return
            self.loaded.remove(job)
            job.has_remote_token = False
            self._take_slots(job)
            if job.paused_at < self.env.now:
                self._note_pause(job)
            self._join_batch(job)

    def _make_room(self, gain: int) -> bool:
        """Preempt sequences until each of the others has room for ``gain`` tokens, and return whether that was necessary."""
        num_before = self.num_preemptions
        while self.cache.num_free_tokens < gain * self._batch_size:
            job = max((each[-1] for each in self._decoding), key=attrgetter("order"))
            self._pause(job)
            self.cache.release(job.allocation)
            job.load = lambda _: None
            self.waiting.appendleft(job)
            self.num_preemptions += 1
            if not self._batch_size:
                self._join_handoffs(gain)
        return self.num_preemptions > num_before

    def _pause(self, job: Job) -> bool:
        """Take a job out of the batch, or return False if it is not there."""
        end = self._find_end(job)
        if end is None:
            return False
        self._leave_batch(job, job.request.num_output_tokens - (end - self._position))
        others = [each for each in self._decoding if each[-1] is not job]
        heapify(others)
        self._decoding = others
        job.paused_at = self.env.now
        return True

    def _note_wait(self, job: Job) -> None:
        if not (job.is_aborted or job.num_generated or job.request is CANARY):
            self.waits.append(Pause(job.request, job.queued_at, self.env.now))

    def _note_pause(self, job: Job) -> None:
        if job.is_aborted:
            return
        self.gaps.append(Gap(self.env.now, self.env.now - job.paused_at, job.num_sequences))
        self.pauses.append(Pause(job.request, max(job.paused_at, job.queued_at), self.env.now))

    def _join_batch(self, job: Job) -> None:
        self._batch_size += job.num_sequences
        self._num_context_tokens += job.num_context_tokens
        end = self._position + job.request.num_output_tokens - job.num_generated
        heappush(self._decoding, (end, job.order, job))

    def _leave_batch(self, job: Job, num_generated: int) -> None:
        job.allocation.num_private_tokens += job.num_sequences * (num_generated - job.num_generated)
        job.num_generated = num_generated
        self._batch_size -= job.num_sequences
        self._num_context_tokens -= job.num_context_tokens
        self._free_slots(job)

    def _take_slots(self, job: Job) -> None:
        job.order = next(self._order)
        self.num_running += job.num_sequences
        if job.request.adapter:
            self.adapters[job.request.adapter] += 1

    def _free_slots(self, job: Job) -> None:
        self.num_running -= job.num_sequences
        if adapter := job.request.adapter:
            self.adapters[adapter] -= 1
            if not self.adapters[adapter]:
                del self.adapters[adapter]

    def _find_next(self, queue: deque[Job]) -> Job | None:
        """Return the next job of a queue if the batch has slots for it. Jobs whose adapter can get no slot are skipped."""
        has_adapter_slot = len(self.adapters) < self.spec.max_adapters
        for job in queue:
            adapter = job.request.adapter
            if has_adapter_slot or not adapter or adapter in self.adapters:
                fits = self.num_running + job.num_sequences <= self.spec.max_sequences
                return job if fits or not self.num_running else None
        return None

    def _take_prompt(self, *, may_admit: bool) -> Job | None:
        if self._unfinished:
            return self._unfinished.pop(0)
        if may_admit and (job := self._admit()):
            self._take_slots(job)
            return job
        return None

    def _admit(self) -> Job | None:
        """Return the next job that can compute its prompt. Waiting jobs before it get memory and start to load their KV."""
        if job := self._find_next(self.loaded):
            if job.has_remote_token:
                return None
            self.loaded.remove(job)
            self._note_wait(job)
            return job
        while job := self._find_next(self.waiting):
            if (allocation := self.cache.allocate(job.keys, job.num_input_tokens)) is None:
                break
            self.waiting.remove(job)
            self._note_wait(job)
            job.allocation = allocation
            job.skip_prefix(len(allocation.keys) * self.spec.block_tokens)
            if (loaded := job.load(job)) is None:
                return job
            self._resume_after(loaded, job)
        return None

    def _resume_after(self, loaded: Event, job: Job) -> None:
        def resume(_: Event) -> None:
            job.skip_prefix(loaded.value or 0)
            self._arrived.append(job)
            self.wake()

        self._num_loading += job.num_sequences
        loaded.callbacks.append(resume)

    def _finish_run(self) -> None:
        run = self._run
        batch = self._batch_size
        gain = self._count_gain(run.num_steps)
        if self.observer:
            mean_context = self._num_context_tokens + batch * self.spec.tokens_per_step * (run.num_steps - 1) / 2
            self.observer(run.num_steps, run.seconds, batch, mean_context, run.num_prompt_tokens, run.num_pairs)
        if batch:
            self._num_context_tokens += gain * batch
            # The first step's tokens have had their memory since the run started.
            self.cache.grow((gain - self._count_gain(1)) * batch)
            self.gaps.append(Gap(self.env.now, run.seconds / run.num_steps, run.num_steps * batch))
        self.num_steps += run.num_steps
        self._position += gain
        for job in run.chunks:
            self._finish_chunk(job)
        while self._decoding and self._decoding[0][0] <= self._position:
            end, _, job = heappop(self._decoding)
            num_discarded = self._position - end  # Speculation can go past the end.
            self._leave_batch(job, job.request.num_output_tokens + num_discarded)
            self._finish(job)
        self._start_run()

    def _finish_chunk(self, job: Job) -> None:
        job.num_computed = job.num_scheduled
        job.notify()
        if job.is_aborted and not job.is_prefill_only:
            self._free_slots(job)
            self.cache.release(job.allocation)
            return
        if job.num_computed < job.num_input_tokens:
            insort(self._unfinished, job, key=attrgetter("order"))
            return
        if job.num_generated:
            self._note_pause(job)
        else:
            job.first_token.succeed()
        if job.is_prefill_only:
            self._free_slots(job)
            return
        job.num_generated += 1
        self._join_batch(job)

    def _finish(self, job: Job) -> None:
        """End a job, and cache what it has generated."""
        request = job.request
        job.num_generated = request.num_output_tokens
        if request.output_keys and self.caches_prefixes:
            self.cache.publish(job.allocation, job.final_keys)
        self.cache.release(job.allocation)
        job.finished.succeed()
