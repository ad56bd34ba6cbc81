"""The class that vLLM loads for ``--kv-transfer-config '{"kv_connector": "KvferryConnector", "kv_role": "kv_both"}'``.

It implements ``KVConnectorBase_V1`` by delegating to the scheduler side or the worker side.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvferry.common import tracing
from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import Device
from kvferry.workers.features import report_off
from kvferry.workers.session.managed import ManagedSidecar
from kvferry.workers.vllm.audit.messages import SketchTask
from kvferry.workers.vllm.audit.rank import RankSketcher
from kvferry.workers.vllm.audit.scheduler import AuditScheduler
from kvferry.workers.vllm.cache.rank import read_groups
from kvferry.workers.vllm.compat import api
from kvferry.workers.vllm.compat.cache_feed import follow_pool, has_feed
from kvferry.workers.vllm.compat.caches import (
    can_resume_prompts,
    choose_cache_layout,
    is_extensible,
    is_latent,
    read_cache_groups,
)
from kvferry.workers.vllm.compat.check import check_checksums, check_remapping, check_scheduler, loses_routed_experts
from kvferry.workers.vllm.compat.checksums import has_checksums
from kvferry.workers.vllm.compat.polling import StepReaders, pause_between_steps
from kvferry.workers.vllm.compat.postponing import PostponedRequests
from kvferry.workers.vllm.compat.runtime import (
    can_repeat_step,
    find_handoff_sibling,
    find_parent_config,
    get_process_groups,
    watch_fenced_steps,
    watch_weight_rpcs,
)
from kvferry.workers.vllm.compat.server import use_vllm_log_handlers
from kvferry.workers.vllm.compat.shutdown import guard_engine_core, guard_worker
from kvferry.workers.vllm.compat.speculation import count_lookahead
from kvferry.workers.vllm.compat.types import BlockPool, ConnectorOutput, KVCacheBlocks, KVCacheConfig, Request, Step, VllmConfig
from kvferry.workers.vllm.compat.weight_status import serve_weight_status
from kvferry.workers.vllm.constraints import find_store_obstacle, needs_staging, require_supported
from kvferry.workers.vllm.extras import choose_shards
from kvferry.workers.vllm.first_token.messages import StepTokens
from kvferry.workers.vllm.first_token.scheduler import FirstTokens
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.device_path import find_direct_obstacle, resolve_device_path
from kvferry.workers.vllm.handoff.idle import IdleSteps
from kvferry.workers.vllm.handoff.overlap import OverlapPlanner
from kvferry.workers.vllm.handoff.step_writes import StepWrites
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.identity.weights import WeightReport, WeightView
from kvferry.workers.vllm.metadata import EMPTY_PLAN, SidecarStatus, StepPlan
from kvferry.workers.vllm.metrics.stats import Metrics, Stats, add_feature_changes, lost, stats_of, unidentified
from kvferry.workers.vllm.resume.core import ResumedRequests
from kvferry.workers.vllm.scheduler_side import SchedulerSide
from kvferry.workers.vllm.settings import add_variables, settings_of
from kvferry.workers.vllm.sidecar.managed import find_role, start_sidecar
from kvferry.workers.vllm.store.vllm_events import to_kv_event
from kvferry.workers.vllm.topology import Topology, read_topology
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide, find_device_cache, watch_rank_weights

if TYPE_CHECKING:
    import torch

__all__ = ["KvferryConnector"]

log = logging.getLogger(__name__)


@dataclass
class StepMetadata(api.KVConnectorMetadata):
    """Sent from the scheduler to each rank with every step.

    Attributes:
        plan: The step's transfers, or None in the common case that it has none.
        is_idle: Whether the step computes no tokens.
        num_requests: Number of unfinished requests in the engine.
        traces: The trace headers of the requests that arrived since the last step.
        may_block: Whether the rank should block instead of spinning for the next step.
        sketches: The KV audit tasks that the ranks start or cancel in the step.
        number: The step's sequence number, with which a rank reports the step at which its weights changed.
    """

    plan: StepPlan | None
    is_idle: bool
    weights: WeightView = field(default_factory=WeightView)
    num_requests: int = 0
    traces: dict[str, dict[str, str]] = field(default_factory=dict)
    may_block: bool = False
    sketches: tuple[SketchTask, ...] = ()
    number: int = 0
    first_tokens: StepTokens | None = None


@dataclass
class RankHandshake(api.KVConnectorHandshakeMetadata):
    """Sent from each rank to the scheduler at start-up."""

    sidecars: dict[int, SidecarStatus]
    weights: tuple[WeightReport, ...] = ()


class KvferryConnector(api.KVConnectorBase_V1, api.SupportsHMA):
    """Transfers KV between vLLM instances through their kvferry sidecars."""

    restores_outputs = True
    """Tells kvferry's API server plug-in that this connector can resume a request from another instance's output tokens."""

    def __init__(self, vllm_config: VllmConfig, role: Any, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        use_vllm_log_handlers()
        tracing.set_up("kvferry-engine")
        self._traces: dict[str, dict[str, str]] = {}
        transfer = vllm_config.kv_transfer_config
        parent = find_parent_config()
        self._has_siblings = parent is not None
        self._has_checksums = has_checksums(parent or transfer)
        self._instance_role = find_role(transfer, parent)
        self._sidecar: ManagedSidecar | None = None
        self._topology = topology = read_topology(vllm_config)
        self._cache_config = kv_cache_config
        groups = replace(read_groups(kv_cache_config, topology.dcp_size), lookahead=count_lookahead(vllm_config))
        self._groups = groups
        cache_groups = read_cache_groups(kv_cache_config)
        sibling = find_handoff_sibling(parent)
        settings = settings_of(add_variables(transfer.kv_connector_extra_config, os.environ), topology.num_ranks)
        self._settings = resolve_device_path(
            settings, find_direct_obstacle(vllm_config, topology, cache_groups, settings, sibling)
        )
        # Other connectors keep pointers into the KV cache, so beside them the cache cannot move into the sidecar's shared memory.
        self._is_staged = self.is_on_gpu(vllm_config) or self._has_siblings or needs_staging(vllm_config, groups, self._settings)
        require_supported(vllm_config, cache_groups, self._settings)
        # Ranks normally send their sidecar status and weight identity to the scheduler in vLLM's start-up handshake. In two cases
        # they send them with the first step instead. With prefill context parallelism, the handshake loses ranks, because it
        # keeps one entry per pipeline stage and tensor-parallel rank. With sibling connectors, MultiConnector gives one child's
        # handshake to all children.
        self._has_handshake = not self._has_siblings and topology.pcp_size == 1
        self._store_obstacle = why = find_store_obstacle(vllm_config, groups)
        if why:
            report_off(OptionalFeature.STORE, why, is_expected=self._settings.store_dir is None)
            self._settings = replace(self._settings, store_dir=None)
        self._scheduler: SchedulerSide
        self._staging: StagingPlanner | None = None
        self._overlaps: OverlapPlanner | None = None
        self._writes: StepWrites
        self._worker: WorkerSide
        # If vLLM snapshots its processes at start-up, this function starts the worker side once the snapshot is restored.
        self._deferred_start: Callable[[], None] | None = None
        self._plan = EMPTY_PLAN  # On the worker side, this holds the transfers of the current step.
        self._has_work = False
        self._postponed = PostponedRequests()
        self._audits: AuditScheduler
        self._sibling_hands_off = sibling is not None and len(parent.kv_connector_extra_config["connectors"]) == 2
        self._resumed: ResumedRequests
        self._first_tokens: FirstTokens
        self._sketcher: RankSketcher
        self._stats: Stats | None = None
        self._idle = IdleSteps()
        self._readers = StepReaders()
        self._block_tokens = vllm_config.cache_config.block_size
        self._kind = "mla_attention" if all(map(is_latent, cache_groups[0].specs.values())) else "full_attention"
        events = vllm_config.kv_events_config
        if role.name == "SCHEDULER":
            check_scheduler()
            guard_engine_core()
            if self._has_checksums:
                check_checksums()
            if self._settings.is_direct and is_extensible(vllm_config):
                check_remapping()
            if sibling:
                log.info("%s performs the hand-offs, so kvferry provides only the KV store", sibling)
            if loses_experts := loses_routed_experts(vllm_config):
                report_off(OptionalFeature.KV_LOADS, "this vLLM cannot return the routed experts of external KV")
            # Detect vLLM's Rust frontend, which cannot support failover. VLLM_USE_RUST_FRONTEND may also be set to "auto", but
            # vLLM has resolved that by now, so comparing with "1" suffices.
            if os.environ.get("VLLM_USE_RUST_FRONTEND") == "1":
                report_off(OptionalFeature.FAILOVER, "vLLM's Rust frontend cannot load kvferry's plug-in")
            self._scheduler = SchedulerSide(
                transfer.engine_id,
                choose_shards(0, topology.tp_size, self._settings),
                groups,
                vllm_config.scheduler_config.max_num_batched_tokens,
                has_store=self._settings.store_dir is not None,
                has_events=events is not None and events.enable_kv_cache_events,
                can_wait=not self._is_staged and can_repeat_step(vllm_config),
                media=MediaHasher(vllm_config),
                adapters=AdapterFiles(vllm_config.lora_config),
                topology=topology,
                hands_off=sibling is None,
                lease_seconds=self._settings.keep_seconds,
                can_resume=can_resume_prompts(vllm_config) and not loses_experts,
                has_checksums=self._has_checksums,
            )
            self._resumed = ResumedRequests(vllm_config, groups, self._scheduler.weights, hands_off=sibling is None)
            self._first_tokens = FirstTokens(vllm_config, groups, self._scheduler.weights, self._resumed)
            # After a weight update, make new requests wait until the ranks have reported their new weights, which they can do
            # only in the output of a step. A request scheduled before that would be labelled with the old weights, and the ranks
            # would fail its hand-off because of the mismatch.
            watch_weight_rpcs(self._scheduler.weights.request_check)
            serve_weight_status(self._scheduler.weights, accepts_any_version=sibling is not None)
            if not self._has_handshake:
                self._scheduler.weights.expect(topology.num_ranks)
            if self.is_on_gpu(vllm_config):
                log.warning("the connector is untested on GPUs; run kvferry doctor --gpu, and then kvferry verify")
            else:
                # On CPUs, pause between empty steps, because polling for KV would take cores from the other engines on this host.
                pause_between_steps(self._idle.take_pause)
            if transfer.kv_connector_module_path is None and parent is None:
                # Recompute prompts whose KV fails to load. This overrides even an explicit "fail", which cannot be told from
                # vLLM's default. It takes effect because the scheduler reads the policy after it has created the connector.
                transfer.kv_load_failure_policy = "recompute"
                log.info("prompts whose hand-off fails will be recomputed")
            elif (parent or transfer).kv_load_failure_policy != "recompute":
                log.warning('a failed or refused hand-off will fail its request; set "kv_load_failure_policy": "recompute"')

    @property
    def supports_transfer_polling(self) -> bool:
        """Tell vLLM that it may poll the ranks for finished transfers.

        The scheduler then learns of a finished KV load with the output of the step in which it ended, instead of two steps later.
        """
        return True

    @property
    def has_unordered_loads(self) -> bool:
        """Whether vLLM must defer freeing KV blocks until the step that uses them has ended.

        Newly allocated blocks are then never in use by a running step, so the connector can load KV into them without waiting for
        that step. Decode instances need this for hand-offs, and prefill instances use it for reads from the KV store.
        """
        may_overlap = self._is_staged and not (self._has_siblings or self._store_obstacle)
        return may_overlap or bool(self._vllm_config.kv_transfer_config.is_kv_consumer)

    @property
    def supports_divergent_local_hybrid_hits(self) -> bool:
        """Whether vLLM may count a hybrid model's cached attention blocks as a hit although their recurrent state is gone.

        A hand-off then brings the state, and need not transfer those blocks again.
        """
        return self._scheduler.may_skip_states

    @staticmethod
    def is_on_gpu(vllm_config: VllmConfig) -> bool:
        """Return whether the KV cache is in device memory, which the sidecar cannot access."""
        return str(vllm_config.device_config.device_type) != "cpu"

    @staticmethod
    def open_device(cache: torch.Tensor) -> Device:
        """Return the adapter for the device that holds the KV cache."""
        return open_device(cache)

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        """Request head-major pages on GPUs, in a block-major cache if possible. The CPU backend has only one layout."""
        if not cls.is_on_gpu(vllm_config):
            return None
        splits_blocks = settings_of(vllm_config.kv_transfer_config.kv_connector_extra_config).most_ranks
        return "HND" if splits_blocks else choose_cache_layout(vllm_config)

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        """Tell vLLM how to allocate the KV cache."""
        settings = settings_of(kv_transfer_config.kv_connector_extra_config)
        return api.describe_cache_access(settings.device_path, gpudirect=settings.gpudirect)

    # --- process snapshots --------------------------------------------------------------------------------------------

    @classmethod
    def supports_checkpoint(cls, vllm_config: VllmConfig) -> bool:
        """Allow a process snapshot only if vLLM takes it at start-up, before the engine serves requests.

        The ranks then open no sidecar connection, socket or NIC until the snapshot is restored.
        """
        return bool(getattr(vllm_config.model_config, "checkpoint_prepare_on_startup", False))

    def checkpoint_prepare(self) -> None:
        if hasattr(self, "_worker"):
            log.warning("this rank has attached to its sidecar, so it can be restored in place but not from a new snapshot")

    def checkpoint_restore(self) -> None:
        """Adopt the engine's new ID after a process snapshot is restored.

        The ranks start later, in :meth:`restore_kv_caches`, because their cache has no memory yet.
        """
        if hasattr(self, "_scheduler"):
            self._scheduler.rename_engine(self._vllm_config.kv_transfer_config.engine_id)

    # --- the scheduler side -------------------------------------------------------------------------------------------

    def set_xfer_handshake_metadata(self, metadata: dict[int, RankHandshake]) -> None:
        if not self._has_handshake or not metadata:
            return
        self._scheduler.update_sidecars({rank: status for each in metadata.values() for rank, status in each.sidecars.items()})
        self._scheduler.update_weights(report for endpoint in metadata.values() for report in endpoint.weights)

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], RankHandshake]) -> None:
        self.set_xfer_handshake_metadata(
            {stage * self._topology.tp_size + rank: each for (stage, rank), each in metadata.items()}
        )

    def bind_gpu_block_pool(self, gpu_block_pool: BlockPool) -> None:
        """Receive vLLM's block pool. Despite the name, this is also called on CPUs."""
        self._scheduler.bind_pool(gpu_block_pool)
        follow_pool(gpu_block_pool, self._groups.windows, is_polled=has_feed(self._vllm_config))
        is_producer = self._vllm_config.kv_transfer_config.is_kv_producer
        self._writes = StepWrites(gpu_block_pool.hash_block_size, follows_all_steps=is_producer, has_siblings=self._has_siblings)
        self._staging = StagingPlanner(
            gpu_block_pool,
            self._groups,
            self._topology.num_ranks,
            is_staged=self._is_staged,
            count_written=self._writes.count_written,
        )
        # If a MultiConnector has other connectors, KV loads must wait for the previous step to end. Another connector may still
        # be reading blocks that vLLM has reallocated to a load, and it orders those reads only against the compute stream.
        self._overlaps = OverlapPlanner(watch_fenced_steps()) if self._is_staged and not self._has_siblings else None
        self._audits = AuditScheduler(
            self._vllm_config,
            self._groups,
            gpu_block_pool,
            self._scheduler.weights,
            self._topology.num_ranks,
            sibling_hands_off=self._sibling_hands_off,
            replay_tokens=max(group.replay_tokens for group in read_cache_groups(self._cache_config)),
        )

    def has_pending_push_work(self) -> bool:
        """Return whether vLLM must keep stepping an idle engine, so that the connector's background work can finish.

        That work is store operations, KV correctness audits, and transfers that still keep blocks allocated.
        """
        return self._scheduler.store.is_busy or self._audits.is_busy or (self._staging is not None and self._staging.has_holds)

    def on_new_request(self, request: Request) -> None:
        if tracing.is_enabled() and request.trace_headers:
            self._traces[request.request_id] = dict(request.trace_headers)
            # Keep the request's trace context in the scheduler process too, so that its KV store lookups appear in its trace.
            tracing.remember(request.request_id, self._traces[request.request_id])
        self._idle.note_change()
        num_outputs = self._resumed.add_request(request)
        self._audits.add_request(request)
        self._scheduler.add_request(request, num_outputs)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        num_tokens, is_async = self._look_up(request, num_computed_tokens)
        if num_tokens is None:
            self._postponed.add(request)
        return num_tokens, is_async

    def _look_up(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        if request in self._postponed or not self._resumed.prepare(request, num_computed_tokens):
            return None, False
        self._audits.note_lookup(request, num_computed_tokens)
        return self._scheduler.count_external_tokens(request, num_computed_tokens)

    def get_loaded_kv_cache_group_ids(self, request: Request) -> tuple[int, ...]:
        """Return the KV cache groups that a request's load fills, which vLLM must neither zero nor recompute."""
        return self._scheduler.list_loaded_groups(request)

    def update_state_after_alloc(self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int) -> None:
        if num_external_tokens:
            self._audits.note_load(request)
        self._scheduler.plan_load(request, blocks, num_external_tokens)

    def get_external_cache_hit_sources(self, request: Request, num_external_tokens: int) -> dict[Any, int]:
        """Return how many of a load's tokens come from each tier, for vLLM's metrics."""
        return api.describe_hit_sources(*self._scheduler.split_by_source(request, num_external_tokens))

    def build_connector_meta(self, scheduler_output: Step) -> StepMetadata:
        self._postponed.restore()
        plan = self._scheduler.build_plan(scheduler_output)
        if self._staging is not None:
            self._writes.note_step(scheduler_output, self._scheduler.requests, has_prefills=bool(self._scheduler.prefills))
            plan = self._staging.extend(plan, scheduler_output, self._scheduler.prefills)
        if self._overlaps is not None:
            plan = self._overlaps.extend(plan, scheduler_output)
        is_idle = not scheduler_output.total_num_scheduled_tokens
        traces = self._traces
        self._traces = {}
        weights = self._scheduler.weights.view
        num_requests = self._scheduler.num_requests
        self._idle.note_step(time.monotonic(), is_idle=is_idle, has_requests=num_requests > 0)
        self._readers.set_blocking(self._idle.may_block)
        scheduled = scheduler_output.num_scheduled_tokens.values()
        self._scheduler.meter.start_step(scheduled, scheduler_output.total_num_scheduled_tokens, time.monotonic())
        work = None if plan is EMPTY_PLAN or plan == EMPTY_PLAN else plan
        sketches = self._audits.plan(scheduler_output)
        # An idle engine may sleep between steps to save CPU. Skip that sleep while a KV audit runs, because audits advance only
        # in steps.
        if is_idle and self._audits.is_busy:
            self._idle.note_change()
        number = self._resumed.plan_step(scheduler_output)
        first_tokens = self._first_tokens.plan_step(plan, scheduler_output)
        return StepMetadata(work, is_idle, weights, num_requests, traces, self._idle.may_block, sketches, number, first_tokens)

    def update_connector_output(self, connector_output: ConnectorOutput) -> None:
        if connector_output.finished_recving or connector_output.finished_sending or connector_output.kv_connector_worker_meta:
            self._idle.note_change()
        elif not (connector_output.failed_recving or connector_output.invalid_block_ids):
            return
        failed = connector_output.failed_recving or ()
        self._scheduler.stop_renewing(connector_output.finished_recving or ())
        self._scheduler.drop_provisional(connector_output.finished_recving or ())
        self._scheduler.defer_failed_loads(failed)
        num_failed = self._scheduler.count_unfinished(failed) + bool(connector_output.invalid_block_ids)
        if num_failed:
            self._stats = lost(num_failed)
        if connector_output.invalid_block_ids:
            self._scheduler.evict_failed_split()
        self._scheduler.release_sent(connector_output.finished_sending or ())
        if isinstance(report := connector_output.kv_connector_worker_meta, RankReport):
            self._scheduler.store.apply(report.store)
            if report.tokens and self._scheduler.splits is not None:
                self._scheduler.splits.told(report.tokens)
            if self._staging is not None:
                # A peer's GPU may still write to the blocks of a failed KV load. Take references on them now, before vLLM frees
                # them after this call, so that no other request gets them.
                self._staging.hold_loads(report.held)
                self._staging.release(report.released)
            if report.sidecars:
                self._scheduler.update_sidecars(report.sidecars)
            if report.weights:
                self._scheduler.update_weights(report.weights)
            self._audits.apply(report.sketches)
            self._first_tokens.receive(report.first_tokens)
        self._first_tokens.end_loads(connector_output)

    def take_events(self) -> Iterable[Any]:
        """Return the store's KV events, which vLLM publishes with its own."""
        changes = self._scheduler.store.take_changes()
        return [to_kv_event(change, self._block_tokens, self._kind) for change in changes] if changes else []

    def reset_cache(self) -> bool:
        """Make the ranks check whether their weights have changed.

        The KV store is not cleared, because its block keys include the identity of the weights that computed them.
        """
        self._scheduler.weights.request_check()
        return True

    def request_finished_all_groups(
        self, request: Request, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        self._resumed.finish_request(request)
        self._first_tokens.finish_request(request.request_id)
        is_kept, params = self._scheduler.finish_request(request, block_ids)
        # Tell the router whether this instance sends vLLM's KV checksums to decode instances itself. If not, they travel only in
        # the prefill response, so the router must wait for that before it sends a decode request. Ranks that serve hand-offs on
        # their own port (the `listen` setting) cannot send them.
        if params and self._has_checksums:
            params["sends_checksums"] = not self._settings.has_listener
        return is_kept, self._audits.finish_request(request, block_ids) or params

    # --- the worker side ----------------------------------------------------------------------------------------------

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        guard_worker()
        tp_rank, pp_rank, pcp_rank = (group.rank_in_group for group in get_process_groups())
        topology = replace(self._topology, tp_rank=tp_rank, pp_rank=pp_rank, pcp_rank=pcp_rank)
        if self.supports_checkpoint(self._vllm_config):
            weights = watch_rank_weights(self._settings, topology)
            self._deferred_start = partial(self._start_worker, kv_caches, topology, weights)
        else:
            self._start_worker(kv_caches, topology, None)

    def _start_worker(self, kv_caches: dict[str, torch.Tensor], topology: Topology, weights: WeightWatcher | None) -> None:
        if self._settings.sidecar is not None:
            self._sidecar, self._settings, topology = start_sidecar(
                self._settings, self._vllm_config, topology, self._instance_role
            )
        device = self.open_device(find_device_cache(kv_caches)) if self._is_staged else None
        self._worker = WorkerSide(
            self._settings,
            self._vllm_config,
            topology,
            kv_caches,
            self._cache_config,
            device=device,
            store_obstacle=self._store_obstacle,
            weights=weights,
        )
        self._sketcher = RankSketcher(self._vllm_config, self._cache_config, kv_caches, topology, self._worker.weights)

    def unregister_kv_caches(self) -> None:
        """Stop using the KV cache's GPU memory. vLLM calls this before it frees that memory, as it may for a weight update."""
        if self._deferred_start is None:
            self._sketcher.release_cache()
            self._worker.unregister_cache()

    def restore_kv_caches(self) -> None:
        if self._deferred_start is None:
            self._worker.restore_cache()
        else:
            self._deferred_start()
            self._deferred_start = None

    def get_handshake_metadata(self) -> RankHandshake | None:
        """Return this rank's start-up report to the scheduler: the status of its sidecar, and which weights it has loaded.

        Return None if the rank has not started yet, or if vLLM's handshake cannot carry the report in this configuration. In the
        latter case, the rank sends it with the first engine step.
        """
        # If vLLM checkpoints this process at start-up, the rank connects to its sidecar only after the restore, so it has nothing
        # to report yet. vLLM calls this method again after the restore.
        if not self._has_handshake or self._deferred_start is not None:
            return None
        return RankHandshake(self._worker.take_status(), (self._worker.weights.start(),))

    def handle_preemptions(self, kv_connector_metadata: StepMetadata) -> None:
        """Pass the first tokens that prefill instances have sampled to the model runner.

        This is unrelated to preemption, but no other hook runs before the runner adds a step's new requests.
        """
        self._worker.first_tokens.prepare_batch(kv_connector_metadata.first_tokens)

    def bind_connector_metadata(self, connector_metadata: StepMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._readers.set_blocking(connector_metadata.may_block)
        for request, headers in connector_metadata.traces.items():
            tracing.remember(request, headers)
        worker = self._worker
        had_work = self._has_work
        self._plan = worker.prepare(connector_metadata.plan or EMPTY_PLAN, connector_metadata.weights)
        self._has_work = self._plan is not EMPTY_PLAN
        worker.weights.changes.last_step = connector_metadata.number
        if connector_metadata.sketches or self._sketcher.tasks:
            self._sketcher.begin_step(connector_metadata.sketches, is_idle=connector_metadata.is_idle)
        worker.agent.num_requests = connector_metadata.num_requests
        # Take the fast path if neither this step nor the previous one has KV transfers. The first step after one with transfers
        # needs the full path, which clears the worker's per-step transfer state.
        if not (self._has_work or had_work):
            worker.begin_plain(is_idle=connector_metadata.is_idle)
            return
        worker.begin(self._plan, is_idle=connector_metadata.is_idle)
        worker.first_tokens.begin_step(connector_metadata.first_tokens, worker.agent.list_token_senders())
        # Writes to the KV store normally start in vLLM's wait_for_save hook. Some model runners skip that hook in a step that
        # computes no tokens, so start them now.
        if connector_metadata.is_idle and self._plan.stored.writes:
            worker.end(self._plan)
            self._plan = EMPTY_PLAN

    def start_load_kv(self, forward_context: object, **_: object) -> None:
        """Do nothing, because vLLM usually calls this only after the forward pass.

        KV loads start earlier, in :meth:`bind_connector_metadata`.
        """

    def wait_for_layer_load(self, layer_name: str) -> None:
        self._worker.wait_for_layer(layer_name)

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: object, **_: object) -> None:
        if self._plan is not EMPTY_PLAN:
            self._worker.layer_written(layer_name)

    def wait_for_save(self) -> None:
        if self._has_work:
            self._worker.end(self._plan)
        if self._sketcher.tasks:
            self._sketcher.sketch()

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        """Return the finished transfers. vLLM calls this once per step, and polls it between steps."""
        if not (finished_req_ids or self._worker.may_have_finished):
            return api.KVConnectorTransferResults(set(), set(), set())
        ended, fetched = self._worker.take_finished(finished_req_ids)
        if ended.received or ended.num_loaded or ended.reports:
            self._stats = stats_of(ended.num_loaded, ended.reports, fetched, self._worker.rank).aggregate(
                self._stats or Stats({})
            )
        results = api.KVConnectorTransferResults(set(ended.sent), set(ended.received), set(ended.failed))
        if ended.checksums:
            results.kv_checksums = ended.checksums
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the blocks that this step has read although they failed to arrive.

        That happens only in a split prefill, where the step computes the end of a prompt while its prefix arrives. Other load
        failures are reported per request.
        """
        return set(self._worker.agent.take_lost())

    def get_kv_connector_stats(self) -> Stats | None:
        """Return and clear this process's counters. vLLM sums those of the scheduler and all ranks."""
        stats = self._stats
        self._stats = None
        if hasattr(self, "_scheduler"):
            # The step's timing ends here, because vLLM calls this method once with the output of each step.
            self._scheduler.meter.end_step(time.monotonic())
            if counts := self._scheduler.meter.take_counts() | self._first_tokens.take_counts():
                stats = Stats(counts).aggregate(stats or Stats({}))
            if count := self._scheduler.take_num_unidentified():
                stats = unidentified(count).aggregate(stats or Stats({}))
        stats = add_feature_changes(stats)
        return None if stats is None or stats.is_empty() else stats

    def build_connector_worker_meta(self) -> RankReport | None:
        report = self._worker.take_report()
        sketches = self._sketcher.take_sketches()
        changes = self._worker.weights.changes.take()
        return replace(report or RankReport(), sketches=sketches, model_changes=changes) if sketches or changes else report

    # --- vLLM's log and metrics ---------------------------------------------------------------------------------------

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *arguments: Any) -> Metrics:
        return Metrics(*arguments)

    def shutdown(self) -> None:
        if hasattr(self, "_worker"):
            self._worker.close()
        if self._sidecar is not None:
            self._sidecar.close()
        if hasattr(self, "_scheduler"):
            self._scheduler.store.close()
