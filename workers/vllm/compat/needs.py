"""The names that the core uses. It patches none of them.

The hooks that the connector overrides are listed too, because vLLM would simply stop calling one that it had renamed.
"""

from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import EngineAdapter, Part, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place

_BASE = f"{names.CONNECTORS}v1.base:KVConnectorBase_V1."

CAP_EXTERNAL_HIT = Need(
    "vllm.distributed.aux_output_connector.connector:AuxOutputSchedulerConnector.cap_external_hit",
    "to load KV for an engine that returns routed experts",
    is_optional=True,
)


def _declare_moved(old_class: str, new_prefix: str, attributes: str) -> list[Need]:
    """Declare attributes that vLLM 0.35 has moved from its KV cache specs to its groups and managers."""
    return [
        Need(f"{names.CACHES}{old_class}.{name} | {new_prefix}.{name}", "to read the KV cache groups")
        for name in attributes.split()
    ]


_API = (
    *declare_needs(
        "the connector API",
        {
            f"{names.CONNECTORS}v1.base:": "KVConnectorHandshakeMetadata KVConnectorMetadata KVConnectorRole.SCHEDULER "
            "KVConnectorWorkerMetadata KVConnectorTransferResults.failed_recving SupportsHMA.request_finished_all_groups",
            f"{names.CONNECTORS}factory:KVConnectorFactory.": "register_connector get_connector_class",
            "vllm.config.kv_transfer:KVCacheAccess.": "IN_PROCESS>=0.34 REGISTERS>=0.34 EXPORTS_FABRIC>=0.34 LEGACY_IPC>=0.34",
            _BASE: "get_required_kvcache_layout kv_cache_access>=0.34 has_unordered_loads>=0.36 supports_checkpoint>=0.36 "
            "checkpoint_restore>=0.36 shutdown",
        },
    ),
    *declare_needs(
        "to plan transfers in the scheduler",
        {
            _BASE: "on_new_request get_num_new_matched_tokens update_state_after_alloc build_connector_meta "
            "update_connector_output bind_gpu_block_pool has_pending_push_work set_xfer_handshake_metadata_pp_aware reset_cache "
            "get_loaded_kv_cache_group_ids>=0.32"
        },
    ),
    *declare_needs(
        "to run transfers in a worker",
        {
            _BASE: "register_kv_caches get_handshake_metadata bind_connector_metadata wait_for_layer_load save_kv_layer "
            "wait_for_save get_transfer_results build_connector_worker_meta handle_preemptions"
        },
    ),
    *declare_needs(
        "to export metrics",
        {
            f"{names.CONNECTORS}v1.metrics:": "KVConnectorPromMetrics._counter_cls KVConnectorPromMetrics._gauge_cls "
            "KVConnectorStats",
            "vllm.v1.metrics.cache_hit_source:CacheHitSource.": "HOST>=0.32 DISK>=0.32 P2P>=0.32 EXTERNAL_UNSPECIFIED>=0.32",
        },
    ),
    *declare_needs(
        "to publish KV events",
        {
            "vllm.distributed.kv_events:": "BlockRemoved.group_idx BlockStored.kv_cache_spec_kind "
            "BlockStored.lookahead_token_ids>=0.33",
            "vllm.v1.core.kv_cache_utils:": "maybe_convert_block_hash",
        },
    ),
    *declare_needs(
        "to run beside other connectors",
        {f"{names.CONNECTORS}v1.multi_connector:": "MultiConnector._kv_transfer_config", _BASE: "_cache_hit_source>=0.32"},
    ),
)

_CONFIGURATION = (
    *declare_needs(
        "to read the configuration",
        {
            names.CONFIG: "attention_config cache_config compilation_config device_config instance_id kv_events_config "
            "kv_transfer_config load_config lora_config model_config parallel_config scheduler_config speculative_config",
            "vllm.config:KVTransferConfig.": "engine_id is_kv_consumer is_kv_producer kv_connector kv_connector_extra_config "
            "kv_connector_module_path kv_load_failure_policy kv_role enable_kv_checksum>=0.36",
            "vllm.config:SchedulerConfig.": "async_scheduling enable_chunked_prefill max_num_batched_tokens",
            names.CACHE_CONFIG: "block_size enable_prefix_caching enable_extensible_kv_cache>=0.34",
            names.MODEL_CONFIG: "checkpoint_prepare_on_startup>=0.34 hf_text_config is_prefix_caching_supported max_model_len "
            "pooler_config served_model_name",
            "vllm.config:": "DeviceConfig.device_type KVEventsConfig.enable_kv_cache_events",
        },
    ),
    *declare_needs(
        "to place a rank",
        {
            names.PARALLEL_CONFIG: "tensor_parallel_size pipeline_parallel_size prefill_context_parallel_size "
            "decode_context_parallel_size nnodes_within_dp distributed_executor_backend",
            f"{names.PARALLEL_CONFIG}data_parallel_": "backend external_lb hybrid_lb index rank_local size size_local",
            "vllm.utils.network_utils:": "get_ip",
        },
    ),
    *declare_needs(
        "to tell whether the weights can change",
        {
            "vllm.envs:": "VLLM_SERVER_DEV_MODE",
            "vllm.config:": "VllmConfig.weight_transfer_config ParallelConfig.worker_extension_cls "
            "ModelConfig.enable_sleep_mode LoadConfig.load_format LoadConfig.model_loader_extra_config",
        },
    ),
    *declare_needs(
        "to keep a draft model's KV right",
        {names.CONFIG: "num_hash_lookahead_tokens>=0.33", "vllm.config:SpeculativeConfig.": "method model draft_model_config"},
    ),
    *declare_needs(
        "to keep routed experts right",
        {"vllm.config:": "VllmConfig.aux_output_config AuxOutputConfig.enable_return_routed_experts"},
    ),
    CAP_EXTERNAL_HIT,
    *declare_needs(
        "to run in earlier releases",
        {
            names.CONFIG: "use_v2_model_runner num_prefill_lookahead_tokens",
            "vllm.config:": "SpeculativeConfig.use_gemma4_mtp",
            names.CACHE_MANAGER: "get_num_common_prefix_blocks",
            names.CACHES: "MambaSpec.state_alignment",
        },
        is_optional=True,
    ),
)

_CACHE_GROUPS = (
    Need(
        f"{names.CACHES}KVCacheGroup.manager_config | {names.CACHES}KVCacheGroupSpec.kv_cache_spec", "to read the KV cache groups"
    ),
    *_declare_moved("UniformTypeKVCacheSpecs", f"{names.CACHES}KVCacheGroup", "kv_cache_specs"),
    *_declare_moved("KVCacheGroupSpec", f"{names.CACHES}KVCacheGroup", "layer_names enable_kv_transfer host_resident"),
    *_declare_moved("KVCacheSpec", f"{names.CACHES}KVCacheGroup", "prefix_replay_tokens prefix_cacheable"),
    *_declare_moved("SlidingWindowSpec", f"{names.MANAGERS}SlidingWindowManager.Params", "sliding_window extra_retained_tokens"),
    *_declare_moved("ChunkedLocalAttentionSpec", f"{names.MANAGERS}ChunkedLocalAttentionManager.Params", "attention_chunk_size"),
    *declare_needs(
        "to read the KV cache groups",
        {
            f"{names.CACHES}KVCacheConfig.": "kv_cache_groups kv_cache_tensors num_blocks hisparse_host_num_blocks",
            names.CACHES: "ManagerConfig.manager_cls>=0.35 ManagerConfig.params>=0.35 KVCacheTensor.layers MLAAttentionSpec "
            "KVQuantMode.NONE KVQuantMode.FP8_PER_TENSOR",
            f"{names.CACHES}KVCacheSpec.": "block_size dcp_sharded page_size_bytes",
            f"{names.CACHES}AttentionSpec.": "kv_quant_mode max_tp_shards num_head_slots state_content_bytes",
            f"{names.CACHES}MambaSpec.": "dtypes shapes mamba_type tp_replicated component_alignment>=0.36 "
            "component_specs>=0.36 components>=0.36 slice_for_tp_transfer>=0.36 state_content_size_bytes",
            f"{names.MANAGERS}SingleTypeKVCacheManager.": "get_num_skipped_tokens remove_skipped_blocks",
        },
    ),
)

_SCHEDULER = (
    *declare_needs(
        "to follow a request",
        {
            names.REQUEST: "request_id status kv_transfer_params sampling_params max_tokens trace_headers resumable "
            "num_computed_tokens num_output_tokens num_preemptions num_prompt_tokens num_tokens",
            names.STATUS: "FINISHED_STOPPED FINISHED_LENGTH_CAPPED FINISHED_ERROR WAITING_FOR_REMOTE_KVS",
        },
    ),
    *declare_needs(
        "to identify a prompt's inputs",
        {
            names.REQUEST: "all_token_ids cache_salt lora_request mm_features prompt_embeds prompt_is_token_ids prompt_token_ids",
            names.SAMPLING: "extra_args",
            "vllm.lora.request:LoRARequest.": "lora_int_id lora_path",
            "vllm.config:LoRAConfig.": "enable_tower_connector_lora lora_dtype target_modules",
            "vllm.multimodal.inputs:MultiModalFeatureSpec.": "data identifier mm_position modality",
            "vllm.multimodal.inputs:": "PlaceholderRange.offset PlaceholderRange.length MultiModalKwargsItem.get_data",
            names.MODEL_CONFIG: "multimodal_config supports_multimodal_inputs",
            "vllm.multimodal:": "MULTIMODAL_REGISTRY",
            "vllm.multimodal.registry:": "MultiModalRegistry.get_processing_info",
            "vllm.multimodal.processing.context:": "BaseProcessingInfo.get_hf_processor",
            "vllm.v1.core.sched.scheduler:Scheduler.": "encoder_cache_manager",
            "vllm.v1.core.encoder_cache_manager:EncoderCacheManager.": "cached get_cached_input_ids",
            "vllm.config:MultiModalConfig.": "media_io_kwargs mm_encoder_attn_dtype mm_processor_cache_gb mm_processor_kwargs "
            "mm_device_do_normalize mm_encoder_fp8_scale_path video_pruning_method video_pruning_rate",
        },
    ),
    *declare_needs(
        "to shorten a prompt on the prefill instance",
        {
            names.REQUEST: "_all_token_ids block_hashes update_block_hashes use_structured_output",
            names.SAMPLING: "allowed_token_ids min_tokens _bad_words_token_ids",
        },
    ),
    Need(
        f"{names.REQUEST}skip_reading_external_kv | {names.REQUEST}skip_reading_prefix_cache",
        "to know which requests may reuse KV",
    ),
    *declare_needs(
        "to keep a request waiting",
        {names.REQUEST: "skip_reading_external_kv>=0.34 has_failed_kv_load>=0.36 prefix_cache_hit_limit>=0.34"},
    ),
    *declare_needs(
        "to find blocks and keep them while they are copied",
        {
            names.POOL: "blocks touch free_blocks evict_blocks get_cached_block hash_block_size",
            "vllm.v1.core.kv_cache_utils:KVCacheBlock.": "block_hash block_id is_null",
            "vllm.v1.core.": "kv_cache_manager:KVCacheBlocks.get_block_ids sched.output:KVConnectorBlockState.get_block_ids",
        },
    ),
    *declare_needs(
        "to follow a step",
        {
            names.STEP: "kv_connector_block_state kv_cache_block_copies num_scheduled_tokens preempted_req_ids "
            "total_num_scheduled_tokens",
            "vllm.v1.core.kv_cache_utils:KVCacheBlockCopy.": "src_block_id dst_block_id",
            "vllm.v1.outputs:KVConnectorOutput.": "failed_recving finished_recving finished_sending kv_connector_worker_meta",
        },
    ),
    *declare_needs(
        "to skip precautions, or to keep more in the store",
        {
            names.STEP: "has_sync_kv_loads",
            names.POOL: "is_block_unmaterialized",
            names.REQUEST: "kv_hints session_id shared_prefix_boundary",
            "vllm.v1.kv_hints.protocol:KvHintsEnvelope.": "actions protocol_version",
            "vllm.v1.kv_hints.protocol:KvHintAction.": "action_type action_version payload",
        },
        is_optional=True,
    ),
)

_WORKER = (
    *declare_needs(
        "to keep vLLM from zeroing blocks where a moved CPU cache has been",
        {"vllm.v1.worker.worker_base:": "WorkerBase", "vllm.v1.worker.gpu.model_runner:GPUModelRunner.": "kv_block_zeroer"},
        is_optional=True,
    ),
    *declare_needs(
        "to place a rank",
        {
            "vllm.distributed.parallel_state:": "get_tp_group get_pp_group get_pcp_group",
            "vllm.distributed.parallel_state:GroupCoordinator.": "cpu_group rank_in_group world_size",
        },
    ),
    *declare_needs(
        "to tell whether two instances compute the same KV",
        {
            names.MODEL_CONFIG: "model model_weights revision dtype hf_config hf_overrides hf_config_path model_class_overrides "
            "quantization quantization_config get_total_num_kv_heads use_mla",
            names.CACHE_CONFIG: "cache_dtype kv_cache_dtype_skip_layers kv_cache_layout mamba_cache_dtype mamba_ssm_cache_dtype "
            "sliding_window_cache_dtype>=0.36",
            "vllm.config:": "AttentionConfig.use_non_causal CompilationConfig.static_forward_context LoadConfig.download_dir "
            "ParallelConfig.cp_kv_cache_interleave_size",
            "vllm.config.quantization:": "resolve_quantization_config",
            "vllm.model_executor.layers.attention.attention:Attention.": "get_attn_backend kv_cache num_kv_heads",
            "vllm.v1.attention.backend:": "AttentionBackend.get_name AttentionLayer._k_scale AttentionLayer._v_scale",
            "vllm.v1.attention.backends.registry:MambaAttentionBackendEnum.": "MAMBA2 GDN_ATTN",
        },
    ),
    *declare_needs(
        "to explain why two instances differ",
        {
            "vllm.config:": "ModelConfig.disable_sliding_window SchedulerConfig.disable_hybrid_kv_cache_manager "
            "AttentionConfig.indexer_kv_dtype"
        },
        is_optional=True,
    ),
)

_CHECKSUMS = {names.STEP: "kv_checksums_to_send", f"{names.CONNECTORS}v1.base:": "KVConnectorTransferResults.kv_checksums"}
_CPU_ATTENTION = {"vllm.v1.attention.backends.cpu_attn:": "CPUAttentionMetadataBuilder.isa"}
_MAMBA = {"vllm.model_executor.layers.mamba.mamba_mixer2:": "MambaMixer2.norm Mixer2RMSNormGated.n_groups"}

_PARTS = (
    Part(Place.CONNECTOR, (*_API, *_CONFIGURATION, *_CACHE_GROUPS)),
    Part(Place.SCHEDULER, _SCHEDULER),
    Part(Place.WORKER, _WORKER),
    Part(
        Place.CASCADE,
        declare_needs("to turn cascade attention off while blocks are held", {names.STEP: "num_common_prefix_blocks"}),
    ),
    Part(Place.CHECKSUMS, declare_needs("to pass KV checksums on", _CHECKSUMS)),
    Part(
        Place.REMAPPING, declare_needs("to follow the cache on a direct path", {_BASE: "unregister_kv_caches restore_kv_caches"})
    ),
    Part(Place.CPU_ATTENTION, declare_needs("to tell how a CPU arranges its pages", _CPU_ATTENTION)),
    Part(Place.MAMBA, declare_needs("to tell how ranks share a state", _MAMBA)),
)

CORE = EngineAdapter(
    engine="vLLM", package="vllm", tested=("0.31", "0.32", "0.33", "0.34", "0.35", "0.36"), core=_PARTS, features=()
)
