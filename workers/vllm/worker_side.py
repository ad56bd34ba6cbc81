"""The connector's worker side, which runs a rank's transfers.

It keeps the rank's KV cache or staging pool in the sidecar's shared memory, called the arena.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import torch

from kvferry.common import logs
from kvferry.common.protocol.digest import Field, hash_values, with_field
from kvferry.common.protocol.features import OptionalFeature
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.types import Role
from kvferry.workers.attachment import Attachment
from kvferry.workers.device.adapters import describe_gpu
from kvferry.workers.device.base import Device
from kvferry.workers.features import report_off
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.rank import RankCache, read_groups
from kvferry.workers.vllm.compat.api import KVConnectorWorkerMetadata
from kvferry.workers.vllm.compat.polling import IdleAffinity
from kvferry.workers.vllm.compat.server import find_served_name
from kvferry.workers.vllm.compat.speculation import count_lookahead
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.handoff.agent import StoreRequest, TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.loads import FinishedTransfers
from kvferry.workers.vllm.handoff.resharding import ReshardingAgent, divide_staging
from kvferry.workers.vllm.identity.fingerprint import list_kv_settings
from kvferry.workers.vllm.identity.rank import RankWeights
from kvferry.workers.vllm.identity.timeline import ModelChange
from kvferry.workers.vllm.identity.weights import WeightReport, WeightView
from kvferry.workers.vllm.messages.audit import RankSketch
from kvferry.workers.vllm.messages.first_token import Sampled, TokenOutcome
from kvferry.workers.vllm.messages.store import StoreReport
from kvferry.workers.vllm.metadata import Load, LoadHold, Prompt, SidecarStatus, StepPlan
from kvferry.workers.vllm.packing.packer import Packer
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.store.chains import Chains
from kvferry.workers.vllm.store.rank import NOTHING_FETCHED, RankStore
from kvferry.workers.vllm.store.worker import StoreWorker, refuse_copies, refuse_writes
from kvferry.workers.vllm.topology import Topology

log = logging.getLogger(__name__)

_STORE_ATTACH_SECONDS = 5.0
_NO_STORE_REPORT = StoreReport()
_ROLES = {"kv_producer": Role.PREFILL, "kv_consumer": Role.DECODE, "kv_both": Role.BOTH}


@dataclass
class RankReport(KVConnectorWorkerMetadata):
    """The results that the ranks send to the scheduler after an engine step.

    Attributes:
        store: The results of calls to the KV store, and of copies to and from it.
        sidecars: The new status of each rank whose sidecar changed.
        released: The scheduler pins sets of blocks during transfers. Each rank adds a set's ID here when it is done with that
            set.
        held: The blocks of failed GPU-to-GPU loads, which the scheduler must pin because a peer may still write them.
        sketches: The KV hashes that the ranks have computed for audits, which check that the KV is correct.
        model_changes: The weights and adapters that the ranks have loaded.
        first_tokens: The first tokens that prefill instances have sent with their KV, or why they cannot be used.
        num_nan_steps: The steps with NaN logits that the ranks have noticed since their previous reports.
    """

    store: StoreReport = field(default_factory=StoreReport)
    weights: tuple[WeightReport, ...] = ()
    sidecars: dict[int, SidecarStatus] = field(default_factory=dict)
    released: tuple[int | LoadHold, ...] = ()
    held: tuple[LoadHold, ...] = ()
    sketches: tuple[RankSketch, ...] = ()
    model_changes: tuple[ModelChange, ...] = ()
    first_tokens: dict[str, Sampled | TokenOutcome] = field(default_factory=dict)
    num_nan_steps: int = 0

    def aggregate(self, other: object) -> RankReport:
        """Return this report combined with ``other``. vLLM calls this to merge all ranks' reports of a step for the scheduler."""
        if not isinstance(other, RankReport):
            raise TypeError(f"cannot aggregate worker metadata of type {type(other).__name__}")
        return RankReport(
            self.store + other.store,
            self.weights + other.weights,
            self.sidecars | other.sidecars,
            self.released + other.released,
            self.held + other.held,
            self.sketches + other.sketches,
            self.model_changes + other.model_changes,
            self.first_tokens | other.first_tokens,
            self.num_nan_steps + other.num_nan_steps,
        )


class WorkerSide:
    """The connector's state in one rank.

    Args:
        device: The device that holds the cache, or None if it is in host memory.
        store_obstacle: Why the engine cannot use the KV store, if it cannot.
        weights: The identity of the rank's weights. By default, they are taken never to change.
        features_left_out: The features that the rank's environment leaves out, to report to the scheduler.

    Attributes:
        idle_affinity: If set, it confines the rank's thread to one core during empty steps.
        may_write_store: If it is false, each write to the store fails.
        on_cache_moved: Called after a KV cache in CPU memory has got other addresses.

    Raises:
        LayoutMismatchError: The KV cache layout is unsupported.
        ConfigError: ``staging_bytes`` is too small, or the GPU-to-GPU transport that ``device_path`` requires cannot work.
    """

    def __init__(
        self,
        settings: Settings,
        engine: VllmConfig,
        topology: Topology,
        kv_caches: dict[str, torch.Tensor],
        config: KVCacheConfig,
        *,
        device: Device | None,
        store_obstacle: str = "",
        weights: RankWeights | None = None,
        features_left_out: frozenset[str] = frozenset(),
    ) -> None:
        self._features_left_out = features_left_out
        self._cache = RankCache(engine, config, kv_caches, topology, reshard=settings.reshard)
        self._layout = self._cache.format.layout
        self._layers = {layer.name: number for number, layer in enumerate(self._cache.layers) if self._cache.format.is_layerwise}
        self.rank = rank = topology.rank
        self.local_rank = (
            0 if settings.has_daemon_per_rank else topology.get_local_rank(has_own_sidecar=settings.has_daemon_per_engine)
        )
        settings_of_engine = settings
        settings = settings.of_rank(topology.server_rank, topology.dp_index)
        self.weights = weights or RankWeights(engine, rank, settings.weight_version)
        self.weights.on_update = self._follow_weights
        self.socket_dir = settings.socket_dir
        self._identity = self.weights.report.identity
        self._fingerprint = self._cache.build_fingerprint(self._get_base_fingerprint())
        if settings.gpudirect and (why := _find_export_obstacle(engine, self._cache)):
            report_off(OptionalFeature.GPUDIRECT, why)
            settings = replace(settings, gpudirect=False)
        layout = self._layout
        self._staging = None
        self._resharded: RankCache | None = None
        create_agent: Callable[..., TransferAgent] = TransferAgent
        if device is not None:
            self._staging, create_agent = self._open_staging(device, layout, settings)
            layout = self._staging.pool_layout
        info = _describe(engine, self.weights.checkpoints.directory, layout, self._fingerprint)
        info = describe_gpu(info, find_device_cache(kv_caches), settings.device_path)
        if not store_obstacle and self._cache.store_layout is None:
            store_obstacle = "its KV cache can be moved only in packed form"
            report_off(OptionalFeature.STORE, store_obstacle, is_expected=settings.store_dir is None)
            settings = replace(settings, store_dir=None)
        self._share = Share.fit(
            self._cache.store_layout or self._layout, 1 if settings_of_engine.has_daemon_per_rank else topology.num_store_ranks
        )
        self.agent = create_agent(
            settings,
            info,
            self._cache.format.group_layers,
            local_rank=self.local_rank,
            wants_store=not store_obstacle and settings.store_dir is None,
            store=_request_store(settings_of_engine, topology, self._share, store_obstacle),
            topology=topology,
            device_cache=self._staging,
        )
        groups = replace(read_groups(config, topology.dcp_size), lookahead=count_lookahead(engine))
        self.agent.start()
        # This lock keeps store reads and writes from starting while the KV cache is being relocated into or out of the sidecar's
        # shared memory.
        self._copying = threading.Lock()
        self._store: StoreWorker | None = None
        self._chains = Chains(groups)
        # Identify the engine to the store by a hash of its instance ID and data-parallel index. vLLM's engine ID may not be
        # unique, because the operator chooses it and data-parallel engines may share it.
        self._store_info = replace(info, role=Role.STORE, engine_id=hash_values(engine.instance_id, topology.dp_index))
        # The sidecar status (address, sharding, store access) last sent to the scheduler, kept so that only changes are sent.
        self._reported: object = None
        if settings.store_dir is not None:
            self._open_store(settings.store_dir, is_shared=False, is_separate=True)
        # Whether the rank may still block briefly for KV transfers in this step. It does so once per step that computes no
        # tokens, so that the engine does not spin.
        self._may_wait = False
        self._is_lockstep = topology.is_lockstep
        self._overlaps_steps = engine.scheduler_config.async_scheduling or topology.pp_size > 1
        self._held: list[LoadHold] = []
        self.idle_affinity: IdleAffinity | None = None
        self.may_write_store = True
        self.on_cache_moved: Callable[[], None] = lambda: None
        self._relocate_cache()

    def close(self) -> None:
        """Detach from the sidecar, which aborts this rank's transfers."""
        if self._store is not None:
            self._store.close()
        self.agent.close()
        if self._staging is not None:
            self._staging.close()

    def unregister_cache(self) -> None:
        """Deregister the KV cache from the GPU-to-GPU transports, which would keep vLLM from freeing its memory.

        No block may be in use.
        """
        self.agent.abandon_prefills()
        if self._staging is not None and self._staging.direct is not None:
            self._staging.direct.unregister()

    def restore_cache(self) -> None:
        """Register the reallocated KV cache with the GPU-to-GPU transports.

        The rank then attaches to its sidecar again, so that the sidecar and the peers learn of the new memory.
        """
        if self._staging is not None and self._staging.direct is not None and self._staging.direct.register():
            self.agent.change_fingerprint(self._fingerprint)
            self._relocate_cache()

    def prepare(self, plan: StepPlan, view: WeightView) -> StepPlan:
        """Check a step's plan against the weights that will compute it, and return the plan to execute.

        If the scheduler planned the step before it knew of a weight update, its hand-offs and store accesses fail.
        """
        is_current = self.weights.refresh(view)
        if not is_current:
            self._follow_weights()
            plan = replace(plan, stored=refuse_copies(plan.stored))
        if plan.stored.writes and not self.may_write_store:
            plan = replace(plan, stored=refuse_writes(plan.stored))
        if not (plan.prompts or plan.started or plan.loads):
            return plan
        prompts, started = (
            tuple(replace(prompt, digest=self._complete_digest(prompt, is_current)) for prompt in each)
            for each in (plan.prompts, plan.started)
        )
        loads = tuple(self._complete_load(load, is_current) for load in plan.loads)
        return replace(plan, prompts=prompts, started=started, loads=loads)

    def begin(self, plan: StepPlan, *, is_idle: bool) -> None:
        """Start a step's loads and store operations. ``is_idle`` means that the step computes no tokens."""
        self._enter_step(is_idle=is_idle)
        self.agent.begin(plan)
        if plan.loads:
            self.agent.load(plan.loads)
        if self._store is not None:
            self._store.begin(plan.stored, self._staging.step_start if self._staging is not None else None)
        if self._overlaps_steps and not is_idle:
            self.agent.note_step()

    def begin_plain(self, *, is_idle: bool) -> None:
        """Start a step that has no KV transfers or store operations, like most decode steps.

        This is the fast path. Such a step has no KV to send or store afterwards, so it needs no call of :meth:`end`.
        """
        self._enter_step(is_idle=is_idle)
        if self._overlaps_steps and not is_idle:
            self.agent.note_step()

    def layer_written(self, name: str) -> None:
        """Report that a layer has been computed, so that its KV can be sent. Layers without their own KV are ignored."""
        if name in self._layers:
            self.agent.layer_written()

    def end(self, plan: StepPlan) -> None:
        """Finish a step: make the KV that it has computed available to decode instances, and start its writes to the store."""
        copies = self.agent.end()
        if self._store is not None:
            self._store.end(plan.stored)
        if self._staging is not None and plan.hold:
            self._staging.hold_until(plan.hold, copies)

    @property
    def may_have_finished(self) -> bool:
        """Whether the rank should poll for finished KV transfers.

        It should if one may have ended. It also should in a step that computes no tokens, where the poll blocks briefly so that
        the idle engine does not spin.
        """
        return self._may_wait or self.agent.may_have_finished or (self._store is not None and self._store.pool.has_results)

    def take_finished(self, finished: Collection[str]) -> tuple[FinishedTransfers, int]:
        """Return the hand-offs and KV store reads that have ended, and the number of store reads that succeeded.

        If the engine step has nothing to compute, its first call waits briefly for a transfer, so that the engine does not spin.
        """
        if self._may_wait:
            self._may_wait = False
            if self.idle_affinity is not None:
                self.idle_affinity.rest()
            self.agent.wait_for_loads()
            if self._store is not None:
                self._store.wait_briefly()
        ended = self.agent.take_finished(finished)
        self._held += ended.held
        fetched = self._store.take_fetched() if self._store is not None else NOTHING_FETCHED
        if fetched.requests or fetched.lost:
            ended = replace(ended, received=ended.received | fetched.requests, failed=ended.failed | fetched.lost)
        return ended, len(fetched.requests - fetched.lost)

    def take_report(self) -> RankReport | None:
        """Return and clear this rank's report to the scheduler (store results, weight changes, etc.), or None if it is empty."""
        store = self._store
        staging = self._staging
        stored = store.take_report() if store else _NO_STORE_REPORT
        released = staging.take_released() if staging else ()
        news = stored, self.weights.take_reports(), self.take_status(), released
        held = tuple(self._held)
        self._held = []
        changes = self.weights.changes.take()
        return RankReport(*news, held, model_changes=changes) if held or changes or any(news) else None

    def take_status(self) -> dict[int, SidecarStatus]:
        """Return this rank's sidecar status if it has changed since the last call."""
        sharding = self._cache.model.sharding if self._cache.is_packed else None
        access = self._store.pool.access if self._store else None
        status = self.agent.address, self._store is not None, sharding, access
        previous = self._reported
        self._reported = status
        if status == previous:
            return {}
        resharding = self._resharded.model.sharding if self._resharded else None
        return {self.rank: SidecarStatus(*status, self._features_left_out, resharding)}

    def _open_staging(
        self, device: Device, layout: Layout, settings: Settings
    ) -> tuple[DeviceCache, Callable[..., TransferAgent]]:
        """Return the rank's staging pool and its agent's constructor, which has a second pool if other TP sizes need one."""
        cache = self._cache
        memory = cache.find_memory()
        create_packer = partial(Packer, cache.model, self.rank, memory)
        resharded = cache.find_resharded()
        divided = divide_staging(settings, layout, resharded.format.layout) if resharded else None
        if resharded is None or divided is None:
            return DeviceCache(device, memory, layout, settings, create_packer, is_packed=cache.is_packed), TransferAgent
        self._resharded = resharded
        primary = DeviceCache(device, memory, layout, divided[0], create_packer, is_packed=cache.is_packed)
        create_packer = partial(Packer, resharded.model, self.rank, memory)
        secondary = DeviceCache(
            device, memory, resharded.format.layout, divided[1], create_packer, is_packed=True, primary=primary
        )
        fingerprint = resharded.build_fingerprint(self._get_base_fingerprint())
        return primary, partial(ReshardingAgent, secondary, fingerprint)

    def _open_store(self, directory: Path, *, is_shared: bool, is_separate: bool = False) -> None:
        # The KV store needs the sidecar to allocate its blocks, which the sidecar does only for workers that register with an
        # address. If this rank has no address, register the socket directory as a placeholder.
        self._store_info = replace(self._store_info, target=self.agent.endpoint.address or f"unix:{directory}")
        share = self._share if is_shared else Share(self._share.layout)
        loop = self.agent.loop
        copier = self._staging.copier if self._staging is not None else None
        pool = RankStore(directory, self._describe_store(share), share, loop, self._copying, copier, is_separate=is_separate)
        self._store = StoreWorker(pool, self.rank, loop, self._chains, self.weights.adapters)
        with self._copying:
            pool.use(self._cache.find_memory())
        pool.wait_until_attached(_STORE_ATTACH_SECONDS)

    def _describe_store(self, share: Share) -> WorkerInfo:
        fingerprint, shards = self._cache.describe_store(self._get_base_fingerprint(), share)
        # The sidecar chooses a pool's NICs by the PCI address of its GPU. Leave that address empty for a store pool that several
        # ranks share, so that the pool uses the NICs of all GPUs.
        gpu = self._store_info.pci_address if share.num_ranks == 1 else ""
        return replace(self._store_info, layout=share.pool_layout, fingerprint=fingerprint, shards=shards, pci_address=gpu)

    def _enter_step(self, *, is_idle: bool) -> None:
        self._may_wait = is_idle and not self._is_lockstep
        if self.idle_affinity is not None and not is_idle:
            self.idle_affinity.work()
        self._relocate_cache()

    def _get_base_fingerprint(self) -> Fingerprint:
        return replace(self.weights.checkpoints.config, revision=self.weights.revision)

    def _complete_load(self, load: Load, is_current: bool) -> Load:
        """Return the scheduler's KV ``load`` with the two fields that this worker must update.

        ``digest`` identifies the prompt, and must match that of the prefill instance. The LoRA adapter's hash is added to it.

        ``cached_tokens`` is recomputed with the block size that transfers use. That can differ from vLLM's if KV pages are sent
        as plain bytes.
        """
        cached_tokens = (len(load.blocks) - sum(load.num_missing)) * self._layout.block_tokens
        return replace(load, digest=self._complete_digest(load, is_current), cached_tokens=cached_tokens)

    def _complete_digest(self, order: Prompt | Load, is_current: bool) -> bytes:
        if not is_current:
            return with_field(order.digest, Field.WEIGHTS, None)
        if order.adapter is None:
            return order.digest
        adapters = self.weights.adapters
        return with_field(order.digest, Field.ADAPTER, None if adapters is None else adapters.identify(order.adapter))

    def _follow_weights(self) -> None:
        """Rebuild the KV fingerprint after a weight update, and attach to the sidecar and store again if it has changed."""
        identity = self.weights.report.identity
        if identity == self._identity:
            return
        self._identity = identity
        fingerprint = self._cache.build_fingerprint(self._get_base_fingerprint())
        if fingerprint != self._fingerprint:
            self._fingerprint = fingerprint
            if self._resharded is not None and isinstance(self.agent, ReshardingAgent):
                resharded = self._resharded.build_fingerprint(self._get_base_fingerprint())
                self.agent.change_secondary_fingerprint(resharded)
            self.agent.change_fingerprint(self._fingerprint)
        if self._store is not None:
            self._store.pool.change_format(self._describe_store(self._store.pool.share))
        self._relocate_cache()

    def _relocate_cache(self) -> None:
        """Move the KV cache or staging pool into the current sidecar's shared memory.

        Without a sidecar it moves to private memory, because a lost sidecar may still write to the memory that it shared.
        """
        if isinstance(self.agent, ReshardingAgent):
            self.agent.relocate_secondary()
        attachment = self.agent.connection.select_session()
        if attachment is self.agent.connection.attachment:
            return
        if self._staging is None:
            self._move_cache(attachment)
        else:
            self._staging.use(attachment, self.agent.endpoint.pool_dir)
        self.agent.connection.use(attachment)
        if self._store is None and (directory := self.agent.endpoint.store_dir) is not None:
            self._open_store(directory, is_shared=self.agent.endpoint.is_store_shared)

    def _move_cache(self, attachment: Attachment | None) -> None:
        """Move a KV cache that is in CPU memory into the sidecar's shared memory, and point vLLM's tensors at the new copy.

        If ``attachment`` is None, the cache moves into the engine's private memory instead.
        """
        size = self._layout.pool_bytes
        memory = torch.from_numpy(attachment.arena.array[:size]) if attachment else torch.empty(size, dtype=torch.uint8)
        with self._copying, torch.inference_mode():
            if self._store is not None:
                self._store.pool.wait_for_copies()
                self._store.pool.use(memory.numpy())
            [current] = self._cache.find_memory().buffers
            memory.copy_(current[:size])
            for view in self._cache.list_tensors():
                view.set_(memory.untyped_storage(), view.storage_offset(), view.shape, view.stride())
        self.on_cache_moved()
        where = "the sidecar's arena" if attachment else "the engine's private memory"
        log.info("moved the KV cache to %s: %s", where, logs.shown(blocks=self._layout.blocks, bytes=size))


def find_device_cache(caches: Mapping[str, torch.Tensor]) -> torch.Tensor:
    """Return one layer's KV tensor, preferring one on the GPU, since vLLM's HiSparse offloading keeps some in host memory."""
    return max(caches.values(), key=lambda cache: cache.device.type != "cpu")


def _request_store(settings: Settings, topology: Topology, share: Share, obstacle: str) -> StoreRequest:
    """Return the request with which a rank asks its sidecar for a memory pool for the KV store.

    The pool is shared by the TP ranks on one host, and by the same ranks of the sidecar's other engines. ``obstacle`` says why
    the engine cannot use the store, and is empty if it can.
    """
    if settings.has_daemon_per_rank:
        return StoreRequest(1, 0, obstacle)
    num_engines = 1 if settings.has_daemon_per_engine else topology.num_local_engines
    first_rank = topology.get_local_rank(has_own_sidecar=True) - share.index
    return StoreRequest(share.num_ranks * num_engines, first_rank, obstacle, is_block_major=not share.is_head_major)


def _find_export_obstacle(engine: VllmConfig, cache: RankCache) -> str:
    if engine.model_config.enable_sleep_mode:
        return "sleep mode replaces the KV cache's memory"
    if cache.is_packed:
        return "this instance packs its hand-offs"
    return "the KV cache has several allocations" if len(cache.find_memory().buffers) > 1 else ""


def _describe(engine: VllmConfig, model_dir: Path, layout: Layout, fingerprint: Fingerprint) -> WorkerInfo:
    """Return the role, model and KV layout that a rank reports when it attaches to its sidecar."""
    model = engine.model_config
    return WorkerInfo(
        role=_ROLES[engine.kv_transfer_config.kv_role],
        target="",
        model=find_served_name(model.served_model_name or model.model, sys.argv),
        model_dir=str(model_dir),
        context=model.max_model_len,
        layout=layout,
        fingerprint=fingerprint,
        kv_settings=list_kv_settings(engine),
    )
