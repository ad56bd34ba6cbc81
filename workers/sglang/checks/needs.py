"""Lists the SGLang classes, functions and attributes that the core and each feature use.

A name that the code probes for, because only some of SGLang's classes have it, is required on one that does. Otherwise the probe
would take a renamed attribute for an absent one.
"""

from __future__ import annotations

from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import declare_needs

TESTED = ("1.0",)

SCHEDULER = "managers.scheduler:Scheduler."
REQUEST = "managers.req:Req."
RETIRER = "managers.scheduler_components.request_retirer:RequestRetirer."
TOKENIZER = "managers.tokenizer_manager:TokenizerManager."
PREFILL_QUEUE = "disaggregation.prefill:PrefillBootstrapQueue."
DECODE_QUEUE = "disaggregation.decode:DecodePreallocQueue."
RADIX_CACHE = "mem_cache.unified_radix_cache:UnifiedRadixCache."
WEIGHT_MANAGER = "managers.scheduler_components.weight_updater:SchedulerWeightUpdaterManager."
WEIGHT_UPDATER = "model_executor.model_runner_components.weight_updater:WeightUpdater."
UPDATE_CALLS = (
    "begin_weight_update end_weight_update plugin_weight_update record_weight_version_after_update update_weights_from_disk "
    "update_weights_from_distributed update_weights_from_ipc update_weights_from_tensor"
)
_TOKENIZER_MODULE = "managers.tokenizer_manager:"
_OPTIONS = "server_args:ServerArgs."
_PARALLEL = "arg_groups.fields.parallel:Parallel."
_DISAGGREGATION = "arg_groups.fields.disagg:Disagg."
_GROUP = "distributed.parallel_state:GroupCoordinator."
_INPUT = "managers.io_struct:GenerateReqInput."
_POOLS = "mem_cache.memory_pool:"
_V4_POOLS = "mem_cache.deepseek_v4_memory_pool:"


def list_names(purpose: str, names_by_prefix: dict[str, str], *, is_optional: bool = False) -> tuple[Need, ...]:
    """Return a need for each of the space-separated names after each prefix, which is relative to ``sglang.srt``."""
    absolute = {f"sglang.srt.{prefix}": names for prefix, names in names_by_prefix.items()}
    return declare_needs(purpose, absolute, is_optional=is_optional)


PLUGIN = list_names(
    "to register the plugin",
    {
        "plugins.hook_registry:": "HookRegistry.register HookType.AFTER HookType.AROUND",
        "environ:envs.": "SGLANG_RUST_SERVER",
        "server_args:": "add_disagg_transfer_backend_choices",
        _OPTIONS: "disaggregation_transfer_backend disaggregation_mode enable_hierarchical_cache hicache_storage_backend "
        "hicache_storage_backend_extra_config load_format model_path revision speculative_algorithm",
    },
)

DFLASH = list_names(
    "to hand off a DFLASH drafter's state",
    {
        "speculative.dflash_draft_ring:": "draft_kv_ring_unsupported_reason(disaggregation_mode,disaggregation_transfer_backend)",
        "speculative.domino_corrector:": "check_corrector_pd_transfer(transfer_backend)",
    },
)

CONFIGURATION = list_names("to read the configuration", {"runtime_context:": "get_disagg"})

BACKEND_CLASSES = list_names(
    "to add the transfer backend", {"disaggregation.utils:": "get_kv_class(transfer_backend,class_type)"}
)

POOL = list_names(
    "to make a plain server part of a pool",
    {
        SCHEDULER: "draft_worker enable_hicache_storage page_size token_to_kv_pool_allocator tree_cache",
        RADIX_CACHE: "cache_controller",
        "disaggregation.utils:": "is_mla_backend",
        "managers.cache_controller:": "HiCacheController.storage_config",
        "managers.schedule_batch:ScheduleBatch.": "chunked_req decoding_reqs forward_mode reqs",
        "mem_cache.": "hicache_storage:HiCacheStorageConfig.extra_config kv.alloc.chain:ChainAllocator.get_kvcache",
        "model_executor.forward_batch_info:": "ForwardMode.is_extend",
        "speculative.base_spec_worker:": "BaseSpecWorker.primary_draft_kv_pool",
        "runtime_context:": "get_spec",
        "arg_groups.fields.spec:": "Spec.speculative_dflash_draft_kv_ring",
    },
)

PLAIN_BUFFERS = list_names(
    "to find the KV of a plain server",
    {
        "disaggregation.utils:": "build_kv_layer_ids(token_to_kv_pool,draft_token_to_kv_pool,num_draft_entries,num_hidden_layers,"
        "storage) get_kv_transfer_buf_infos setup_state_kv_args(window_tails,draft_kv_ring,corrector_context)",
        "mem_cache.": "static_kv_storage:kv_storage_of(draft_token_to_kv_pool,num_hidden_layers) "
        "kv.storage:KVStorage.retained_window_lengths",
        "configs.model_config:ModelConfig.": "num_hidden_layers",
    },
)

PLAIN_RESUME = list_names(
    "to resume streams on a plain server",
    {
        SCHEDULER: "request_retirer",
        REQUEST: "extend_batch_idx is_retracted request_discard return_logprob update_finish_state",
        RETIRER: "release(req,checkpoint)",
    },
)

OTHER_BACKENDS = list_names(
    "to audit another transfer backend",
    {
        PREFILL_QUEUE: "transfer_backend",
        DECODE_QUEUE: "transfer_backend",
        "disaggregation.common.conn:": "CommonKVManager.kv_args",
    },
)

HTTP_SERVER = list_names(
    "to report the server's state to routers",
    {TOKENIZER: "config_value gracefully_exit is_pause is_healthy", _OPTIONS: "tokenizer_worker_num"},
)

SHUTDOWN = list_names(
    "to delay a shutdown",
    {
        TOKENIZER: "config_value gracefully_exit rid_to_state server_status",
        _TOKENIZER_MODULE: "ServerStatus.UnHealthy",
        "environ:envs.": "SGLANG_FORCE_SHUTDOWN",
    },
)

RUNTIME = (
    *list_names(
        "to identify the model",
        {
            "runtime_context:": "get_model get_parallel get_server_args get_serving",
            "configs.model_config:ModelConfig.": "from_server_args dtype",
            "arg_groups.fields.model:Model.": "model_path revision json_model_override_args load_format "
            "model_loader_extra_config quantization quantization_param_path kv_cache_dtype",
            "arg_groups.fields.serving:Serving.": "weight_version host port",
            _OPTIONS: "enable_fp32_lm_head mamba_ssm_dtype",
        },
    ),
    *list_names(
        "to identify the media processor",
        {
            "runtime_context:": "get_mm",
            "arg_groups.fields.mm:Mm.": "mm_process_config",
            SCHEDULER: "processor",
            TOKENIZER: "processor",
            REQUEST: "multimodal_inputs",
        },
    ),
    *list_names(
        "to locate a rank",
        {_PARALLEL: "tp_size tp_rank pp_size pp_rank dp_rank attn_dp_size nnodes", _GROUP: "all_gather_object"},
    ),
    *list_names("to see which outputs are enabled", {"arg_groups.fields.exec_:ExecFeatures.": "enable_return_routed_experts"}),
    *list_names(
        "to notice weight updates",
        {
            "model_executor.model_runner_components.weight_updater:WeightUpdater.": "update_weights_from_disk "
            "update_weights_from_ipc begin_weight_update end_weight_update",
            WEIGHT_MANAGER: f"{UPDATE_CALLS} _session offload_tags tp_worker",
            "managers.io_struct:UpdateWeightFromDiskReqOutput.": "success",
            "constants:": "GPU_MEMORY_TYPE_WEIGHTS",
            "distributed.communication_op:": "control_request_all_gather_object",
        },
    ),
    *list_names(
        "to keep the KV of different adapters and embeddings apart",
        {
            SCHEDULER: "_add_request_to_queue(req) _record_kv_event_lora_name(req,lora_name) tp_worker",
            REQUEST: "extra_key lora_id input_embeds positional_embed_overrides",
            "model_executor.model_runner:ModelRunner.": "lora_manager",
            "lora.lora_manager:LoRAManager.": "loras lora_refs target_modules",
            "lora.lora_registry:LoRARef.": "lora_name",
            "lora.lora:": "LoRALayer.weights LoRAAdapter.layers LoRAAdapter.scaling "
            "LoRAAdapter.embedding_layers LoRAAdapter.added_tokens_embeddings",
        },
    ),
)

ROUTED_EXPERTS = list_names(
    "to return the right routed_experts after a HiCache hit or a retraction",
    {
        SCHEDULER: "batch_result_processor chunked_req disaggregation_mode enable_hierarchical_cache "
        "req_to_token_pool request_retirer tree_cache",
        REQUEST: "init_next_round_input(tree_cache) _compute_max_prefix_len(input_len) finished host_hit_length kv last_node "
        "prefix_len return_routed_experts routed_experts routed_experts_start_len",
        "managers.req:ReqKvInfo.": "cache_protected_len holds_kv req_pool_idx",
        "managers.scheduler_components.": "request_retirer:RequestRetirer.retract(req) "
        "batch_result_processor:SchedulerBatchResultProcessor._maybe_collect_routed_experts(req)",
        RADIX_CACHE: "checkpoint(req,up_to) init_load_back(params) path_device_indices",
        "model_executor.model_runner:ModelRunner.": "runner_ids max_token_pool_size",
        _POOLS: "ReqToTokenPool.req_to_token",
        "mem_cache.kv.alloc.runner_ids:RunnerIds.": "capture_token_capacity",
        "state_capturer.": "routed_experts:get_global_experts_capturer base:BaseHostCache.buffer "
        "base:BaseTopkCapturer.host_cache base:BaseTopkCapturer.has_host_cache",
    },
)

MANAGED_SIDECAR = list_names(
    "to start a sidecar",
    {
        "utils.network:": "get_local_ip_auto(fallback)",
        "arg_groups.fields.serving:Serving.": "ssl_certfile grpc_mode",
        _PARALLEL: "node_rank",
        _OPTIONS: "use_ray",
    },
)

HANDOFFS = (
    *PLUGIN,
    *RUNTIME,
    *list_names(
        "to run hand-offs",
        {
            "disaggregation.base.conn:": "BaseKVManager BaseKVReceiver.send_metadata(decode_prefix_len) "
            "BaseKVSender.pop_decode_prefix_len KVTransferMetric(transfer_total_bytes)",
            "disaggregation.base.conn:KVPoll.": "Bootstrapping WaitingForInput Transferring Success Failed",
            "disaggregation.base.conn:KVArgs.": "page_size kv_cache_dtype_str aux_data_ptrs aux_item_lens",
            "disaggregation.common.conn:": "CommonKVBootstrapServer KVTransferError "
            "CommonKVSender._next_send_wait_event CommonKVReceiver.conclude_state CommonKVManager.prefill_info_table",
            _GROUP: "broadcast_object",
            _OPTIONS: "speculative_algorithm speculative_draft_kv_cache_dtype disable_hybrid_swa_memory",
            "disaggregation.utils:": "ABORT_REASON_REQUEST MetadataBuffers.output_ids",
            "runtime_context:": "get_disagg",
            "utils.network:NetworkAddress.": "parse to_host_port_str",
            "environ:envs.SGLANG_DISAGGREGATION_": "BOOTSTRAP_TIMEOUT WAITING_TIMEOUT FORCE_QUERY_PREFILL_DP_RANK",
            "configs.model_config:ModelConfig.": "context_len get_total_num_kv_heads",
            "arg_groups.fields.serving:Serving.": "api_key served_model_name",
            _DISAGGREGATION: "disaggregation_transfer_backend disaggregation_bootstrap_port",
            _PARALLEL: "dp_size attn_dp_rank attn_tp_size attn_tp_rank attn_cp_size attn_cp_rank "
            "load_balance_method dist_init_addr world_group pp_group",
            SCHEDULER: "disaggregation_mode model_config request_lists attn_tp_cpu_group enable_hierarchical_cache",
            PREFILL_QUEUE: "_init_kv_manager scheduler is_mla_backend",
            DECODE_QUEUE: "_init_kv_manager scheduler is_mla_backend",
        },
    ),
    *list_names(
        "to send pages without blocking the scheduler",
        {
            "disaggregation.common.conn:CommonKVManager.": "kv_shard_size enable_all_cp_ranks_for_transfer",
            SCHEDULER: "req_to_token_pool",
            _POOLS: "ReqToTokenPool.req_to_token",
        },
    ),
    *list_names(
        "to get page IDs before they have reached the host",
        {
            "disaggregation.common.conn:": "CommonKVSender.send(indices_event)",
            "disaggregation.mooncake.conn:": "MooncakeKVSender.supports_host_tensor_indices",
        },
        is_optional=True,
    ),
    *list_names(
        "to find all of a request's KV",
        {
            "disaggregation.base.conn:KVArgs.": "kv_data_ptrs kv_item_lens state_types",
            "environ:envs.": "SGLANG_RUST_SERVER",
            _POOLS: "KVCache.size KVCache.page_size KVCache.dtype MLATokenToKVPool.kv_buffer",
            f"{_POOLS}MHATokenToKVPool.": "k_buffer v_buffer kv_cache_layout",
            PREFILL_QUEUE: "token_to_kv_pool draft_token_to_kv_pool draft_kv_ring metadata_buffers",
            DECODE_QUEUE: "token_to_kv_pool draft_token_to_kv_pool draft_kv_ring metadata_buffers",
            _PARALLEL: "attn_dcp_size enable_kv_cache_sharding cp_kv_layout enable_dsa_cache_layer_split "
            "enable_cp_tp_group_sharing",
            SCHEDULER: "enable_hisparse enable_unified_memory",
            _DISAGGREGATION: "enable_pd_role_switch disaggregation_decode_allocation_policy",
        },
    ),
    *list_names(
        "to receive KV from a prefill instance without a draft model",
        {
            "disaggregation.": "base.conn:KVArgs.num_draft_entries utils:MetadataBuffers.output_hidden_states",
            "speculative.spec_info:": "SpeculativeAlgorithm.is_eagle",
            SCHEDULER: "spec_algorithm",
        },
    ),
    *list_names(
        "to compare the inputs of both sides",
        {
            PREFILL_QUEUE: "create_sender(req)",
            DECODE_QUEUE: "_create_receiver_and_enqueue(req)",
            "disaggregation.decode:": "DecodeRequest.kv_receiver DecodeRequest.req",
            REQUEST: "disagg_kv_sender origin_input_ids output_ids multimodal_inputs",
        },
    ),
)

IDLE_WAITS = list_names(
    "to sleep while hand-offs are pending",
    {
        SCHEDULER: "idle_sleeper",
        "managers.scheduler_components.idle_sleeper:": "IdleSleeper.poller",
        _DISAGGREGATION: "disaggregation_decode_polling_interval",
    },
)

TOKEN_CHECK = list_names(
    "to refuse unknown token IDs",
    {
        TOKENIZER: "_create_tokenized_object(obj,input_text,input_ids,input_embeds,mm_inputs) model_config",
        _INPUT: "need_wait_for_mm_inputs",
        "configs.model_config:ModelConfig.": "vocab_size",
    },
)

WEIGHT_STATUS = list_names("to report unidentified weights", {"runtime_context:": "get_serving"})

WEIGHT_COPIES = list_names(
    "to compare copied weights with the seed instance's",
    {
        WEIGHT_MANAGER: "check_weights(recv_req)",
        _PARALLEL: "tp_group",
        "arg_groups.fields.model:Model.": "remote_instance_weight_loader_seed_instance_ip "
        "remote_instance_weight_loader_seed_instance_service_port",
        "arg_groups.fields.serving:Serving.": "admin_api_key",
        "eplb.expert_location:": "get_global_expert_location_metadata ExpertLocationMetadata.physical_to_logical_map_cpu",
        "layers.radix_attention:RadixAttention.": "k_scale_float v_scale_float",
        "managers.io_struct:": "CheckWeightsReqInput.action CheckWeightsReqOutput.message CheckWeightsReqOutput.success",
        "model_executor.model_runner:ModelRunner.": "_weight_checker model",
        "model_executor.weight_checker:": "WeightChecker._model_state _is_skip_weight_check(name,param)",
    },
)

TARGET_UPDATES = list_names(
    "to check a router's checkpoint, and to keep it from a separate drafter",
    {
        WEIGHT_UPDATER: "model_config get_model update_weights_from_disk load_weights_from_distributed(named_tensors)",
        WEIGHT_MANAGER: "update_weights_from_disk(recv_req) tp_worker",
        "configs.model_config:ModelConfig.": "is_draft_model model_path",
        "managers.io_struct:UpdateWeightFromDiskReqInput.": "load_format manifest model_path",
        "runtime_context:": "get_spec",
    },
)

RESPONSE_VERSIONS = list_names("to name the weights behind a response", {_INPUT: "stream"})

PAUSE_REPORTS = list_names(
    "to notice a weight update without a pause",
    {TOKENIZER: "model_update_lock", "utils.aio_rwlock:RWLock.": "_waiting_writers _writer_active"},
)

PAUSES = list_names(
    "to end hand-offs during a pause",
    {
        SCHEDULER: "_process_input_request(recv_req) abort_request chunked_req disagg_prefill_transfer_queue "
        "enable_hierarchical_cache pause_state process_disagg_prefill_transfer_queue process_pending_chunked_abort "
        "request_retirer tree_cache waiting_queue weight_updater",
        "managers.scheduler_components.pause_state:PauseState.": "paused",
        "managers.io_struct:": "AbortReq.abort_all AbortReq.abort_message AbortReq.finished_reason AbortReq.matches "
        "FlushCacheReqInput PluginWeightUpdateReqInput ReleaseMemoryOccupationReqInput ResumeMemoryOccupationReqInput "
        "UpdateWeightFromDiskReqInput UpdateWeightsFromDistributedReqInput UpdateWeightsFromIPCReqInput "
        "UpdateWeightsFromTensorReqInput",
        "managers.req_types:": "FINISH_ABORT.to_json",
        "mem_cache.common:": "discard_kv_cache_backup",
        REQUEST: "bootstrap_room disagg_kv_sender kv resumable_by_rebootstrap rid",
        RETIRER: "retract(req,evict_for_req_count,offload_kv)",
        RADIX_CACHE: "check_hicache_events transfers_in_flight",
        PREFILL_QUEUE: "move_bootstrapped queue",
        DECODE_QUEUE: "hold_rebootstrap move_preallocated queue retracted_queue transfer_queue",
        "disaggregation.decode:DecodeRequest.": "is_rebootstrap kv_receiver metadata_buffer_index req",
        "disaggregation.decode:DecodeTransferQueue.": "metadata_buffers move_transferred_with_outcomes(dst,rids_to_check) "
        "num_pending_deferred_releases queue req_to_metadata_buffer_idx_allocator resolve_deferred_releases",
        "disaggregation.utils:": "MetadataBuffers.clear_slot ReqToMetadataIdxAllocator.free",
    },
)

FIRST_TOKEN = list_names(
    "to stream the first token without waiting for the second",
    {
        "arg_groups.": "overrides:declare_resolution model_override_base:resolving_view",
        _DISAGGREGATION: "disaggregation_decode_first_token_stream",
    },
)

EARLY_SENDS = list_names(
    "to send a prefix from HiCache during the forward pass",
    {
        SCHEDULER: "maybe_send_cached_prefix(req,allow_send) tree_cache",
        REQUEST: "host_hit_length",
        RADIX_CACHE: "cache_controller linker",
        "managers.cache_controller:": "HiCacheController.load_queue HiCacheController.ack_load_queue HiCacheAck.finish_event",
    },
)

PREFETCH_QUEUE = list_names(
    "to load prefixes from the store in the order of the queue",
    {
        SCHEDULER: "_prefetch_kvcache(req) _process_hicache_events tree_cache enable_hicache_storage enable_priority_preemption "
        "max_total_num_tokens waiting_queue running_reqs chunked_reqs prefill_launched_reqs disagg_prefill_bootstrap_queue "
        "disagg_prefill_transfer_queue",
        REQUEST: "cache_request_handle init_next_round_input(cow_mamba) origin_input_ids output_ids prefix_len",
        RADIX_CACHE: "cache_controller check_prefetch_progress(request) evict full_evictable_size full_protected_size "
        "ongoing_backup ongoing_write_through",
        "disaggregation.prefill:PrefillBootstrapQueue.": "queue room_waiters",
        "managers.cache_controller:HiCacheController.": "mem_pool_host prefetch_rate_limited",
        "mem_cache.base_prefix_cache:": "EvictParams.num_tokens",
        "mem_cache.pool_host.base:": "HostKVCache.logical_size",
        "runtime_context:": "get_memory get_parallel",
        "arg_groups.fields.memory:": "Memory.hicache_host_memory_mode",
    },
)

STATES = list_names(
    "to hand off state besides K, V and the latent",
    {
        "disaggregation.base.conn:KVArgs.": "kv_data_lens kv_layout swa_kv_cache_layout is_hybrid_mla_backend "
        "draft_kv_ring_paged state_data_ptrs state_data_lens state_item_lens state_dim_per_tensor state_slice_outer_counts "
        "state_conv_shard_groups kv_layer_ids state_layer_ids",
        "disaggregation.utils:": "dsa_tail_slot_rows",
        "configs.model_config:ModelConfig.": "get_swa_num_kv_heads",
        SCHEDULER: "req_to_token_pool token_to_kv_pool_allocator",
        **dict.fromkeys((PREFILL_QUEUE, DECODE_QUEUE), "corrector_context"),
        _POOLS: "MHATokenToKVPool.get_contiguous_buf_infos MHATokenToKVPool.model_layer_ids MambaPool.mamba_layer_ids "
        "MambaPool.get_state_layer_ids",
        "mem_cache.swa_memory_pool:SWAKVPool.": "layers_mapping swa_kv_pool",
        "mem_cache.": "allocator.swa:PureSWATokenToKVPoolAllocator deepseek_v4_compress_state:KVAndScore.kv_score",
        f"{_V4_POOLS}DeepSeekV4TokenToKVPool.": "compression_ratios layer_mapping kv_pools index_pools",
    },
)

PIPELINE = list_names(
    "to agree on hand-offs among pipeline stages",
    {
        "disaggregation.pp_consensus_store:PPConsensusStore.": "get pop collect",
        "disaggregation.common.conn:CommonKVSender.": "poll_pp_consensus poll_pp_release",
    },
)

STEPS = list_names(
    "to finish the step in flight before a retraction, a move or other weights",
    {
        SCHEDULER: "update_running_batch(batch) last_batch inflight_steps process_batch_result(batch,result)",
        "managers.schedule_batch:ScheduleBatch.": "check_decode_mem(selected_indices) reqs",
        REQUEST: "finished",
        "managers.scheduler_components.inflight_steps:": "InflightSteps.popleft InflightStep.batch InflightStep.result",
    },
)

_AUDITED_REQUESTS = list_names(
    "to audit KV",
    {
        SCHEDULER: "_add_request_to_queue process_batch_result_disagg_prefill(batch) _get_new_prebuilt_batch "
        "attn_tp_cpu_group req_to_token_pool max_req_input_len sliding_window_size process_input_requests(recv_reqs) "
        "request_lists request_retirer update_running_batch(batch) spec_algorithm enable_hicache_storage "
        "disagg_prefill_deferred_frees",
        REQUEST: "customized_info skip_radix_cache_insert cached_tokens cached_tokens_storage priority pending_bootstrap "
        "metadata_buffer_index return_sampling_mask sampling_logprobs_mode return_logprob bidir_prefix_len "
        "bootstrap_room sampling_params kv",
        "managers.req:ReqKvInfo.": "cache_protected_len holds_kv req_pool_idx",
        "sampling.sampling_params:SamplingParams.": "custom_params",
        "configs.model_config:ModelConfig.": "hf_config vocab_size quantization",
        "speculative.spec_info:": "SpeculativeAlgorithm.is_eagle",
        "arg_groups.fields.schedule:Schedule.": "enable_priority_scheduling schedule_low_priority_values_first "
        "chunked_prefill_size",
        DECODE_QUEUE: "transfer_queue",
        RETIRER: "release(req) retract(req)",
        "managers.scheduler_components.request_list:": "KeyedReqList(kind) KeyedReqList.kind "
        "ListKind.HISPARSE_STAGING move(items,dst)",
        "disaggregation.decode:": "DecodeTransferQueue._commit_transfer_to_req(decode_req)",
        "disaggregation.utils:MetadataBuffers.": "set_buf(req) get_customized_info cached_tokens output_token_logprobs_val "
        "output_token_logprobs_idx output_top_logprobs_val output_top_logprobs_idx output_token_sampling_mask_len "
        "output_token_sampling_mask_idx output_token_sampling_logprobs output_topk_p output_topk_index output_hidden_states "
        "output_dsa_topk_indices",
        "mem_cache.utils:": "storage_namespace_seed(extra_key,cache_salt)",
        "runtime_context:": "get_schedule",
        _GROUP: "send_object(async_send,tag) recv_object(tag) rank_in_group world_size",
    },
)

_AUDITED_POOLS = list_names(
    "to find and decode audited KV",
    {
        _POOLS: "ReqToTokenPool.req_to_token HybridReqToTokenPool.req_index_to_mamba_index_mapping "
        "MHATokenToKVPool.k_scale_buffer MLATokenToKVPool.dsa_kv_cache_store_fp8",
        f"{_V4_POOLS}DeepSeekV4TokenToKVPool.": "sliding_window request_window",
        "mem_cache.": "kv.alloc.chain:ChainAllocator.get_kvcache index_key_cache:IndexKeyCache.pool "
        "swa_memory_pool:SWAKVPool.translate_loc_from_full_to_swa",
    },
)

# Without one of these, the audit reports that it cannot read the pools of the models that use it.
_AUDITED_FORMATS = list_names(
    "to decode the KV of some models",
    {
        _POOLS: "MHATokenToKOnlyPool MHATokenToKVPool.v_scale_buffer MHATokenToKVPoolMXFP8.mxfp8_sf_interleaved",
        f"{_POOLS}DSATokenToKVPool.": "index_kpool index_head_dim index_page_size use_fp4_indexer _compress_tail_k "
        "_compress_tail_score",
        _V4_POOLS: "DeepSeekV4UnifiedKVPool DeepSeekV4SingleKVPool.kv_layout DeepSeekV4IndexerPool",
        f"{_V4_POOLS}DeepSeekV4TokenToKVPool.": "_unified_kv_fp8 unified_swa_ring_size request_state_transfer_indices",
        "mem_cache.deepseek_v4_compress_state:CompressStatePool.": "ratio ring_size online translate_from_swa_loc_to_state_loc",
        "mem_cache.qsa_kv_pool:QSATokenToKVPool.": "qsa_compress_ratio qsa_key_state_buffer_pool qsa_compressed_k_buffer_pool",
        "speculative.dflash_draft_ring:": "DFlashDraftKVRing.transfer_rows",
    },
    is_optional=True,
)

AUDITED_OPTIONS = (
    "dtype quantization kv_cache_dtype page_size tp_size pp_size attn_cp_size dp_size attn_dp_size ep_size "
    "attention_backend chunked_prefill_size disable_overlap_schedule speculative_algorithm enable_hierarchical_cache "
    "disaggregation_mode"
)

AUDIT = (
    *STEPS,
    *_AUDITED_REQUESTS,
    *_AUDITED_POOLS,
    *_AUDITED_FORMATS,
    *declare_needs(
        "to decode the KV of DeepSeek V4",
        {"sglang.kernels.ops.attention.dsv4.kv_layout:KVLayout.": "data_bytes scale_bytes is_fp4 row_addressing"},
        is_optional=True,
    ),
    *list_names("to describe the server in an audit's report", {_OPTIONS: AUDITED_OPTIONS}, is_optional=True),
)

STORED_STATE_AUDIT = list_names(
    "to audit recurrent states in the store",
    {
        SCHEDULER: "run_batch(batch) forward_stream forward_stream_ctx schedule_stream tree_cache device",
        REQUEST: "last_node",
        RADIX_CACHE: "tree_core",
        _POOLS: "KVCache.layer_router",
        "mem_cache.kv.": "state_storage:StateStorage.ckpt_pool router:KVLayerRouter.wait_for_part",
        "arg_groups.fields.schedule:Schedule.": "launches_before_result",
        "managers.": "req:ReqKvInfo.mamba_pool_idx schedule_batch:ScheduleBatch.prefix_lens",
        "mem_cache.": "kv.decl:STATE_PART unified_cache.component_type:ComponentType.MAMBA "
        "unified_radix_cache:UnifiedRadixCache.checkpoint(req) "
        "unified_cache.unified_tree_core:UnifiedTreeCore.get_component_device_value",
        "model_executor.model_runner:": "ModelRunner._maybe_execute_deferred_mamba_cow_and_clear",
    },
)

CHAT_IDS = list_names(
    "to stream a chat's token IDs",
    {
        "entrypoints.openai.serving_chat:OpenAIServingChat.": "_generate_chat_stream(adapted_request,request,raw_request,wire)",
        "entrypoints.openai.chat_encoding_adapters:": "OPENAI_CHAT_WIRE OpenAIChatWire.observe(index,content)",
        _INPUT: "return_prompt_token_ids sampling_params",
        "entrypoints.openai.protocol:ChatCompletionRequest.": "n stop",
    },
)

RENDERING = list_names(
    "to give routers the tokens of a request",
    {TOKENIZER: "generate_request(obj,request) _tokenize_texts(texts)", _INPUT: "text input_ids"},
)

HIT_COUNTS = list_names("to leave health checks out of the totals", {_INPUT: "log_metrics"})

LIVENESS = list_names("to notice a hung scheduler", {TOKENIZER: "get_internal_state", _OPTIONS: "watchdog_timeout"})

CACHE_FEED = list_names(
    "to report the prefix cache to routers",
    {
        TOKENIZER: "_dispatch_to_scheduler(obj) _result_dispatcher auto_create_handle_loop elastic_worker_count",
        "managers.io_struct:": "AbortReq.abort_message AbortReq.rid",
        "managers.scheduler_components.ipc_channels:": "SchedulerIpcChannels.send_to_tokenizer",
        RADIX_CACHE: "tree_core",
        "mem_cache.unified_cache.unified_tree_core:": "UnifiedTreeCore.kv_events",
        "runtime_context:": "get_parallel",
        SCHEDULER: "process_input_requests(recv_reqs) ipc_channels tree_cache kv_events_publisher kv_event_lora_names "
        "_record_kv_event_lora_name(req,lora_name)",
        "managers.scheduler_components.output_sender:": "SenderWrapper.send_output(output,recv_obj)",
        "managers.scheduler_components.kv_events_publisher:SchedulerKvEventsPublisher.": "enable_kv_cache_events "
        "publish_kv_events",
        "mem_cache.": "cpp_utils.native_hash:ensure_native_hash events:KVCacheEventRecorder.enabled",
        "mem_cache.kv_cache_builder:": "build_kv_cache(enable_kv_cache_events)",
        "mem_cache.base_prefix_cache:BasePrefixCache.": "take_events supports_prefix_sharing",
        "disaggregation.kv_events:": "is_kv_publisher_rank select_kv_publisher_dp_rank(attn_dp_size,attn_dp_rank,dp_rank)",
    },
)

WITHDRAWAL = list_names(
    "to notice NaNs and to receive withdrawals",
    {
        TOKENIZER: "_dispatch_to_scheduler(obj) _result_dispatcher auto_create_handle_loop elastic_worker_count",
        SCHEDULER: "process_input_requests(recv_reqs) ipc_channels",
        "managers.io_struct:": "AbortReq.abort_message AbortReq.rid",
        "managers.scheduler_components.ipc_channels:": "SchedulerIpcChannels.send_to_tokenizer",
        "managers.scheduler_components.output_sender:": "SenderWrapper.send_output(output,recv_obj)",
        "disaggregation.kv_events:": "is_kv_publisher_rank",
        "model_executor.model_runner:": "ModelRunner.forward ModelRunnerOutput.logits_output",
        "layers.logits_processor:": "LogitsProcessorOutput.next_token_logits",
    },
)

NAN_RECOVERY = (
    *_AUDITED_POOLS,
    *_AUDITED_FORMATS,
    *list_names(
        "to keep KV with NaNs from later requests",
        {
            SCHEDULER: "page_size req_to_token_pool tree_cache",
            REQUEST: "cache_salt cached_tokens last_node request_discard rid skip_radix_cache_insert "
            "storage_hit_length storage_hit_start",
            RADIX_CACHE: "cache_controller get_prefix_hash_values tree_core",
            "managers.": "req_types:FINISH_ABORT req:ReqKvInfo.cache_protected_len req:ReqKvInfo.holds_kv "
            "cache_controller:HiCacheController.storage_backend",
            "mem_cache.unified_cache.unified_tree_core:": "UnifiedTreeCore.get_hash_values",
            "model_executor.model_runner:": "ModelRunnerOutput.logits_output",
            "layers.logits_processor:": "LogitsProcessorOutput.next_token_logits",
        },
    ),
)

TRANSFER_ERRORS = list_names(
    "to report a failed hand-off on /v1/messages",
    {"entrypoints.anthropic.serving:": "_scrub_error_message(message) _scrub_error_message(status_code)"},
)

RESPONSES = list_names(
    "to avoid calling a server's tools twice",
    {"entrypoints.openai.serving_responses:OpenAIServingResponses.": "tool_server"},
)

WATERMARK_OPTIONS = (
    "algorithm key key_b keys context_window mixing_probability max_probability default_enabled enforce_all "
    "ngram_len num_candidates context_history_size skip_first_ngram_calls"
)

RESUME = STEPS + list_names(
    "to resume streams",
    {
        TOKENIZER: "generate_request(obj,request) _send_one_request(tokenized_obj) "
        "update_request_meta_info(meta_info,state,customized_info,index) abort_request(rid,abort_all) "
        "rid_to_state config_value tokenizer model_config",
        f"{_TOKENIZER_MODULE}ReqState.": "obj finished output_ids output_token_logprobs output_top_logprobs append_text",
        "managers.scheduler_components.output_streamer:SchedulerOutputStreamer.": "has_additional_customized_info "
        "build_additional_customized_info(reqs) stream_output(reqs)",
        SCHEDULER: "_add_request_to_queue(req) batch_result_processor max_req_len output_streamer",
        REQUEST: "grammar logprob_start_len set_finish_with_abort request_finish stream rid sampling_params",
        "managers.req_types:": "FINISH_ABORT MultimodalInputs.mrope_positions MultimodalProcessorOutput.mm_items "
        "MultimodalDataItem.identity",
        _INPUT: "background rid stream text input_ids sampling_params",
        "managers.io_struct:TokenizedGenerateReqInput.": "input_ids mm_inputs sampling_params",
        "constrained.base_grammar_backend:BaseGrammarObject.": "accept_token current_token",
        "tokenizer.tiktoken_tokenizer:TiktokenTokenizer.": "eos_token_id additional_stop_token_ids",
        _OPTIONS: "incremental_streaming_output reasoning_parser enable_strict_thinking tool_call_parser mm_process_config "
        "grammar_backend constrained_json_whitespace_pattern constrained_json_disable_any_whitespace "
        "constrained_json_max_whitespace_cnt enable_watermark",
        f"{_OPTIONS}watermark_": WATERMARK_OPTIONS,
        "configs.model_config:ModelConfig.": "hf_eos_token_id vocab_size",
        DECODE_QUEUE: "_create_receiver_and_enqueue(req,is_rebootstrap)",
        "managers.scheduler_components.batch_result_processor:SchedulerBatchResultProcessor.": "commit_handoff_token("
        "req,token_id,logprob_token_id,logprob,top_logprobs_val,top_logprobs_idx)",
        "managers.mm_utils:": "extend_mrope_positions_for_retracted_request",
        "disaggregation.utils:": "is_unadmitted_reject",
        "sampling.sampling_params:SamplingParams.": "custom_params stop_strs stop_regex_strs max_new_tokens logit_bias "
        "json_schema regex ebnf structural_tag temperature top_p top_k min_p frequency_penalty presence_penalty "
        "repetition_penalty min_new_tokens sampling_seed stop_token_ids ignore_eos no_stop_trim skip_special_tokens "
        "spaces_between_special_tokens",
    },
)

MOVES = list_names(
    "to move requests with their KV",
    {
        _TOKENIZER_MODULE: "TokenizerManager._dispatch_to_scheduler(obj) TokenizerManager._result_dispatcher ReqState.obj",
        "managers.io_struct:": "AbortReq.abort_message AbortReq.rid ShutdownReq",
        "managers.scheduler_components.ipc_channels:": "SchedulerIpcChannels.send_to_tokenizer",
        _POOLS: "ReqToTokenPool.req_to_token",
        SCHEDULER: "process_input_requests(recv_reqs) ipc_channels output_streamer request_retirer running_reqs "
        "req_to_token_pool attn_tp_cpu_group",
        REQUEST: "stream send_token_offset get_mm_token_counts bootstrap_room return_logprob kv",
        "managers.req:ReqKvInfo.": "holds_kv req_pool_idx",
        "managers.scheduler_components.": "request_retirer:RequestRetirer.release(req) "
        "request_retirer:RequestRetirer.retract(req) output_sender:SenderWrapper.send_output(output,recv_obj)",
        "managers.scheduler_components.request_list:": "KeyedReqList(kind) KeyedReqList.kind "
        "ListKind.PD_ROOM_WAITERS move(items,dst)",
        DECODE_QUEUE: "request_lists _resolve_prefill_dp_rank(req)",
        "disaggregation.utils:": "MetadataBuffers.bootstrap_room MetadataBuffers.cached_tokens",
        "runtime_context:": "get_spec",
        "arg_groups.fields.spec:": "Spec.speculative_algorithm",
    },
)

ROOM = list_names(
    "to refuse a move for which there is no room",
    {
        SCHEDULER: "chunked_req last_batch running_reqs waiting_queue get_max_running_requests max_total_num_tokens "
        "pool_stats_observer",
        DECODE_QUEUE: "queue retracted_queue transfer_queue num_reserved_decode_tokens",
        "managers.scheduler_components.pool_stats_observer:": "SchedulerPoolStatsObserver.get_pool_stats "
        "PoolStats.get_kv_token_stats",
    },
)

WINDOW_MOVES = list_names(
    "to move requests with their sliding windows",
    {
        DECODE_QUEUE: "state_transfer_payloads(req,total_prefix_len,seq_len) _storage",
        "managers.": "schedule_batch:ScheduleBatch._evict_swa(req) req:ReqKvInfo.get_evicted_seqlen(sub_pool)",
        "mem_cache.kv.storage:": "KVStorage.retained_window_lengths",
        "environ:": "Envs.SGLANG_OPT_RELEASE_PREFILL_SWA",
    },
)

STATE_MOVES = list_names(
    "to move requests with their states",
    {
        DECODE_QUEUE: "state_transfer_payloads(req,total_prefix_len,seq_len) _storage",
        SCHEDULER: "running_batch waiting_queue get_new_prebuilt_batch get_max_running_requests is_fully_idle(for_health_check)",
        "managers.schedule_batch:ScheduleBatch.": "filter_batch(keep_indices) merge_batch(other)",
        "managers.req:": "ReqKvInfo.get_evicted_seqlen(sub_pool)",
        "mem_cache.kv.storage:": "KVStorage.retained_window_lengths",
    },
)

DIRECT_PATHS = (
    *list_names(
        "to keep pages that a direct device path may still write",
        {
            "disaggregation.base.conn:": "BaseKVManager.enable_deferred_decode_kv_release",
            "disaggregation.common.conn:": "CommonKVManager.is_abort_release_safe CommonKVManager.clear_deferred_abort_state "
            "CommonKVReceiver.abort_notified CommonKVReceiver.ensure_abort_notified CommonKVReceiver.bootstrap_infos",
            "disaggregation.decode:DecodeTransferQueue.": "enable_deferred_kv_release deferred_kv_release_timeout "
            "resolve_deferred_releases num_pending_deferred_releases",
            DECODE_QUEUE: "transfer_queue",
            SCHEDULER: "_record_scheduler_state_for_paused_engine",
        },
    ),
    *list_names(
        "to register the KV memory again after its release",
        dict.fromkeys((PREFILL_QUEUE, DECODE_QUEUE), "release_memory_occupation resume_memory_occupation"),
    ),
)

DIRECT_STAGES = list_names(
    "to keep such pages on all pipeline stages alike",
    {
        SCHEDULER: "_pp_pd_get_decode_transferred_ids _pp_recv_pyobj_from_prev_stage "
        "process_decode_transfer_queue(release_rids) attn_tp_cpu_group",
        "disaggregation.decode:DecodeTransferQueue.": "_deferred_releases",
        REQUEST: "bootstrap_room",
    },
)

STORAGE = (
    *RUNTIME,
    *list_names("to notice a new weight version", {SCHEDULER: "record_weight_version_change"}),
    *list_names("to tell whether weight updates may have been missed", {SCHEDULER: "attach_hicache_storage_wrapped"}),
    *list_names(
        "to store HiCache's pages",
        {
            "mem_cache.hicache_storage:HiCacheStorage.": "register_mem_pool_host register_mem_host_pool_v2 "
            "batch_exists batch_get_v1 batch_set_v1",
            "mem_cache.hicache_storage:HiCacheStorageConfig.": "extra_config dcp_size rank_replicated "
            "tp_rank tp_size pp_rank pp_size attn_cp_rank attn_cp_size",
            "mem_cache.pool_host.base:HostKVCache.": "size page_size layout dtype storage_format_tag start_layer clear",
            "mem_cache.pool_host.mha:MHATokenToKVPoolHost.": "kv_buffer layer_num target_layer_num head_num get_page_buffer_meta",
            "mem_cache.pool_host.mha:": "AsymmetricMHATokenToKVPoolHost",
            "mem_cache.pool_host.mamba:": "MambaPoolHost.get_hybrid_pool_buffer",
            "configs.model_config:ModelConfig.": "get_total_num_kv_heads get_swa_num_kv_heads",
        },
    ),
    *list_names(
        "to identify a draft model",
        {
            "runtime_context:": "get_spec",
            "arg_groups.fields.spec:Spec.speculative_": "algorithm draft_model_path draft_model_revision "
            "draft_model_quantization draft_kv_cache_dtype",
        },
    ),
)

EXTRA_POOLS = list_names(
    "to store the pages of further host pools",
    {
        "mem_cache.hicache_storage:": "PoolTransferResult.restorable_prefix_pages PoolTransfer.hit_policy "
        "PoolHitPolicy.TRAILING_PAGES HiCacheStorage.batch_exists_v2 HiCacheStorage.batch_get_v2 HiCacheStorage.batch_set_v2",
        "mem_cache.pool_host.base:HostKVCache.": "get_data_page(flat) get_dummy_flat_data_page set_from_flat_data_page",
        "mem_cache.pool_host.mamba:MambaPoolHost.": "buffer_info conv_buffer temporal_buffer slot_state_buffers",
        "configs.hybrid_arch:": "mambaish_config",
        "configs.mamba2:": "Mamba2Config.mamba2_cache_params",
        "mem_cache.device_pool_info:MambaStateBufferInfo.": "conv temporal",
        "configs.mamba_utils:": "Mamba2StateShape.conv_shard_groups KimiLinearStateShape.conv_slice_axis",
        "mem_cache.hicache_storage:PoolTransfer.": "name keys host_indices",
    },
)

WEIGHT_FETCHES = (
    *RUNTIME,
    *list_names(
        "to load published weights",
        {
            "platforms.interface:": "SRTPlatform.get_weight_update_handlers",
            "managers.scheduler_components.weight_updater:PluginWeightUpdateContext.": "state runners",
            "model_executor.model_runner:ModelRunner.": "model",
            _PARALLEL: "tp_group",
        },
    ),
)
