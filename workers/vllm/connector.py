"""The class that vLLM loads for ``--kv-transfer-config '{"kv_connector": "KvferryConnector", "kv_role": "kv_both"}'``.

vLLM uses one class in the scheduler and in the ranks. This one passes each hook of ``KVConnectorBase_V1`` to the class in
``roles`` that it concerns.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from kvferry.common import tracing
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import Device
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.vllm.compat import api
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.server import use_vllm_log_handlers
from kvferry.workers.vllm.compat.types import BlockPool, ConnectorOutput, KVCacheBlocks, KVCacheConfig, Request, Step, VllmConfig
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.hooks.events import LayoutHooks
from kvferry.workers.vllm.hooks.setup import read_setup
from kvferry.workers.vllm.hooks.steps import RankHandshake, StepMetadata
from kvferry.workers.vllm.metadata import EMPTY_PLAN
from kvferry.workers.vllm.roles.scheduler import SchedulerConnector
from kvferry.workers.vllm.roles.stats import Metrics, Stats, add_feature_changes
from kvferry.workers.vllm.roles.worker import WorkerConnector
from kvferry.workers.vllm.settings import settings_of
from kvferry.workers.vllm.worker_side import RankReport

if TYPE_CHECKING:
    import torch


class KvferryConnector(api.KVConnectorBase_V1, api.SupportsHMA):
    """Transfers KV between vLLM instances through their kvferry sidecars."""

    restores_outputs = True
    """This connector can resume a request from another instance's output tokens."""

    def __init__(self, vllm_config: VllmConfig, role: Any, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        use_vllm_log_handlers()
        tracing.set_up("kvferry-engine")
        self._setup = read_setup(vllm_config, kv_cache_config, is_on_gpu=self.is_on_gpu(vllm_config))
        self._own_role: SchedulerConnector | WorkerConnector
        if role.name == "SCHEDULER":
            self._scheduler = SchedulerConnector(self._setup)
            self._own_role = self._scheduler
        else:
            self._worker = WorkerConnector(self._setup, self.open_device)
            self._own_role = self._worker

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
        setup = self._setup
        may_overlap = setup.is_staged and not (setup.has_siblings or setup.store_obstacle)
        return may_overlap or bool(setup.vllm_config.kv_transfer_config.is_kv_consumer)

    @property
    def supports_divergent_local_hybrid_hits(self) -> bool:
        """Whether vLLM may count a hybrid model's cached attention blocks as a hit although their recurrent state is gone.

        A hand-off then brings the state, and need not transfer those blocks again.
        """
        return self._scheduler.side.may_skip_states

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
        features = FeatureSet(ADAPTER)
        features.start(Place.CACHE_LAYOUT, vllm_config)
        return next((choose() for choose in features.list_handlers(LayoutHooks.choose_layout)), "HND")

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
        self._own_role.prepare_snapshot()

    def checkpoint_restore(self) -> None:
        self._own_role.restore_snapshot()

    # --- the scheduler side -------------------------------------------------------------------------------------------

    def set_xfer_handshake_metadata(self, metadata: dict[int, RankHandshake]) -> None:
        self._scheduler.apply_handshakes(metadata.values())

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], RankHandshake]) -> None:
        tp_size = self._setup.topology.tp_size
        self.set_xfer_handshake_metadata({stage * tp_size + rank: each for (stage, rank), each in metadata.items()})

    def bind_gpu_block_pool(self, gpu_block_pool: BlockPool) -> None:
        """Receive vLLM's block pool. Despite the name, this is also called on CPUs."""
        self._scheduler.bind_pool(gpu_block_pool)

    def has_pending_push_work(self) -> bool:
        """Return whether vLLM must keep stepping an idle engine, so that the connector's background work can finish."""
        return self._scheduler.is_busy()

    def on_new_request(self, request: Request) -> None:
        self._scheduler.add_request(request)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        return self._scheduler.count_external_tokens(request, num_computed_tokens)

    def get_loaded_kv_cache_group_ids(self, request: Request) -> tuple[int, ...]:
        """Return the KV cache groups that a request's load fills, which vLLM must neither zero nor recompute."""
        return self._scheduler.side.list_loaded_groups(request)

    def update_state_after_alloc(self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int) -> None:
        self._scheduler.plan_load(request, blocks, num_external_tokens)

    def get_external_cache_hit_sources(self, request: Request, num_external_tokens: int) -> dict[Any, int]:
        """Return how many of a load's tokens come from each tier, for vLLM's metrics."""
        return api.describe_hit_sources(*self._scheduler.side.split_by_source(request, num_external_tokens))

    def build_connector_meta(self, scheduler_output: Step) -> StepMetadata:
        return self._scheduler.plan_step(scheduler_output)

    def update_connector_output(self, connector_output: ConnectorOutput) -> None:
        self._scheduler.apply_output(connector_output)

    def take_events(self) -> Iterable[Any]:
        """Return the store's KV events, which vLLM publishes with its own."""
        return self._scheduler.take_events()

    def reset_cache(self) -> bool:
        """Make the ranks check whether their weights have changed.

        The KV store is not cleared, because its block keys include the identity of the weights that computed them.
        """
        self._scheduler.side.weights.request_check()
        return True

    def request_finished_all_groups(
        self, request: Request, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        return self._scheduler.finish_request(request, block_ids)

    # --- the worker side ----------------------------------------------------------------------------------------------

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._worker.register_cache(kv_caches, awaits_snapshot=self.supports_checkpoint(self._setup.vllm_config))

    def unregister_kv_caches(self) -> None:
        """Stop using the KV cache's GPU memory. vLLM calls this before it frees that memory, as it may for a weight update."""
        self._worker.unregister_cache()

    def restore_kv_caches(self) -> None:
        self._worker.restore_cache()

    def get_handshake_metadata(self) -> RankHandshake | None:
        """Return this rank's start-up report to the scheduler: the status of its sidecar, and which weights it has loaded.

        Return None if the rank has not started yet, or if vLLM's handshake cannot carry the report in this configuration. In the
        latter case, the rank sends it with the first engine step.
        """
        return self._worker.build_handshake()

    def handle_preemptions(self, kv_connector_metadata: StepMetadata) -> None:
        """Prepare the batch. This is unrelated to preemption, but no other hook runs before the runner adds new requests."""
        self._worker.prepare_batch(kv_connector_metadata)

    def bind_connector_metadata(self, connector_metadata: StepMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._worker.begin_step(connector_metadata)

    def start_load_kv(self, forward_context: object, **_: object) -> None:
        """Do nothing, because vLLM usually calls this only after the forward pass.

        KV loads start earlier, in :meth:`bind_connector_metadata`.
        """

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing, because vLLM runs a request only once its load has ended."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: object, **_: object) -> None:
        if self._worker.plan is not EMPTY_PLAN:
            self._worker.side.layer_written(layer_name)

    def wait_for_save(self) -> None:
        self._worker.end_step()

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        """Return the finished transfers. vLLM calls this once per step, and polls it between steps."""
        return self._worker.take_results(finished_req_ids)

    def build_connector_worker_meta(self) -> RankReport | None:
        return self._worker.take_report()

    # --- vLLM's log and metrics ---------------------------------------------------------------------------------------

    def get_kv_connector_stats(self) -> Stats | None:
        """Return and clear this process's counters. vLLM sums those of the scheduler and all ranks."""
        stats = add_feature_changes(self._own_role.take_stats())
        return None if stats is None or stats.is_empty() else stats

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *arguments: Any) -> Metrics:
        return Metrics(*arguments)

    def shutdown(self) -> None:
        self._own_role.close()
