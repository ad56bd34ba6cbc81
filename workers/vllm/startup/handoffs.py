"""Starts the features that tune how an engine loads KV and waits for it."""

from __future__ import annotations

import time

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.check import is_gpu_worker
from kvferry.workers.vllm.compat.device_memory import read_page_table_budget
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.polling import IdleAffinity, StepReaders, is_worker_process, pause_between_steps
from kvferry.workers.vllm.compat.runtime import require_on_stack, reserve_for_loads, watch_fenced_steps
from kvferry.workers.vllm.compat.types import ConnectorOutput, Request, Step
from kvferry.workers.vllm.handoff.idle import IdleSteps
from kvferry.workers.vllm.handoff.overlap import OverlapPlanner
from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks, WorkerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata
from kvferry.workers.vllm.metadata import EMPTY_PLAN
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide


def start_reserve(context: SchedulerContext) -> None:
    reserve_for_loads(context.side.count_reserved_blocks)


def guard_reserve(context: SchedulerContext, reason: str) -> None:
    if context.setup.groups.count_window_blocks(1):
        raise ConfigError(
            "KV loads could deadlock this model, which has sliding-window or chunked attention",
            why=f"the feature load_reserve is off, because {reason}",
            hint="Use a tested vLLM, and include load_reserve in KVFERRY_FEATURES.",
        )


def set_page_table_budget(context: WorkerContext) -> None:
    if not context.setup.is_staged:
        return
    worker = require_on_stack("WorkerBase")
    if is_gpu_worker(worker):
        context.features.require(OptionalFeature.PAGE_TABLE_BUDGET, Place.GPU_WORKER)
    context.page_tables = read_page_table_budget(worker)


def start_overlap(context: SchedulerContext) -> OverlappingLoads | None:
    # If a MultiConnector has other connectors, KV loads must wait for the previous step to end. Another connector may still be
    # reading blocks that vLLM has reallocated to a load, and it orders those reads only against the compute stream.
    return OverlappingLoads() if context.setup.is_staged and not context.setup.has_siblings else None


class OverlappingLoads(SchedulerHooks):
    def __init__(self) -> None:
        self._planner = OverlapPlanner(watch_fenced_steps())

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        plan = self._planner.extend(metadata.plan or EMPTY_PLAN, step)
        if metadata.plan is not None:
            metadata.plan = plan


class IdleScheduler(SchedulerHooks):
    """Makes the engine core block instead of spinning in empty steps. It starts after the features that can be busy."""

    def __init__(self, context: SchedulerContext) -> None:
        self._idle = IdleSteps()
        self._was_idle = False
        self._readers = StepReaders()
        self._busy_checks = context.features.list_handlers(SchedulerHooks.is_busy)
        # On CPUs, pause between empty steps, because polling for KV would take cores from the other engines on this host.
        if not context.setup.is_on_gpu:
            pause_between_steps(self._idle.take_pause)

    def add_request(self, _: Request) -> None:
        self._idle.note_change()

    def plan_step(self, _: Step, metadata: StepMetadata) -> None:
        if not (metadata.is_idle or self._was_idle):
            return
        self._was_idle = metadata.is_idle
        self._idle.note_step(time.monotonic(), is_idle=metadata.is_idle, has_requests=metadata.num_requests > 0)
        metadata.may_block = self._idle.may_block
        self._readers.set_blocking(metadata.may_block)
        # Skip the pause while a feature has work that advances only in steps.
        if metadata.is_idle and any(is_busy() for is_busy in self._busy_checks):
            self._idle.note_change()

    def apply_output(self, _: ConnectorOutput, __: RankReport) -> None:
        self._idle.note_change()


class IdleRank(WorkerHooks):
    """Makes a rank block for its next step, and leave the host's cores to busy engines, while its own runs empty steps."""

    def __init__(self, context: WorkerContext) -> None:
        self._readers = StepReaders()
        # A rank without its own process runs on the scheduler's thread, so the schedulers of all engines on the host would be
        # pinned to the same core.
        may_pin = is_worker_process() and not context.setup.is_staged
        self._cores = IdleAffinity() if may_pin else None

    def begin_step(self, metadata: StepMetadata) -> None:
        if metadata.may_block or self._readers.is_blocking:
            self._readers.set_blocking(metadata.may_block)

    def attach(self, side: WorkerSide) -> None:
        side.idle_affinity = self._cores
