"""Lists the SGLang classes, functions and attributes that each kvferry feature uses, and checks at start-up that they exist."""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version

from kvferry.workers.engine_check import Need, check_engine

__all__ = [
    "AUDIT",
    "CHAT_IDS",
    "DIRECT_PATHS",
    "DIRECT_STAGES",
    "EXTRA_POOLS",
    "HANDOFFS",
    "MANAGED_SIDECAR",
    "MOVES",
    "PIPELINE",
    "PLUGIN",
    "RESUME",
    "ROUTED_EXPERTS",
    "RUNTIME",
    "STATES",
    "STATE_MOVES",
    "STORAGE",
    "TESTED",
    "WEIGHT_FETCHES",
    "WINDOW_MOVES",
    "require",
]

TESTED = ("1.0",)

_SCHEDULER = "managers.scheduler:Scheduler."
_REQUEST = "managers.req:Req."
_TOKENIZER = "managers.tokenizer_manager:"
_PARALLEL = "arg_groups.fields.parallel:Parallel."
_DISAGGREGATION = "arg_groups.fields.disagg:Disagg."
_PREFILL_QUEUE = "disaggregation.prefill:PrefillBootstrapQueue."
_DECODE_QUEUE = "disaggregation.decode:DecodePreallocQueue."
_POOLS = "mem_cache.memory_pool:"


def _list_needs(purpose: str, names_by_prefix: dict[str, str]) -> tuple[Need, ...]:
    return tuple(
        Need(f"sglang.srt.{prefix}{name}", purpose) for prefix, names in names_by_prefix.items() for name in names.split()
    )


PLUGIN = _list_needs(
    "to add the transfer backend",
    {
        "plugins.hook_registry:": "HookRegistry.register HookType.BEFORE HookType.AFTER HookType.AROUND HookType.REPLACE",
        "disaggregation.utils:": "TransferBackend get_kv_class(transfer_backend,class_type)",
        "server_args:": "add_disagg_transfer_backend_choices",
    },
)

RUNTIME = (
    *_list_needs(
        "to identify the model",
        {
            "runtime_context:": "get_model get_parallel get_server_args get_serving",
            "configs.model_config:ModelConfig.": "from_server_args dtype",
            "arg_groups.fields.model:Model.": "model_path revision json_model_override_args load_format "
            "quantization quantization_param_path kv_cache_dtype",
            "arg_groups.fields.serving:Serving.": "weight_version host port",
        },
    ),
    *_list_needs("to locate a rank", {_PARALLEL: "tp_size tp_rank pp_size pp_rank dp_rank attn_dp_size nnodes"}),
    *_list_needs("to see which outputs are enabled", {"arg_groups.fields.exec_:ExecFeatures.": "enable_return_routed_experts"}),
    *_list_needs(
        "to notice weight updates",
        {
            "model_executor.model_runner_components.weight_updater:WeightUpdater.": "update_weights_from_disk "
            "update_weights_from_ipc begin_weight_update end_weight_update"
        },
    ),
    *_list_needs(
        "to keep the KV of different adapters and embeddings apart",
        {
            _SCHEDULER: "_add_request_to_queue(req) _record_kv_event_lora_name(req,lora_name) tp_worker",
            _REQUEST: "extra_key lora_id input_embeds positional_embed_overrides",
            "model_executor.model_runner:ModelRunner.": "lora_manager",
            "lora.lora_manager:LoRAManager.": "loras lora_refs target_modules",
            "lora.lora_registry:LoRARef.": "lora_name",
            "lora.lora:": "LoRALayer.weights LoRAAdapter.layers LoRAAdapter.scaling "
            "LoRAAdapter.embedding_layers LoRAAdapter.added_tokens_embeddings",
        },
    ),
)

ROUTED_EXPERTS = _list_needs(
    "to return the right routed_experts after a HiCache hit or a retraction",
    {
        _SCHEDULER: "batch_result_processor chunked_req disaggregation_mode enable_hierarchical_cache "
        "req_to_token_pool request_retirer tree_cache",
        _REQUEST: "init_next_round_input(tree_cache) _compute_max_prefix_len(input_len) finished host_hit_length kv last_node "
        "prefix_len return_routed_experts routed_experts routed_experts_start_len",
        "managers.req:ReqKvInfo.": "cache_protected_len holds_kv req_pool_idx",
        "managers.scheduler_components.": "request_retirer:RequestRetirer.retract(req) "
        "batch_result_processor:SchedulerBatchResultProcessor._maybe_collect_routed_experts(req)",
        "mem_cache.unified_radix_cache:UnifiedRadixCache.": "checkpoint(req,up_to) init_load_back(params) path_device_indices",
        "model_executor.model_runner:ModelRunner.": "runner_ids max_token_pool_size",
        "mem_cache.kv.alloc.runner_ids:RunnerIds.": "capture_token_capacity",
        "state_capturer.": "routed_experts:get_global_experts_capturer base:BaseHostCache.buffer "
        "base:BaseTopkCapturer.host_cache base:BaseTopkCapturer.has_host_cache",
    },
)

MANAGED_SIDECAR = _list_needs(
    "to start a sidecar",
    {
        "utils.network:": "get_local_ip_auto(fallback)",
        "arg_groups.fields.serving:Serving.": "ssl_certfile grpc_mode",
        _PARALLEL: "node_rank",
    },
)

HANDOFFS = (
    *PLUGIN,
    *RUNTIME,
    *_list_needs(
        "to run hand-offs",
        {
            "disaggregation.base.conn:": "BaseKVManager BaseKVReceiver.send_metadata(decode_prefix_len) "
            "BaseKVSender.pop_decode_prefix_len KVTransferMetric(transfer_total_bytes)",
            "disaggregation.base.conn:KVPoll.": "Bootstrapping WaitingForInput Transferring Success Failed",
            "disaggregation.base.conn:KVArgs.": "page_size kv_cache_dtype_str aux_data_ptrs aux_item_lens",
            "disaggregation.common.conn:": "CommonKVBootstrapServer KVTransferError",
            "disaggregation.utils:": "ABORT_REASON_REQUEST",
            "runtime_context:": "get_disagg",
            "utils.network:NetworkAddress.": "parse to_host_port_str",
            "environ:envs.SGLANG_DISAGGREGATION_": "BOOTSTRAP_TIMEOUT WAITING_TIMEOUT FORCE_QUERY_PREFILL_DP_RANK",
            "configs.model_config:ModelConfig.": "context_len get_total_num_kv_heads",
            "arg_groups.fields.serving:Serving.": "api_key served_model_name",
            _DISAGGREGATION: "disaggregation_transfer_backend disaggregation_bootstrap_port",
            _PARALLEL: "dp_size attn_dp_rank attn_tp_size attn_tp_rank attn_cp_size attn_cp_rank "
            "load_balance_method dist_init_addr world_group pp_group",
            _SCHEDULER: "disaggregation_mode model_config request_lists",
            _PREFILL_QUEUE: "_init_kv_manager scheduler is_mla_backend",
            _DECODE_QUEUE: "_init_kv_manager scheduler is_mla_backend",
        },
    ),
    *_list_needs(
        "to find all of a request's KV",
        {
            "disaggregation.base.conn:KVArgs.": "kv_data_ptrs kv_item_lens state_types",
            "environ:envs.": "SGLANG_RUST_SERVER",
            _POOLS: "KVCache.size KVCache.page_size MLATokenToKVPool.kv_buffer",
            f"{_POOLS}MHATokenToKVPool.": "k_buffer v_buffer kv_cache_layout",
            _PREFILL_QUEUE: "token_to_kv_pool draft_token_to_kv_pool metadata_buffers",
            _DECODE_QUEUE: "token_to_kv_pool draft_token_to_kv_pool metadata_buffers",
            _PARALLEL: "attn_dcp_size enable_kv_cache_sharding cp_kv_layout enable_dsa_cache_layer_split "
            "enable_cp_tp_group_sharing",
            _SCHEDULER: "enable_hisparse enable_unified_memory",
            _DISAGGREGATION: "enable_pd_role_switch disaggregation_decode_allocation_policy",
        },
    ),
    *_list_needs(
        "to compare the inputs of both sides",
        {
            _PREFILL_QUEUE: "create_sender(req)",
            _DECODE_QUEUE: "_create_receiver_and_enqueue(req)",
            "disaggregation.decode:": "DecodeRequest.kv_receiver",
            _REQUEST: "disagg_kv_sender origin_input_ids output_ids multimodal_inputs",
        },
    ),
    *_list_needs(
        "to sleep while hand-offs are pending",
        {_SCHEDULER: "on_idle idle_sleeper enable_hierarchical_cache", _DISAGGREGATION: "disaggregation_decode_polling_interval"},
    ),
    *_list_needs(
        "to refuse unknown token IDs",
        {_TOKENIZER: "TokenizerManager._create_tokenized_object(obj,input_text,input_ids,input_embeds,mm_inputs)"},
    ),
    *_list_needs("to free KV when a client leaves", {_TOKENIZER: "_REQUEST_STATE_WAIT_TIMEOUT"}),
    *_list_needs("to report unidentified weights", {"entrypoints.server_utils:": "build_model_info_fields"}),
)

FIRST_TOKEN = _list_needs(
    "to stream the first token without waiting for the second",
    {
        "arg_groups.": "pd_disaggregation_hook:handle_pd_disaggregation(server_args) overrides:declare_resolution "
        "model_override_base:resolving_view",
        _DISAGGREGATION: "disaggregation_decode_first_token_stream",
    },
)

EARLY_SENDS = _list_needs(
    "to send a prefix from HiCache during the forward pass",
    {
        _SCHEDULER: "maybe_send_cached_prefix(req,allow_send) tree_cache",
        _REQUEST: "host_hit_length",
        "mem_cache.unified_radix_cache:UnifiedRadixCache.": "cache_controller linker",
        "managers.cache_controller:": "HiCacheController.load_queue HiCacheController.ack_load_queue HiCacheAck.finish_event",
    },
)

STATES = _list_needs(
    "to hand off state besides K, V and the latent",
    {
        "disaggregation.base.conn:KVArgs.": "kv_data_lens kv_layout swa_kv_cache_layout is_hybrid_mla_backend "
        "draft_kv_ring_paged state_data_ptrs state_data_lens state_item_lens state_dim_per_tensor state_slice_outer_counts "
        "state_conv_shard_groups kv_layer_ids state_layer_ids",
        "disaggregation.utils:": "dsa_tail_slot_rows",
        "configs.model_config:ModelConfig.": "get_swa_num_kv_heads",
        _SCHEDULER: "req_to_token_pool token_to_kv_pool_allocator",
        **dict.fromkeys((_PREFILL_QUEUE, _DECODE_QUEUE), "draft_kv_ring corrector_context"),
    },
)

PIPELINE = _list_needs(
    "to agree on hand-offs among pipeline stages",
    {
        "disaggregation.pp_consensus_store:PPConsensusStore.": "get pop collect",
        "disaggregation.common.conn:CommonKVSender.": "poll_pp_consensus poll_pp_release",
    },
)

AUDIT = _list_needs(
    "to audit KV",
    {
        _SCHEDULER: "_add_request_to_queue process_batch_result_disagg_prefill(batch) _get_new_prebuilt_batch "
        "attn_tp_cpu_group req_to_token_pool max_req_input_len sliding_window_size process_input_requests(recv_reqs) "
        "request_lists request_retirer update_running_batch(batch) spec_algorithm enable_hicache_storage",
        _REQUEST: "customized_info skip_radix_cache_insert cached_tokens cached_tokens_storage priority pending_bootstrap "
        "metadata_buffer_index return_sampling_mask sampling_logprobs_mode",
        "managers.scheduler_components.request_retirer:RequestRetirer.": "release(req) retract(req)",
        "managers.scheduler_components.request_list:": "KeyedReqList(kind) ListKind.HISPARSE_STAGING move(items,dst)",
        "disaggregation.decode:": "DecodeTransferQueue._commit_transfer_to_req(decode_req)",
        "disaggregation.utils:MetadataBuffers.": "set_buf(req) get_customized_info cached_tokens output_token_logprobs_val "
        "output_token_logprobs_idx output_top_logprobs_val output_top_logprobs_idx output_token_sampling_mask_len "
        "output_token_sampling_mask_idx output_token_sampling_logprobs output_topk_p output_topk_index output_hidden_states "
        "output_dsa_topk_indices",
        "mem_cache.utils:": "storage_namespace_seed(extra_key,cache_salt)",
        "runtime_context:": "get_schedule",
        "distributed.parallel_state:GroupCoordinator.": "send_object(async_send,tag) recv_object(tag)",
    },
)

STORED_STATE_AUDIT = _list_needs(
    "to audit recurrent states in the store",
    {
        _SCHEDULER: "run_batch(batch) forward_stream forward_stream_ctx schedule_stream",
        "managers.": "req:ReqKvInfo.mamba_pool_idx schedule_batch:ScheduleBatch.prefix_lens",
        "mem_cache.": "kv.decl:STATE_PART unified_cache.component_type:ComponentType.MAMBA "
        "unified_radix_cache:UnifiedRadixCache.checkpoint(req) "
        "unified_cache.unified_tree_core:UnifiedTreeCore.get_component_device_value",
        "model_executor.model_runner:": "ModelRunner._maybe_execute_deferred_mamba_cow_and_clear",
    },
)

CHAT_IDS = _list_needs(
    "to stream a chat's token IDs",
    {
        "entrypoints.openai.serving_chat:OpenAIServingChat.": "_generate_chat_stream(adapted_request,request,raw_request,wire)",
        "entrypoints.openai.chat_encoding_adapters:": "OPENAI_CHAT_WIRE OpenAIChatWire.observe(index,content)",
        "managers.io_struct:GenerateReqInput.": "return_prompt_token_ids sampling_params",
    },
)

RENDERING = _list_needs(
    "to give routers the tokens of a request",
    {f"{_TOKENIZER}TokenizerManager.": "generate_request(obj,request) _tokenize_texts(texts)"},
)

LIVENESS = _list_needs("to notice a hung scheduler", {f"{_TOKENIZER}TokenizerManager.": "get_internal_state"})

CACHE_FEED = _list_needs(
    "to report the prefix cache to routers",
    {
        f"{_TOKENIZER}TokenizerManager.": "_dispatch_to_scheduler(obj) _result_dispatcher auto_create_handle_loop "
        "elastic_worker_count",
        "managers.io_struct:": "AbortReq.abort_message",
        _SCHEDULER: "process_input_requests(recv_reqs) ipc_channels tree_cache kv_events_publisher kv_event_lora_names "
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

TRANSFER_ERRORS = _list_needs(
    "to report a failed hand-off on /v1/messages",
    {"entrypoints.anthropic.serving:": "_scrub_error_message(message) _scrub_error_message(status_code)"},
)

MODEL_NAMES = _list_needs(
    "to keep the model's name valid after a weight update",
    {"entrypoints.openai.serving_responses:": "OpenAIServingResponses._known_model_names"},
)

STEPS = _list_needs(
    "to finish the step in flight before a retraction, a move or other weights",
    {
        _SCHEDULER: "update_running_batch(batch) last_batch inflight_steps process_batch_result(batch,result)",
        "managers.schedule_batch:ScheduleBatch.": "check_decode_mem(selected_indices)",
    },
)

RESUME = STEPS + _list_needs(
    "to resume streams",
    {
        f"{_TOKENIZER}TokenizerManager.": "generate_request(obj,request) _send_one_request(tokenized_obj) "
        "update_request_meta_info(meta_info,state,customized_info,index) abort_request(rid,abort_all) "
        "rid_to_state gracefully_exit config_value is_pause is_healthy tokenizer",
        f"{_TOKENIZER}ReqState.": "obj finished output_ids output_token_logprobs output_top_logprobs append_text",
        "managers.scheduler_components.output_streamer:SchedulerOutputStreamer.": "has_additional_customized_info "
        "build_additional_customized_info(reqs) stream_output(reqs)",
        _SCHEDULER: "_add_request_to_queue(req) batch_result_processor max_req_len output_streamer",
        _REQUEST: "grammar logprob_start_len set_finish_with_abort request_finish stream",
        "managers.req_types:": "FINISH_ABORT",
        "configs.model_config:ModelConfig.": "hf_eos_token_id",
        _DECODE_QUEUE: "_create_receiver_and_enqueue(req,is_rebootstrap)",
        "managers.scheduler_components.batch_result_processor:SchedulerBatchResultProcessor.": "commit_handoff_token("
        "req,token_id,logprob_token_id,logprob,top_logprobs_val,top_logprobs_idx)",
        "managers.mm_utils:": "extend_mrope_positions_for_retracted_request",
        "disaggregation.utils:": "is_unadmitted_reject",
        "sampling.sampling_params:SamplingParams.": "custom_params stop_strs stop_regex_strs",
    },
)

MOVES = _list_needs(
    "to move requests with their KV",
    {
        _TOKENIZER: "TokenizerManager._dispatch_to_scheduler(obj) TokenizerManager._result_dispatcher ReqState.obj",
        "managers.io_struct:": "AbortReq.abort_message ShutdownReq",
        _SCHEDULER: "process_input_requests(recv_reqs) ipc_channels output_streamer request_retirer running_reqs "
        "req_to_token_pool attn_tp_cpu_group",
        _REQUEST: "stream send_token_offset get_mm_token_counts bootstrap_room",
        "managers.req:ReqKvInfo.": "holds_kv req_pool_idx",
        "managers.scheduler_components.": "request_retirer:RequestRetirer.release(req) "
        "request_retirer:RequestRetirer.retract(req) output_sender:SenderWrapper.send_output(output,recv_obj)",
        "managers.scheduler_components.request_list:": "KeyedReqList(kind) ListKind.PD_ROOM_WAITERS move(items,dst)",
        _DECODE_QUEUE: "request_lists _resolve_prefill_dp_rank(req)",
        "disaggregation.utils:": "MetadataBuffers.bootstrap_room MetadataBuffers.cached_tokens",
        "runtime_context:": "get_spec",
        "arg_groups.fields.spec:": "Spec.speculative_algorithm",
    },
)

ROOM = _list_needs(
    "to refuse a move for which there is no room",
    {
        _SCHEDULER: "running_reqs waiting_queue get_max_running_requests max_total_num_tokens pool_stats_observer",
        _DECODE_QUEUE: "queue retracted_queue transfer_queue num_reserved_decode_tokens pp_size",
        "managers.scheduler_components.pool_stats_observer:": "SchedulerPoolStatsObserver.get_pool_stats "
        "PoolStats.get_kv_token_stats",
    },
)

WINDOW_MOVES = _list_needs(
    "to move requests with their sliding windows",
    {
        _DECODE_QUEUE: "state_transfer_payloads(req,total_prefix_len,seq_len) _storage",
        "managers.": "schedule_batch:ScheduleBatch._evict_swa(req) req:ReqKvInfo.get_evicted_seqlen(sub_pool)",
        "mem_cache.kv.storage:": "KVStorage.retained_window_lengths",
        "environ:": "Envs.SGLANG_OPT_RELEASE_PREFILL_SWA",
    },
)

STATE_MOVES = _list_needs(
    "to move requests with their states",
    {
        _DECODE_QUEUE: "state_transfer_payloads(req,total_prefix_len,seq_len) _storage",
        _SCHEDULER: "running_batch waiting_queue get_new_prebuilt_batch get_max_running_requests is_fully_idle(for_health_check)",
        "managers.schedule_batch:ScheduleBatch.": "filter_batch(keep_indices) merge_batch(other)",
        "managers.req:": "ReqKvInfo.get_evicted_seqlen(sub_pool)",
        "mem_cache.kv.storage:": "KVStorage.retained_window_lengths",
    },
)

DIRECT_PATHS = (
    *_list_needs(
        "to keep pages that a direct device path may still write",
        {
            "disaggregation.base.conn:": "BaseKVManager.enable_deferred_decode_kv_release",
            "disaggregation.common.conn:": "CommonKVManager.is_abort_release_safe CommonKVManager.clear_deferred_abort_state "
            "CommonKVReceiver.abort_notified CommonKVReceiver.ensure_abort_notified CommonKVReceiver.bootstrap_infos",
            "disaggregation.decode:DecodeTransferQueue.": "enable_deferred_kv_release deferred_kv_release_timeout "
            "resolve_deferred_releases num_pending_deferred_releases",
            _DECODE_QUEUE: "transfer_queue",
            _SCHEDULER: "_record_scheduler_state_for_paused_engine",
        },
    ),
    *_list_needs(
        "to register the KV memory again after its release",
        dict.fromkeys((_PREFILL_QUEUE, _DECODE_QUEUE), "release_memory_occupation resume_memory_occupation"),
    ),
)

DIRECT_STAGES = _list_needs(
    "to keep such pages on all pipeline stages alike",
    {
        _SCHEDULER: "_pp_pd_get_decode_transferred_ids _pp_recv_pyobj_from_prev_stage "
        "process_decode_transfer_queue(release_rids) attn_tp_cpu_group",
        "disaggregation.decode:DecodeTransferQueue.": "_deferred_releases",
    },
)

STORAGE = (
    *RUNTIME,
    *_list_needs("to notice a new weight version", {_SCHEDULER: "record_weight_version_change"}),
    *_list_needs(
        "to store HiCache's pages",
        {
            "mem_cache.hicache_storage:HiCacheStorage.": "register_mem_pool_host register_mem_host_pool_v2 "
            "batch_exists batch_get_v1 batch_set_v1",
            "mem_cache.hicache_storage:HiCacheStorageConfig.": "extra_config dcp_size "
            "tp_rank tp_size pp_rank pp_size attn_cp_rank attn_cp_size",
            "mem_cache.pool_host.base:HostKVCache.": "size page_size layout dtype storage_format_tag start_layer clear",
            "mem_cache.pool_host.mha:MHATokenToKVPoolHost.": "kv_buffer layer_num target_layer_num head_num get_page_buffer_meta",
            "mem_cache.pool_host.mha:": "AsymmetricMHATokenToKVPoolHost",
            "configs.model_config:ModelConfig.": "get_total_num_kv_heads get_swa_num_kv_heads",
        },
    ),
    *_list_needs(
        "to identify a draft model",
        {
            "runtime_context:": "get_spec",
            "arg_groups.fields.spec:Spec.speculative_": "algorithm draft_model_path draft_model_revision "
            "draft_model_quantization draft_kv_cache_dtype",
        },
    ),
)

EXTRA_POOLS = _list_needs(
    "to store the pages of further host pools",
    {
        "mem_cache.hicache_storage:": "PoolTransferResult.restorable_prefix_pages PoolTransfer.hit_policy "
        "PoolHitPolicy.TRAILING_PAGES HiCacheStorage.batch_exists_v2 HiCacheStorage.batch_get_v2 HiCacheStorage.batch_set_v2",
        "mem_cache.pool_host.base:HostKVCache.": "get_data_page(flat) get_dummy_flat_data_page set_from_flat_data_page",
        "mem_cache.pool_host.mamba:MambaPoolHost.": "buffer_info conv_buffer temporal_buffer slot_state_buffers",
        "configs.hybrid_arch:": "mambaish_config",
    },
)

WEIGHT_FETCHES = (
    *RUNTIME,
    *_list_needs(
        "to load published weights",
        {
            "platforms.interface:": "SRTPlatform.get_weight_update_handlers",
            "managers.scheduler_components.weight_updater:PluginWeightUpdateContext.": "state runners",
            "model_executor.model_runner:ModelRunner.": "model",
            _PARALLEL: "tp_group",
        },
    ),
)


@cache
def require(needs: tuple[Need, ...]) -> None:
    """Raise ConfigError if the installed SGLang lacks the internals that ``needs`` lists. Successful checks are cached."""
    try:
        installed = version("sglang")
    except PackageNotFoundError:  # SGLang is not installed as a package, so it has no release to check.
        return
    check_engine("SGLang", installed, TESTED, needs)
