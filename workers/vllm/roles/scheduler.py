"""The connector in vLLM's scheduler."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping
from typing import Any

from kvferry.common import tracing
from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.workers.features import report_off
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.features.selection import VARIABLE
from kvferry.workers.vllm.compat.caches import can_resume_prompts, is_extensible, is_latent, read_cache_groups
from kvferry.workers.vllm.compat.check import (
    check_cascade_attention,
    check_checksums,
    check_remapping,
    check_scheduler,
    loses_routed_experts,
)
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.postponing import PostponedRequests
from kvferry.workers.vllm.compat.types import BlockPool, ConnectorOutput, KVCacheBlocks, Request, Step
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.step_writes import StepWrites
from kvferry.workers.vllm.hooks.contexts import SchedulerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks
from kvferry.workers.vllm.hooks.setup import Setup
from kvferry.workers.vllm.hooks.steps import RankHandshake, StepMetadata
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.metadata import EMPTY_PLAN, SidecarStatus
from kvferry.workers.vllm.roles.stats import Stats, lost, unidentified
from kvferry.workers.vllm.scheduler_side import SchedulerSide
from kvferry.workers.vllm.store.vllm_events import to_kv_event
from kvferry.workers.vllm.worker_side import RankReport

log = logging.getLogger(__name__)

_NO_REPORT = RankReport()


class _Hooks:
    """The features' handlers of each event."""

    def __init__(self, features: FeatureSet) -> None:
        self.add_request = features.list_handlers(SchedulerHooks.add_request)
        self.may_schedule = features.list_handlers(SchedulerHooks.may_schedule)
        self.note_lookup = features.list_handlers(SchedulerHooks.note_lookup)
        self.note_load = features.list_handlers(SchedulerHooks.note_load)
        self.plan_step = features.list_handlers(SchedulerHooks.plan_step)
        self.apply_output = features.list_handlers(SchedulerHooks.apply_output)
        self.end_step = features.list_handlers(SchedulerHooks.end_step)
        self.finish_request = features.list_handlers(SchedulerHooks.finish_request)
        self.is_busy = features.list_handlers(SchedulerHooks.is_busy)
        self.take_counts = features.list_handlers(SchedulerHooks.take_counts)


class SchedulerConnector:
    """Plans each step's transfers and applies their results. It is ready once :meth:`bind_pool` has run."""

    def __init__(self, setup: Setup) -> None:
        _check_engine(setup)
        _choose_failure_policy(setup)
        self.side = _create_side(setup)
        self._setup = setup
        self._features = FeatureSet(ADAPTER)
        self._postponed = PostponedRequests()
        self._traces: dict[str, dict[str, str]] = {}
        self._stats: Stats | None = None
        specs = read_cache_groups(setup.kv_cache_config)[0].specs.values()
        self._attention_kind = "mla_attention" if all(map(is_latent, specs)) else "full_attention"
        self._block_tokens: int = setup.vllm_config.cache_config.block_size
        self._writes: StepWrites
        self._staging: StagingPlanner
        self._hooks: _Hooks

    def bind_pool(self, pool: BlockPool) -> None:
        setup = self._setup
        self.side.bind_pool(pool)
        is_producer = setup.vllm_config.kv_transfer_config.is_kv_producer
        self._writes = StepWrites(pool.hash_block_size, follows_all_steps=is_producer, has_siblings=setup.has_siblings)
        self._staging = StagingPlanner(
            pool, setup.groups, setup.topology.num_ranks, is_staged=setup.is_staged, count_written=self._writes.count_written
        )
        self._features.start(Place.SCHEDULER, SchedulerContext(setup, self.side, pool, self._features))
        self._hooks = _Hooks(self._features)

    def apply_handshakes(self, handshakes: Collection[RankHandshake]) -> None:
        if not (self._setup.has_handshake and handshakes):
            return
        self._update_ranks({rank: status for each in handshakes for rank, status in each.sidecars.items()})
        self.side.update_weights(report for each in handshakes for report in each.weights)

    def is_busy(self) -> bool:
        if self.side.store.is_busy or self._staging.has_holds:
            return True
        return any(is_busy() for is_busy in self._hooks.is_busy)

    def add_request(self, request: Request) -> None:
        if tracing.is_enabled() and request.trace_headers:
            self._traces[request.request_id] = dict(request.trace_headers)
            # Keep the request's trace context in the scheduler process too, so that its KV store lookups appear in its trace.
            tracing.remember(request.request_id, self._traces[request.request_id])
        num_outputs = 0
        for add_request in self._hooks.add_request:
            num_outputs += add_request(request) or 0
        self.side.add_request(request, num_outputs)

    def count_external_tokens(self, request: Request, num_cached: int) -> tuple[int | None, bool]:
        num_tokens, is_async = self._look_up(request, num_cached)
        if num_tokens is None:
            self._postponed.add(request)
        return num_tokens, is_async

    def plan_load(self, request: Request, blocks: KVCacheBlocks, num_tokens: int) -> None:
        if num_tokens:
            for note_load in self._hooks.note_load:
                note_load(request)
        self.side.plan_load(request, blocks, num_tokens)

    def plan_step(self, step: Step) -> StepMetadata:
        side = self.side
        self._postponed.restore()
        plan = side.build_plan(step)
        self._writes.note_step(step, side.requests, has_prefills=bool(side.prefills))
        plan = self._staging.extend(plan, step, side.prefills)
        side.meter.start_step(step.num_scheduled_tokens.values(), step.total_num_scheduled_tokens, time.monotonic())
        metadata = StepMetadata(
            plan=None if plan is EMPTY_PLAN or plan == EMPTY_PLAN else plan,
            is_idle=not step.total_num_scheduled_tokens,
            weights=side.weights.view,
            num_requests=side.num_requests,
            traces=self._traces,
        )
        self._traces = {}
        for plan_step in self._hooks.plan_step:
            plan_step(step, metadata)
        return metadata

    def apply_output(self, output: ConnectorOutput) -> None:
        received = output.finished_recving or ()
        failed = output.failed_recving or ()
        report = output.kv_connector_worker_meta
        if not (received or failed or report or output.finished_sending):
            return
        side = self.side
        side.stop_renewing(received)
        side.drop_provisional(received)
        side.defer_failed_loads(failed)
        if num_failed := side.count_unfinished(failed):
            self._stats = lost(num_failed)
        side.release_sent(output.finished_sending or ())
        if isinstance(report, RankReport):
            self._apply_report(report)
        else:
            report = _NO_REPORT
        for apply_output in self._hooks.apply_output:
            apply_output(output, report)

    def take_events(self) -> list[Any]:
        changes = self.side.store.take_changes()
        return [to_kv_event(change, self._block_tokens, self._attention_kind) for change in changes] if changes else []

    def finish_request(self, request: Request, block_ids: tuple[list[int], ...]) -> tuple[bool, dict[str, Any] | None]:
        is_kept, params = self.side.finish_request(request, block_ids)
        # Tell the router that this instance sends vLLM's KV checksums itself, so that a decode request need not wait for the
        # prefill response.
        if params and self._setup.has_checksums:
            params["sends_checksums"] = True
        for finish_request in self._hooks.finish_request:
            params = finish_request(request, block_ids) or params
        return is_kept, params

    def take_stats(self) -> Stats | None:
        stats = self._stats
        self._stats = None
        # The step's timing ends here, because vLLM collects the counters once with the output of each step.
        step_time = self.side.meter.end_step(time.monotonic())
        for end_step in self._hooks.end_step:
            end_step(step_time)
        counts = self.side.meter.take_counts()
        for take_counts in self._hooks.take_counts:
            counts = counts | take_counts()
        if counts:
            stats = Stats(counts).aggregate(stats or Stats({}))
        if count := self.side.take_num_unidentified():
            stats = unidentified(count).aggregate(stats or Stats({}))
        return stats

    def prepare_snapshot(self) -> None:
        """Do nothing, because the scheduler opens no connection before its ranks have started."""

    def restore_snapshot(self) -> None:
        """Adopt the new ID that vLLM gives the engine."""
        self.side.rename_engine(self._setup.vllm_config.kv_transfer_config.engine_id)

    def close(self) -> None:
        self.side.store.close()

    def _look_up(self, request: Request, num_cached: int) -> tuple[int | None, bool]:
        if request in self._postponed:
            return None, False
        for may_schedule in self._hooks.may_schedule:
            if not may_schedule(request, num_cached):
                return None, False
        for note_lookup in self._hooks.note_lookup:
            note_lookup(request, num_cached)
        return self.side.count_external_tokens(request, num_cached)

    def _apply_report(self, report: RankReport) -> None:
        side = self.side
        side.store.apply(report.store)
        # A peer's GPU may still write to the blocks of a failed KV load. Take references on them now, before vLLM frees them
        # after this call, so that no other request gets them.
        self._staging.hold_loads(report.held)
        self._staging.release(report.released)
        if report.sidecars:
            self._update_ranks(report.sidecars)
        if report.weights:
            side.update_weights(report.weights)

    def _update_ranks(self, statuses: Mapping[int, SidecarStatus]) -> None:
        for rank, status in statuses.items():
            if differing := status.features_left_out ^ self._features.left_out:
                raise ConfigError(
                    f"rank {rank} and its scheduler have chosen different features",
                    why=f"only one of them has {', '.join(sorted(differing))}",
                    hint=f"Set {VARIABLE} alike on all hosts of the instance.",
                )
        self.side.update_sidecars(statuses)


def _check_engine(setup: Setup) -> None:
    check_scheduler()
    check_cascade_attention(setup.vllm_config)
    if setup.has_checksums:
        check_checksums()
    if setup.settings.is_direct and is_extensible(setup.vllm_config):
        check_remapping()
    if setup.handoff_sibling:
        log.info("%s performs the hand-offs, so kvferry provides only the KV store", setup.handoff_sibling)
    if setup.is_on_gpu:
        log.warning("the connector is untested on GPUs; run kvferry doctor --gpu, and then kvferry verify")


def _choose_failure_policy(setup: Setup) -> None:
    transfer = setup.vllm_config.kv_transfer_config
    if transfer.kv_connector_module_path is None and not setup.has_siblings:
        # Recompute prompts whose KV fails to load. This overrides even an explicit "fail", which cannot be told from vLLM's
        # default. It takes effect because the scheduler reads the policy after it has created the connector.
        transfer.kv_load_failure_policy = "recompute"
        log.info("prompts whose hand-off fails will be recomputed")
    elif (setup.parent_config or transfer).kv_load_failure_policy != "recompute":
        log.warning('a failed or refused hand-off will fail its request; set "kv_load_failure_policy": "recompute"')


def _create_side(setup: Setup) -> SchedulerSide:
    engine = setup.vllm_config
    events = engine.kv_events_config
    if loses_experts := loses_routed_experts(engine):
        report_off(OptionalFeature.KV_LOADS, "this vLLM cannot return the routed experts of external KV")
    side = SchedulerSide(
        engine=engine.kv_transfer_config.engine_id,
        groups=setup.groups,
        step_tokens=engine.scheduler_config.max_num_batched_tokens,
        has_events=events is not None and events.enable_kv_cache_events,
        media=MediaHasher(engine),
        adapters=AdapterFiles(engine.lora_config),
        topology=setup.topology,
        hands_off=setup.handoff_sibling is None,
        lease_seconds=setup.settings.keep_seconds,
        can_resume=can_resume_prompts(engine) and not loses_experts,
        has_checksums=setup.has_checksums,
    )
    if not setup.has_handshake:
        side.weights.expect(setup.topology.num_ranks)
    return side
