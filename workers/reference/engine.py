"""Runs a model with continuous batching over a paged KV cache. Only the forward pass leaves the event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import numpy as np

from kvferry.common.protocol.generation import FinishReason, Token
from kvferry.common.supervisor import essential
from kvferry.common.waiting import wait_until
from kvferry.errors import InternalError, KvferryError
from kvferry.workers.client.spec import get_numpy_dtype
from kvferry.workers.reference.model import Model
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Chunk, Scheduler, Sequence
from kvferry.workers.session.tasks import run_blocking, settle

log = logging.getLogger(__name__)

_Output = Token | KvferryError | None


class _AbandonedStepError(Exception):
    """Ends a forward pass that no sequence wants any more. A chunk can take seconds, and its blocks are needed sooner."""


class Engine:
    """Computes sequences while :meth:`run` is running.

    Attributes:
        kv: The cache, ``[layers, 2, num_blocks, PAGE_TOKENS, heads, head_dim]``. A page gets memory when it is first written.
        prefill_seconds: The time of the steps that had a prefill. They computed ``num_timed_tokens``.
    """

    def __init__(self, model: Model, scheduler: Scheduler) -> None:
        spec = model.spec
        shape = spec.layers, 2, scheduler.num_blocks, PAGE_TOKENS, spec.heads, spec.head_dim
        self.kv = np.zeros(shape, get_numpy_dtype(spec.dtype_name))
        self.model = model
        self.scheduler = scheduler
        self.num_steps = 0
        self.num_timed_tokens = 0
        self.prefill_seconds = 0.0
        self._outputs: dict[Sequence, asyncio.Queue[_Output]] = {}
        self._steps: dict[Sequence, asyncio.Future[None]] = {}  # The step in progress, for each sequence in it.
        self._changed = asyncio.Event()
        self._admitted = asyncio.Event()

    @asynccontextmanager
    async def allocate(self, sequence: Sequence) -> AsyncIterator[None]:
        """Wait until the sequence has its blocks, and free them on exit."""
        self.scheduler.add(sequence)
        try:
            await wait_until(lambda: sequence.blocks, self._admitted)
            yield
        finally:
            self.scheduler.remove(sequence)
            self._admitted.set()
            self._changed.set()

    async def compute(self, sequence: Sequence) -> AsyncGenerator[Token | None]:
        """Run an allocated sequence to its end, and yield its token, or None, after each of its steps. Raises KvferryError.

        Once the generator is closed, the engine no longer accesses the sequence's blocks.
        """
        outputs = self._outputs[sequence] = asyncio.Queue()
        self.scheduler.running.append(sequence)
        self._changed.set()
        try:
            while sequence in self._outputs or not outputs.empty():
                output = await outputs.get()
                if isinstance(output, KvferryError):
                    raise output
                yield output
        finally:
            self._stop(sequence)
            if step := self._steps.get(sequence):
                await settle([step])

    @essential("the engine's steps")
    async def run(self) -> None:
        while True:
            self._changed.clear()
            batch = self.scheduler.plan_step()
            self._admitted.set()
            if not batch:
                await self._changed.wait()
                continue
            step = asyncio.create_task(self._step(batch))
            self._steps = dict.fromkeys(batch, step)
            await step
            self._steps = {}
            self.num_steps += 1

    async def _step(self, batch: dict[Sequence, Chunk]) -> None:
        def require_wanted() -> None:
            if not any(sequence in self._outputs for sequence in batch):
                raise _AbandonedStepError

        now = asyncio.get_running_loop().time
        started = now()
        try:
            outputs = await run_blocking(partial(self.model.forward, self.kv, list(batch.values()), require_wanted))
        except _AbandonedStepError:
            return
        except Exception as error:  # The sequences of other steps may be unaffected.
            log.exception("an engine step failed")
            outputs = [InternalError("an engine step failed", why=repr(error)) for _ in batch]
        num_tokens = sum(len(chunk.token_ids) for chunk in batch.values())
        if num_tokens > len(batch):
            self.num_timed_tokens += num_tokens
            self.prefill_seconds += now() - started
        for (sequence, chunk), output in zip(batch.items(), outputs, strict=True):
            if sequence in self._outputs:
                self._advance(sequence, chunk, output)

    def _advance(self, sequence: Sequence, chunk: Chunk, output: _Output) -> None:
        if isinstance(output, KvferryError):
            is_over = True
        else:
            sequence.num_computed += len(chunk.token_ids)
            is_over = not sequence.num_pending
        if isinstance(output, Token):
            sequence.token_ids.append(output.token_id)
            output = replace(output, finish=self._find_finish(sequence))
            is_over = output.finish is not None
        self._outputs[sequence].put_nowait(output)
        if is_over:
            self._stop(sequence)

    def _find_finish(self, sequence: Sequence) -> FinishReason | None:
        params = sequence.sampling
        assert params is not None  # noqa: S101 - only such a sequence gets tokens
        token_id = sequence.token_ids[-1]
        if token_id in params.stop_token_ids or (token_id in self.model.eos_token_ids and not params.ignore_eos):
            return FinishReason.STOP
        return FinishReason.LENGTH if len(sequence.token_ids) >= params.max_length else None

    def _stop(self, sequence: Sequence) -> None:
        if self._outputs.pop(sequence, None) is not None:
            self.scheduler.running.remove(sequence)
