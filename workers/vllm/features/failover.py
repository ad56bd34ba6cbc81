"""The features that let a request continue on another instance."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.features.server import CORE_CALLS, declare_flags

if TYPE_CHECKING:
    from kvferry.workers.vllm.compat import shutdown
    from kvferry.workers.vllm.resume import core as resume_core
    from kvferry.workers.vllm.startup import server as server_hooks
else:
    shutdown = LateModule("kvferry.workers.vllm.compat.shutdown")
    resume_core = LateModule("kvferry.workers.vllm.resume.core")
    server_hooks = LateModule("kvferry.workers.vllm.startup.server")

_OUTPUT_HOOK = "requests that start with earlier output"
_DRAIN_HOOK = "a hook that runs before vLLM stops"
_DELAY = "to defer SIGTERM while routers need the instance"

SAMPLER_SETTINGS = declare_needs(
    "to tell whether two instances sample alike",
    {
        names.CONFIG: "reasoning_config structured_outputs_config watermark_config",
        names.MODEL_CONFIG: "get_vocab_size is_diffusion is_encoder_decoder logits_processors masked_token_ids>=0.35 "
        "return_sampling_mask",
        names.SAMPLING: "logprob_token_ids logprobs seed temperature thinking_token_budget",
        "vllm.config:ReasoningConfig.": "reasoning_start_token_ids reasoning_end_token_ids",
    },
)

ADDING_OUTPUT = declare_needs(
    "to give a request output that it has not sampled",
    {
        names.REQUEST: "append_output_token_ids client_index is_finished output_token_ids structured_output_request",
        names.SCHEDULER_INTERFACE: "update_from_output finish_requests",
        names.SCHEDULER: "requests structured_output_manager",
        f"{names.ENGINE}EngineCoreOutput.": "request_id new_token_ids finish_reason stop_reason kv_transfer_params",
        names.ENGINE: "EngineCoreOutputs.outputs",
        "vllm.v1.core.sched.output:": "NewRequestData.prefill_token_ids",
        "vllm.v1.structured_output:": "StructuredOutputManager.accept_tokens(request,new_token_ids)",
    },
)

_RESUMING = declare_needs(
    "to resume or refuse a request",
    {
        names.REQUEST: "prefill_stats",
        names.STATUS: "FINISHED_ABORTED WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR",
        names.ENGINE: "FinishReason.ABORT",
        names.MODEL_CONFIG: "rswa_window",
        "vllm.v1.structured_output.request:": "StructuredOutputRequest.grammar",
        "vllm.v1.outputs:": "ModelRunnerOutput.kv_connector_output",
        f"{names.CONNECTORS}v1.multi_connector:": "MultiKVConnectorWorkerMetadata.metadata",
    },
)

_RECORDING = (
    *declare_needs(
        "to record and replay output",
        {
            names.ASYNC_LLM: "output_processor renderer tokenizer",
            names.OUTPUT_PROCESSOR: "abort_requests(request_ids,internal) request_states tracing_enabled",
            names.REQUEST_STATE: "detokenizer external_req_id is_prefilling logprobs_processor max_tokens_param "
            "num_cached_tokens num_cache_creation_tokens parent_req prompt_len prompt_token_ids queue request_index "
            "sent_tokens_offset stream_interval",
            "vllm.v1.engine.output_processor:": "OutputProcessorOutput.request_outputs RequestOutputCollector.put",
            "vllm.v1.engine.detokenizer:IncrementalDetokenizer.": "num_output_tokens output_token_ids",
            "vllm.v1.engine.logprobs:LogprobsProcessor.": "logprobs prompt_logprobs",
            "vllm.v1.engine.parallel_sampling:ParentRequest.": "n output_aggregator",
            "vllm.v1.engine.exceptions:": "EngineDeadError",
            names.ENGINE: "EngineCoreRequest.abort_immediately",
            "vllm.exceptions:": "GenerationError VLLMClientError",
            "vllm.logprobs:Logprob.": "decoded_token logprob rank",
            "vllm.outputs:": "STREAM_FINISHED CompletionOutput.token_ids RequestOutput.finished "
            "RequestOutput.num_cache_creation_tokens",
            "vllm.renderers.base:": "BaseRenderer.queue_mm_cache_invalidations>=0.33",
            "vllm.sampling_params:": "RequestOutputKind.DELTA",
            f"{names.RESPONSES}protocol:ResponsesResponse.": "id created_at output",
        },
    ),
    *declare_needs(
        "to compare and adopt another instance's settings",
        {
            names.SAMPLING: "_all_stop_token_ids _eos_token_id all_stop_token_ids eos_token_id frequency_penalty max_tokens "
            "min_p n output_kind presence_penalty prompt_logprobs repetition_penalty skip_special_tokens stop_token_ids "
            "structured_outputs top_k top_p watermarking",
            "vllm.sampling_params:": "StructuredOutputsParams._backend",
            names.MODEL_CONFIG: "logprobs_mode use_fp64_gumbel",
            "vllm.config:StructuredOutputsConfig.": "backend disable_additional_properties disable_any_whitespace "
            "enable_in_reasoning reasoning_parser",
            "vllm.config.watermarking:WatermarkConfig.": "algorithm alpha context_width deduplicate_contexts "
            "deduplicate_contexts_max_history key prf",
            "vllm.entrypoints.openai.chat_completion.protocol:ChatCompletionRequest.": "chat_template_kwargs tool_choice tools",
        },
    ),
    *declare_flags(
        "to compare parsers", "default_chat_template_kwargs return_tokens_as_token_ids tool_call_parser tool_strict_level"
    ),
    *declare_needs(
        "to pass an error's status on", {"vllm.exceptions:GenerationError.": "http_status status_code"}, is_optional=True
    ),
)

FAILOVER = Feature(
    OptionalFeature.FAILOVER,
    without="Requests have no trail, so they do not move, and only plain text fails over.",
    requires=(OptionalFeature.API_SERVER,),
    needs=(*SAMPLER_SETTINGS, *ADDING_OUTPUT, *_RESUMING),
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                Patch(
                    f"{names.SCHEDULER}update_from_output",
                    "to name the weights behind each token, and to end a request that cannot resume",
                    "a connector hook on a step's outputs",
                ),
            ),
            start=resume_core.start,
        ),
        Part(
            Place.API_SERVER,
            needs=_RECORDING,
            patches=(
                Patch(
                    f"{names.ASYNC_LLM}generate(prompt, sampling_params, request_id)", "to record and replay output", _OUTPUT_HOOK
                ),
                Patch(f"{names.CORE_CLIENT}add_request_async(request)", "to record and replay output", _OUTPUT_HOOK),
                Patch(
                    f"{names.OUTPUT_PROCESSOR}process_outputs",
                    "to read the scheduler's reports",
                    "a connector's data in each output",
                ),
            ),
            start=server_hooks.start_failover,
        ),
    ),
)

_BATCH = declare_needs(
    "to see the room in the batch",
    {names.SCHEDULER: "kv_cache_manager max_num_running_reqs max_num_active_reqs running", names.STATUS: "RUNNING WAITING"},
)

MOVES_WITH_KV = Feature(
    OptionalFeature.MOVES_WITH_KV,
    without="The KV of a request that moves may be computed again, and routers move no requests from here to balance the load.",
    requires=(OptionalFeature.FAILOVER,),
    needs=(
        *_BATCH,
        *declare_needs(
            "to hand off the KV of a request that is still running",
            {
                names.SCHEDULER: "waiting kv_holding_waiting async_kv_waiting>=0.34 "
                "_preempt_request(request,timestamp,drop_stale_output)",
                "vllm.v1.core.sched.request_queue:RequestQueue.": "prepend_request remove_requests",
                names.REQUEST: "arrival_time num_in_flight_tokens priority",
                names.CACHE_MANAGER: "coordinator",
                "vllm.v1.core.kv_cache_coordinator:": "KVCacheCoordinator.single_type_managers",
                f"{names.MANAGERS}SlidingWindowManager.": "block_pool kv_cache_group_id num_cached_block req_to_blocks",
                names.MANAGERS: "MambaManager.cache_blocks_on_free>=0.35",
                names.POOL: "cache_full_blocks(num_cached_blocks,num_full_blocks,block_size,block_mask)",
            },
        ),
        Need(f"{names.SCHEDULER}skipped_waiting", "to run in earlier releases", is_optional=True),
    ),
    parts=(Part(Place.SCHEDULER, start=resume_core.start_handoffs),),
)

MOVE_ADMISSION = Feature(
    OptionalFeature.MOVE_ADMISSION,
    without="The instance accepts every move, and the routers divide the room that it last reported.",
    requires=(OptionalFeature.FAILOVER,),
    needs=(
        *_BATCH,
        *declare_needs(
            "to refuse a move for which there is no room",
            {
                names.SCHEDULER: "_request_remaining_blocks(request)",
                names.CACHE_MANAGER: "block_pool",
                names.POOL: "get_num_free_blocks",
            },
        ),
    ),
    parts=(Part(Place.SCHEDULER, start=resume_core.start_admission),),
)

_STOPPING = CORE_CALLS + declare_needs(
    "to stop once routers no longer need the instance",
    {
        names.ASYNC_LLM: "errored output_processor shutdown",
        names.OUTPUT_PROCESSOR: "abort_requests(request_ids,internal) request_states",
    },
)

MOVES_AT_SHUTDOWN = Feature(
    OptionalFeature.MOVES_AT_SHUTDOWN,
    without="vLLM handles SIGTERM itself, and may exit before its requests have moved and peers have its store.",
    requires=(OptionalFeature.API_SERVER,),
    parts=(
        Part(
            Place.LAUNCHER,
            needs=(Need("vllm.entrypoints.launchers.dp_supervisor:DPSupervisor.args", _DELAY),),
            patches=(
                Patch("vllm.entrypoints.launchers.api_server.entry:setup_server", _DELAY, _DRAIN_HOOK),
                Patch("vllm.entrypoints.cli.serve:setup_server", _DELAY, _DRAIN_HOOK),
                Patch("vllm.entrypoints.launchers.dp_supervisor:DPSupervisor._start_children", _DELAY, _DRAIN_HOOK),
                Patch("vllm.v1.engine.coordinator:DPCoordinatorProc.run_coordinator", _DELAY, _DRAIN_HOOK),
                Patch("vllm.distributed.eplb.policy_process:EplbPolicyProcess.__init__", _DELAY, _DRAIN_HOOK, since="0.35"),
            ),
            start=shutdown.guard_launchers,
        ),
        Part(
            Place.API_SERVER,
            needs=_STOPPING,
            patches=(Patch(f"{names.ASYNC_LLM}shutdown", "to let the engine's processes stop", _DRAIN_HOOK),),
            start=server_hooks.DelayedShutdown,
        ),
        Part(
            Place.SCHEDULER,
            needs=declare_needs(
                "to wait for hand-offs", {names.CORE: "scheduler", names.SCHEDULER: "requests", names.REQUEST: "is_finished"}
            ),
            patches=(
                Patch(f"{names.CORE_PROCESS}run_busy_loop", _DELAY, _DRAIN_HOOK),
                Patch(f"{names.CORE_PROCESS}kvferry_has_handoffs", "to wait for hand-offs", _DRAIN_HOOK, is_optional=True),
            ),
            start=shutdown.guard_engine_core,
        ),
        Part(
            Place.WORKER,
            needs=(Need("vllm.v1.executor.multiproc_executor:WorkerProc", _DELAY),),
            start=shutdown.guard_worker,
        ),
    ),
)
