"""The connector in one of vLLM's ranks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvferry.common import tracing
from kvferry.workers.device.base import Device
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.session.managed import ManagedSidecar
from kvferry.workers.vllm.compat import api
from kvferry.workers.vllm.compat.check import check_layers, check_worker
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.runtime import find_on_stack, get_process_groups
from kvferry.workers.vllm.compat.zeroing import follow_cache
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.hooks.contexts import WorkerContext
from kvferry.workers.vllm.hooks.events import WorkerHooks
from kvferry.workers.vllm.hooks.setup import Setup
from kvferry.workers.vllm.hooks.steps import RankHandshake, StepMetadata
from kvferry.workers.vllm.metadata import EMPTY_PLAN
from kvferry.workers.vllm.roles.stats import Stats, stats_of
from kvferry.workers.vllm.sidecar.managed import find_role, start_sidecar
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide, find_device_cache

if TYPE_CHECKING:
    import torch

log = logging.getLogger(__name__)


class _Hooks:
    """The features' handlers of each event."""

    def __init__(self, features: FeatureSet) -> None:
        self.attach = features.list_handlers(WorkerHooks.attach)
        self.release_cache = features.list_handlers(WorkerHooks.release_cache)
        self.prepare_batch = features.list_handlers(WorkerHooks.prepare_batch)
        self.begin_step = features.list_handlers(WorkerHooks.begin_step)
        self.note_transfers = features.list_handlers(WorkerHooks.note_transfers)
        self.end_step = features.list_handlers(WorkerHooks.end_step)
        self.note_finished = features.list_handlers(WorkerHooks.note_finished)
        self.take_report = features.list_handlers(WorkerHooks.take_report)


class WorkerConnector:
    """Runs the transfers that the scheduler has planned. It is ready once :meth:`register_cache` has run.

    Attributes:
        plan: The transfers of the current step.
    """

    def __init__(self, setup: Setup, open_device: Callable[[torch.Tensor], Device]) -> None:
        check_worker()
        check_layers(setup.vllm_config)
        self.plan = EMPTY_PLAN
        self.side: WorkerSide
        self._setup = setup
        self._features = FeatureSet(ADAPTER)
        self._open_device = open_device
        self._sidecar: ManagedSidecar | None = None
        self._stats: Stats | None = None
        self._is_attached = False
        self._has_work = False
        self._context: WorkerContext
        self._hooks: _Hooks

    def register_cache(self, kv_caches: dict[str, torch.Tensor], *, awaits_snapshot: bool) -> None:
        """Start the features, and attach to the sidecar unless vLLM will first take a snapshot of this process."""
        setup = self._setup
        tp_rank, pp_rank, pcp_rank = (group.rank_in_group for group in get_process_groups())
        topology = replace(setup.topology, tp_rank=tp_rank, pp_rank=pp_rank, pcp_rank=pcp_rank)
        features = self._features
        self._context = WorkerContext(setup, topology, kv_caches, features)
        features.start(Place.WORKER, self._context)
        self._hooks = _Hooks(features)
        if not awaits_snapshot:
            self._attach()
        elif self._context.weights is not None:
            self._context.weights.wait_for_identity()  # The files may change before the restore.
            self._context.weights.start()

    def unregister_cache(self) -> None:
        if self._is_attached:
            for release_cache in self._hooks.release_cache:
                release_cache()
            self.side.unregister_cache()

    def restore_cache(self) -> None:
        if self._is_attached:
            self.side.restore_cache()
        else:
            self._attach()

    def build_handshake(self) -> RankHandshake | None:
        # A rank that awaits a snapshot has nothing to report yet. vLLM repeats the handshake after the restore.
        if not (self._setup.has_handshake and self._is_attached):
            return None
        return RankHandshake(self.side.take_status(), (self.side.weights.start(),))

    def prepare_batch(self, metadata: StepMetadata) -> None:
        for prepare_batch in self._hooks.prepare_batch:
            prepare_batch(metadata)

    def begin_step(self, metadata: StepMetadata) -> None:
        for request, headers in metadata.traces.items():
            tracing.remember(request, headers)
        side = self.side
        had_work = self._has_work
        self.plan = side.prepare(metadata.plan or EMPTY_PLAN, metadata.weights)
        self._has_work = self.plan is not EMPTY_PLAN
        side.weights.changes.last_step = metadata.number
        side.agent.num_requests = metadata.num_requests
        for begin_step in self._hooks.begin_step:
            begin_step(metadata)
        # Take the fast path if neither this step nor the previous one has KV transfers. The first step after one with transfers
        # needs the full path, which clears the worker's per-step transfer state.
        if not (self._has_work or had_work):
            side.begin_plain(is_idle=metadata.is_idle)
            return
        side.begin(self.plan, is_idle=metadata.is_idle)
        for note_transfers in self._hooks.note_transfers:
            note_transfers(metadata)
        # Writes to the KV store normally start in vLLM's wait_for_save hook. Some model runners skip that hook in a step that
        # computes no tokens, so start them now.
        if metadata.is_idle and self.plan.stored.writes:
            side.end(self.plan)
            self.plan = EMPTY_PLAN

    def end_step(self) -> None:
        if self._has_work:
            self.side.end(self.plan)
        for end_step in self._hooks.end_step:
            end_step()

    def take_results(self, finished_req_ids: set[str]) -> Any:
        """Return vLLM's ``KVConnectorTransferResults``."""
        if not (finished_req_ids or self.side.may_have_finished):
            return api.KVConnectorTransferResults(set(), set(), set())
        ended, num_fetched = self.side.take_finished(finished_req_ids)
        for note_finished in self._hooks.note_finished:
            note_finished(ended)
        if ended.received or ended.num_loaded or ended.reports:
            stats = stats_of(ended.num_loaded, ended.reports, num_fetched, self.side.rank)
            self._stats = stats.aggregate(self._stats or Stats({}))
        results = api.KVConnectorTransferResults(set(ended.sent), set(ended.received), set(ended.failed))
        if ended.checksums:
            results.kv_checksums = ended.checksums
        return results

    def take_report(self) -> RankReport | None:
        report = self.side.take_report()
        for take_report in self._hooks.take_report:
            if (addition := take_report()) is not None:
                report = addition if report is None else report.aggregate(addition)
        return report

    def take_stats(self) -> Stats | None:
        stats = self._stats
        self._stats = None
        return stats

    def prepare_snapshot(self) -> None:
        if self._is_attached:
            log.warning("this rank has attached to its sidecar, so it can be restored in place but not from a new snapshot")

    def restore_snapshot(self) -> None:
        """Do nothing, because the KV cache has no memory until :meth:`restore_cache`."""

    def close(self) -> None:
        if self._is_attached:
            self.side.close()
        if self._sidecar is not None:
            self._sidecar.close()

    def _attach(self) -> None:
        setup = self._setup
        context = self._context
        settings = setup.settings
        topology = context.topology
        if settings.sidecar is not None:
            role = find_role(setup.vllm_config.kv_transfer_config, setup.parent_config)
            self._sidecar, settings, topology = start_sidecar(settings, setup.vllm_config, topology, role)
        device = None
        if setup.is_staged:
            device = self._open_device(find_device_cache(context.kv_caches))
            device.page_tables = context.page_tables
        self.side = WorkerSide(
            settings=settings,
            engine=setup.vllm_config,
            topology=topology,
            kv_caches=context.kv_caches,
            config=setup.kv_cache_config,
            device=device,
            store_obstacle=setup.store_obstacle,
            weights=context.weights,
            features_left_out=context.features.left_out,
        )
        self.side.on_cache_moved = partial(follow_cache, find_on_stack("WorkerBase"))
        self._is_attached = True
        for attach in self._hooks.attach:
            attach(self.side)
