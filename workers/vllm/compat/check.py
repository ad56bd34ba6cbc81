"""Checks at start-up that the installed vLLM has everything that the connector uses.

The API server, the scheduler and the workers each check their own part, because importing another's modules is slow and can
initialize CUDA. ``KVConnectorBase_V1`` is checked for the hooks that the connector overrides, since vLLM would simply stop
calling one that it had renamed.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version

from kvferry.workers.engine_check import Need, check_engine, find_missing
from kvferry.workers.vllm.compat.types import VllmConfig

__all__ = ["TESTED", "check_api", "check_remapping", "check_scheduler", "check_worker", "loses_routed_experts"]

TESTED = ("0.31", "0.32", "0.33", "0.34", "0.35", "0.36")

_CONNECTORS = "vllm.distributed.kv_transfer.kv_connector.v1"
_BASE = f"{_CONNECTORS}.base:KVConnectorBase_V1."
_CACHES = "vllm.v1.kv_cache_interface:"
_MANAGERS = "vllm.v1.core.single_type_kv_cache_manager:"
_REQUEST = "vllm.v1.request:Request."


def _need(prefix: str, names: str, purpose: str) -> list[Need]:
    return [Need(prefix + name, purpose) for name in names.split()]


_API = (
    *_need(
        f"{_CONNECTORS}.base:",
        "KVConnectorHandshakeMetadata KVConnectorMetadata KVConnectorRole.SCHEDULER KVConnectorWorkerMetadata "
        "KVConnectorTransferResults.failed_recving SupportsHMA.request_finished_all_groups",
        "the connector API",
    ),
    *_need(
        _BASE,
        "on_new_request get_num_new_matched_tokens update_state_after_alloc build_connector_meta update_connector_output "
        "bind_gpu_block_pool has_pending_push_work set_xfer_handshake_metadata_pp_aware",
        "to plan transfers in the scheduler",
    ),
    *_need(
        _BASE,
        "register_kv_caches get_handshake_metadata bind_connector_metadata wait_for_save get_transfer_results "
        "get_block_ids_with_load_errors build_connector_worker_meta",
        "to run transfers in a worker",
    ),
    *_need(_BASE, "reset_cache", "to notice weight updates"),
    *_need(f"{_CONNECTORS}.metrics:", "KVConnectorPromMetrics KVConnectorStats", "to export metrics"),
    *_need("vllm.distributed.kv_events:", "BlockRemoved.group_idx BlockStored.kv_cache_spec_kind", "to publish KV events"),
    *_need("vllm.v1.core.kv_cache_utils:", "maybe_convert_block_hash", "to publish KV events"),
    *_need(_CACHES, "KVCacheSpec.dcp_sharded MambaSpec.tp_replicated MLAAttentionSpec", "to tell how ranks share the KV cache"),
    *_need(_CACHES, "AttentionSpec.kv_quant_mode AttentionSpec.state_content_bytes", "to tell KV formats apart"),
    Need(f"{_CACHES}KVCacheGroup.manager_config | {_CACHES}KVCacheGroupSpec.kv_cache_spec", "to read the KV cache groups"),
    *(
        Need(f"{_CACHES}SlidingWindowSpec.{name} | {_MANAGERS}SlidingWindowManager.Params.{name}", "to send whole windows")
        for name in ("sliding_window", "extra_retained_tokens")
    ),
    Need(f"{_CACHES}KVCacheSpec.prefix_replay_tokens | {_CACHES}KVCacheGroup.prefix_replay_tokens", "to send replayed windows"),
)

_SCHEDULER = (
    *_need(_REQUEST, "kv_transfer_params cache_salt lora_request mm_features prompt_embeds", "to identify a prompt's inputs"),
    *_need(_REQUEST, "_all_token_ids block_hashes update_block_hashes", "to shorten a prompt on the prefill instance"),
    *_need(_REQUEST, "num_preemptions", "to notice preemptions"),
    *_need(_REQUEST, "num_output_tokens", "to hand off a prompt once for all its samples"),
    Need(f"{_REQUEST}skip_reading_external_kv | {_REQUEST}skip_reading_prefix_cache", "to know which requests may reuse KV"),
    *_need(
        "vllm.v1.request:RequestStatus.",
        "FINISHED_STOPPED FINISHED_LENGTH_CAPPED FINISHED_ERROR WAITING_FOR_REMOTE_KVS",
        "to know how a request ended",
    ),
    *_need("vllm.v1.core.block_pool:BlockPool.", "blocks touch free_blocks", "to keep blocks while they are copied"),
    *_need("vllm.v1.core.block_pool:BlockPool.", "get_cached_block hash_block_size", "to store recurrent states"),
    *_need("vllm.v1.core.block_pool:BlockPool.", "evict_blocks reset_prefix_cache", "to drop the KV of replaced weights"),
    *_need("vllm.v1.core.sched.output:", "SchedulerOutput.kv_connector_block_state", "to find a prompt's blocks"),
    *_need("vllm.v1.outputs:KVConnectorOutput.", "failed_recving kv_connector_worker_meta", "to learn how transfers ended"),
)

_FINGERPRINT = "to tell whether two instances compute the same KV"
_WORKER = (
    *_need("vllm.distributed.parallel_state:", "get_tp_group get_pp_group get_pcp_group", "to place a rank"),
    *_need("vllm.config:ModelConfig.", "hf_overrides hf_config_path model_class_overrides quantization_config", _FINGERPRINT),
    *_need("vllm.config:", "CacheConfig.kv_cache_dtype_skip_layers AttentionConfig.use_non_causal", _FINGERPRINT),
    *_need("vllm.config:ParallelConfig.", "cp_kv_cache_interleave_size worker_extension_cls enable_eplb", _FINGERPRINT),
    *_need("vllm.lora.worker_manager:", "WorkerLoRAManager._load_adapter(lora_request)", "to identify LoRA adapters"),
)
# kvferry wraps a worker's weight update methods to notice new weights. The start-up check insists on these methods only for
# vLLM's GPU worker. Other platforms' workers may lack some, which is harmless, as no update can then use them.
_GPU_WORKER = "vllm.v1.worker.gpu_worker"
_RELOAD = f"{_GPU_WORKER}:Worker.reload_weights"
_WEIGHTS = (
    Need(
        f"{_RELOAD}(weights_iterator, weights_path, is_checkpoint_format) | {_RELOAD}(args, kwargs)", "to notice weight updates"
    ),
    *_need(f"{_GPU_WORKER}:Worker.", "start_weight_update finish_weight_update apply_model", "to notice weight updates"),
    *_need(f"{_GPU_WORKER}:Worker.", "sleep wake_up(tags)", "to avoid reading weights that are unmapped"),
)
_REMAPPING = _need(_BASE, "unregister_kv_caches restore_kv_caches", "to follow the extensible KV cache on a direct path")
_CHECKSUMS = (
    Need("vllm.v1.core.sched.output:SchedulerOutput.kv_checksums_to_send", "to send KV checksums"),
    Need(f"{_CONNECTORS}.base:KVConnectorTransferResults.kv_checksums", "to receive KV checksums"),
)
_ROUTED_EXPERTS = _need(
    "vllm.distributed.aux_output_connector.connector:AuxOutputSchedulerConnector.", "cap_external_hit", "to return routed experts"
)


def check_api() -> None:
    """Warn if this vLLM release is untested.

    Raises ConfigError, naming what is missing, if it lacks part of the connector API.
    """
    _check(_API, warns=True)


def check_scheduler() -> None:
    _check(_SCHEDULER)


def check_remapping() -> None:
    _check(_REMAPPING)


def check_checksums() -> None:
    _check(_CHECKSUMS)


def check_worker(worker: object) -> None:
    is_gpu_worker = any(base.__module__ == _GPU_WORKER for base in type(worker).__mro__)
    _check([*_WORKER, *(_WEIGHTS if is_gpu_worker else ())])


def loses_routed_experts(engine: VllmConfig) -> bool:
    """Return whether loading KV through a connector would corrupt the MoE expert IDs that the engine returns per token.

    That happens if ``enable_return_routed_experts`` is set and this vLLM version cannot combine it with external cache hits.
    """
    is_enabled = getattr(getattr(engine, "aux_output_config", None), "enable_return_routed_experts", False)
    is_enabled = is_enabled or getattr(engine.model_config, "enable_return_routed_experts", False)
    return bool(is_enabled and find_missing(_ROUTED_EXPERTS))


def _check(needs: Sequence[Need], *, warns: bool = False) -> None:
    try:
        installed = version("vllm")
    except PackageNotFoundError:
        # vLLM is on the Python path but not installed as a package. It then has no version metadata, so the compatibility check
        # is skipped.
        return
    if warns or find_missing(needs):
        check_engine("vLLM", installed, TESTED, needs)
