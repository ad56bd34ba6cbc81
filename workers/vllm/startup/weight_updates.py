"""Starts the features that follow the weights and report their state."""

from __future__ import annotations

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.vllm.compat.check import is_gpu_worker
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.runtime import (
    require_on_stack,
    reset_encoder_cache_after_reloads,
    watch_prefix_cache_resets,
    watch_unmapping,
    watch_weight_rpcs,
)
from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext
from kvferry.workers.vllm.hooks.events import WorkerHooks
from kvferry.workers.vllm.identity.encoder_cache import StaleEmbeddings
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.identity.weight_fetcher import install_weight_fetcher
from kvferry.workers.vllm.startup.weight_status import serve_weight_status
from kvferry.workers.vllm.worker_side import WorkerSide


def watch_engine_core(context: SchedulerContext) -> None:
    """After a weight update, make new requests wait until the ranks have reported their weights with the output of a step.

    A request scheduled before that would be labelled with the old weights, and the ranks would fail its hand-off.
    """
    watch_weight_rpcs(context.side.weights.request_check)
    watch_prefix_cache_resets(context.block_pool, context.side.reset_prefix_cache)
    if context.setup.vllm_config.model_config.multimodal_config:
        context.side.stale_embeddings = StaleEmbeddings(require_on_stack("Scheduler"))
        reset_encoder_cache_after_reloads()


def serve_status(context: SchedulerContext) -> None:
    serve_weight_status(context.side.weights, accepts_any_version=context.setup.handoff_sibling is not None)


class RankHooks(WorkerHooks):
    """Follows the calls with which vLLM's worker changes its weights or unmaps its memory."""

    def __init__(self, context: WorkerContext) -> None:
        self._worker = require_on_stack("WorkerBase")
        # Other platforms' workers may lack some update methods, which is harmless, as no update can then use them.
        if is_gpu_worker(self._worker):
            context.features.require(OptionalFeature.WEIGHT_UPDATES, Place.GPU_WORKER)
        context.weights = WeightWatcher(self._worker, context.topology.rank, context.setup.settings.weight_version)

    def attach(self, side: WorkerSide) -> None:
        install_weight_fetcher(self._worker, side.socket_dir, side.local_rank, side.weights.checkpoints.directory)
        watch_unmapping(self._worker, side.agent.abandon_prefills)
