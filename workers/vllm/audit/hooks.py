"""Connects audits to the connector's events."""

from __future__ import annotations

from kvferry.workers.vllm.audit.rank import RankSketcher
from kvferry.workers.vllm.audit.scheduler import AuditScheduler
from kvferry.workers.vllm.compat.caches import read_cache_groups
from kvferry.workers.vllm.compat.types import ConnectorOutput, Step
from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks, WorkerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata
from kvferry.workers.vllm.messages.audit import RankSketch
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide


class AuditingScheduler(SchedulerHooks):
    def __init__(self, context: SchedulerContext) -> None:
        setup = context.setup
        children = setup.parent_config.kv_connector_extra_config["connectors"] if setup.handoff_sibling else ()
        self._audits = AuditScheduler(
            engine=setup.vllm_config,
            groups=setup.groups,
            pool=context.block_pool,
            weights=context.side.weights,
            num_ranks=setup.topology.num_ranks,
            sibling_hands_off=len(children) == 2,
            replay_tokens=max(group.replay_tokens for group in read_cache_groups(setup.kv_cache_config)),
        )
        # Forwarding methods would add a call to each step in which a request waits.
        self.add_request = self._audits.add_request  # type: ignore[method-assign]
        self.note_lookup = self._audits.note_lookup  # type: ignore[method-assign]
        self.note_load = self._audits.note_load  # type: ignore[method-assign]
        self.finish_request = self._audits.finish_request  # type: ignore[method-assign]

    def is_busy(self) -> bool:
        return self._audits.is_busy

    def preempt_work(self) -> None:
        self._audits.cancel_tasks("the engine was paused during the audit")

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        metadata.sketches = self._audits.plan(step)

    def apply_output(self, _: ConnectorOutput, report: RankReport) -> None:
        self._audits.apply(report.sketches)


class RankHooks(WorkerHooks):
    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._sketcher: RankSketcher

    def attach(self, side: WorkerSide) -> None:
        context = self._context
        setup = context.setup
        self._sketcher = RankSketcher(setup.vllm_config, setup.kv_cache_config, context.kv_caches, context.topology, side.weights)

    def release_cache(self) -> None:
        self._sketcher.release_cache()

    def begin_step(self, metadata: StepMetadata) -> None:
        if metadata.sketches or self._sketcher.tasks:
            self._sketcher.begin_step(metadata.sketches, is_idle=metadata.is_idle)

    def end_step(self) -> None:
        if self._sketcher.tasks:
            self._sketcher.sketch()

    def take_report(self) -> RankReport | None:
        if self._sketcher.tasks and (sketches := self._sketcher.take_sketches()):
            return RankReport(sketches=sketches)
        return None


class DecliningRank(WorkerHooks):
    """Fails each task in a rank on which audits are off. The scheduler would otherwise hold the task's blocks forever."""

    def __init__(self, context: WorkerContext, reason: str) -> None:
        self._rank = context.topology.rank
        self._reason = reason
        self._declined: list[RankSketch] = []

    def begin_step(self, metadata: StepMetadata) -> None:
        for task in metadata.sketches:
            if task.spans:
                self._declined.append(RankSketch(task.number, self._rank, (), is_done=True, obstacle=self._reason))

    def take_report(self) -> RankReport | None:
        sketches = tuple(self._declined)
        self._declined.clear()
        return RankReport(sketches=sketches) if sketches else None
