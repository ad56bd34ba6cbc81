"""The features that the API server offers."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place

if TYPE_CHECKING:
    from kvferry.workers.vllm.metrics import reporting
    from kvferry.workers.vllm.startup import server as server_hooks
    from kvferry.workers.vllm.startup import weight_status
else:
    weight_status = LateModule("kvferry.workers.vllm.startup.weight_status")
    reporting = LateModule("kvferry.workers.vllm.metrics.reporting")
    server_hooks = LateModule("kvferry.workers.vllm.startup.server")

_REQUIRES = (OptionalFeature.API_SERVER,)
_GENERATE = f"{names.ASYNC_LLM}generate(prompt, sampling_params)"
_REQUEST_HOOK = "a hook on each tokenized request"

CORE_CALLS = declare_needs("to call each engine core", {names.CORE_CLIENT: "core_engines _call_utility_async(engine)"})


def declare_flags(purpose: str, flags: str, since: str = "") -> tuple[Need, ...]:
    """Declare flags of ``vllm serve``, whose module has moved."""
    prefixes = [f"vllm.entrypoints.{package}.cli_args:FrontendArgs." for package in ("common", "launchers")]
    return tuple(Need(" | ".join(prefix + flag for prefix in prefixes), purpose, since=since) for flag in flags.split())


API_SERVER = Feature(
    OptionalFeature.API_SERVER,
    without="Routers see only which features you have left out, and not those that turn off later. They treat the instance as "
    "one "
    "without the plug-in. With several API servers, an abort or a lookup of a stored response reaches only one.",
    parts=(
        # The plug-in installs this patch itself, because it is the one that waits for the configuration.
        Part(
            Place.LAUNCHER,
            patches=(
                Patch(
                    "vllm.entrypoints.launchers.app:init_entrypoints_middleware(args, app)",
                    "to add middleware and routes behind the API key",
                    "endpoint plug-ins that load without `VLLM_PLUGINS`",
                ),
            ),
        ),
        Part(
            Place.API_SERVER,
            needs=(
                *declare_needs(
                    "to make several API servers act as one",
                    {
                        names.ASYNC_LLM: "engine_core vllm_config",
                        names.CORE_CLIENT: "client_count",
                        f"{names.RESPONSES}serving:OpenAIServingResponses.": "enable_store response_store",
                    },
                ),
                *declare_flags("to tell whether the server calls tools", "tool_server"),
                *declare_needs(
                    "to find the engine",
                    {names.APP_STATE: "args engine_client openai_serving_responses server"},
                    is_optional=True,
                ),
            ),
        ),
    ),
)

CLEAN_EXIT = Feature(
    OptionalFeature.CLEAN_EXIT,
    without="The API server may stay up after its engine has exited.",
    requires=_REQUIRES,
    parts=(
        Part(
            Place.API_SERVER,
            needs=declare_needs("to notice that the engine has exited", {names.CORE_CLIENT: "ensure_alive"}),
            patches=(
                Patch(f"{names.CORE_CLIENT}_call_utility_async", "to fail calls to an engine that has exited", "a fix in vLLM"),
            ),
            start=server_hooks.start_clean_exit,
        ),
    ),
)

HIT_COUNTS = Feature(
    OptionalFeature.HIT_COUNTS,
    without="Without a hand-off, cache misses get a cause only with `--enable-prompt-tokens-details` and a usage.",
    requires=_REQUIRES,
    parts=(
        Part(
            Place.API_SERVER,
            needs=declare_needs(
                "to read a prompt's cached tokens",
                {
                    "vllm.outputs:RequestOutput.": "num_cached_tokens outputs prompt_token_ids",
                    "vllm.outputs:CompletionOutput.": "token_ids",
                },
            ),
            patches=(Patch(_GENERATE, "to read a prompt's cached tokens", "a response header with that count"),),
            start=server_hooks.start_hit_counts,
        ),
    ),
)

TOKENIZE_TIME = Feature(
    OptionalFeature.TOKENIZE_TIME,
    without="Routers cannot tell how much of the time to the first token goes into tokenizing.",
    requires=_REQUIRES,
    parts=(
        Part(
            Place.API_SERVER,
            patches=(Patch(_GENERATE, "to time the tokenizer", _REQUEST_HOOK),),
            start=server_hooks.start_tokenize_time,
        ),
    ),
)

RESPONSE_WEIGHTS = Feature(
    OptionalFeature.RESPONSE_WEIGHTS,
    without="Only responses that can fail over name their weights.",
    requires=(OptionalFeature.API_SERVER, OptionalFeature.WEIGHT_STATUS),
    needs=declare_needs(
        "to name the weights behind a response",
        {names.SAMPLING: "extra_args", "vllm.outputs:RequestOutput.": "kv_transfer_params"},
    ),
    parts=(
        Part(Place.SCHEDULER, start=weight_status.collect_names),
        Part(
            Place.API_SERVER,
            patches=(Patch(_GENERATE, "to ask the scheduler for a request's weights", "a connector's fields in a response"),),
            start=server_hooks.start_response_weights,
        ),
    ),
)

LIVENESS = Feature(
    OptionalFeature.LIVENESS,
    without="`/health` succeeds although the engine is hung, so no probe restarts it.",
    requires=_REQUIRES,
    needs=declare_needs(
        "to notice a hung engine", {"vllm.envs:": "VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", names.CORE: "is_scheduler_paused"}
    ),
    parts=(Part(Place.API_SERVER, CORE_CALLS, start=server_hooks.start_liveness),),
)

ADAPTER_RECEIPTS = Feature(
    OptionalFeature.ADAPTER_RECEIPTS,
    without="A router that restarts without a shared directory cannot learn from this instance which adapters routers have "
    "loaded.",
    requires=_REQUIRES,
    parts=(Part(Place.API_SERVER, start=server_hooks.start_adapter_receipts),),
)

WANTED_WEIGHTS = Feature(
    OptionalFeature.WANTED_WEIGHTS,
    without="A router that restarts without a shared directory cannot learn here which weights are wanted, and `kvferry weights` "
    "cannot check a checkpoint before it is loaded.",
    requires=_REQUIRES,
    parts=(Part(Place.API_SERVER, start=server_hooks.start_wanted_weights),),
)

BATCH_SIZE = Feature(
    OptionalFeature.BATCH_SIZE,
    without="Routers estimate the size of the batch from the engine's metrics.",
    requires=_REQUIRES,
    needs=declare_needs(
        "to describe the batch",
        {
            "vllm.config:SchedulerConfig.": "max_num_seqs max_num_active_seqs",
            names.ASYNC_LLM: "output_processor",
            names.CORE_CLIENT: "engine_ranks_managed",
            names.OUTPUT_PROCESSOR: "request_states",
            names.REQUEST_STATE: "detokenizer",
            "vllm.v1.engine.detokenizer:": "IncrementalDetokenizer.num_output_tokens",
        },
    ),
    parts=(Part(Place.API_SERVER, start=server_hooks.start_batch_size),),
)

STEP_TIMES = Feature(
    OptionalFeature.STEP_TIMES,
    without="Routers estimate the engine's speed from its metrics and responses, and know few of its settings.",
    requires=_REQUIRES,
    needs=(
        *declare_needs(
            "to describe each step",
            {
                names.STEP: "scheduled_cached_reqs scheduled_new_reqs scheduled_spec_decode_tokens",
                "vllm.v1.core.sched.output:CachedRequestData.": "req_ids num_computed_tokens",
                "vllm.v1.core.sched.output:NewRequestData.": "req_id num_computed_tokens",
                "vllm.lora.request:LoRARequest.": "lora_name",
                names.STATUS: "RUNNING",
                "vllm.v1.engine.core:": "EngineCore",
            },
        ),
        *declare_needs(
            "to report the settings that affect speed",
            {
                names.CONFIG: "compilation_config",
                names.MODEL_CONFIG: "enforce_eager max_model_len",
                names.PARALLEL_CONFIG: "enable_expert_parallel",
                "vllm.config:": "CompilationConfig.cudagraph_mode LoRAConfig.max_loras SchedulerConfig.max_num_seqs",
                "vllm.config:SpeculativeConfig.": "method num_speculative_tokens",
            },
        ),
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                Patch(
                    f"{names.CORE}kvferry_get_steps",
                    "to answer the API server",
                    "RPCs that a connector can register",
                    is_optional=True,
                ),
            ),
            start=reporting.start_in_scheduler,
        ),
        Part(Place.API_SERVER, CORE_CALLS, start=reporting.start_in_server),
    ),
)

BARE_PREFILLS = Feature(
    OptionalFeature.BARE_PREFILLS,
    without="vLLM detokenizes the prefill response that the router discards.",
    requires=_REQUIRES,
    needs=declare_needs(
        "to skip a prefill's output",
        {names.SAMPLING: "detokenize stop", f"{names.RESPONSES}protocol:ResponsesRequest.": "instructions tools tool_choice"},
    ),
    parts=(
        Part(
            Place.API_SERVER,
            patches=(Patch(_GENERATE, "to skip a prefill's output", _REQUEST_HOOK),),
            start=server_hooks.start_bare_prefills,
        ),
    ),
)

RENDERING = Feature(
    OptionalFeature.RENDERING,
    without="The router estimates the cached prefixes of Messages and Responses requests.",
    requires=_REQUIRES,
    needs=(
        *declare_needs(
            "to give routers the tokens and the adapter of a request",
            {
                "vllm.entrypoints.scale_out.render.serving:ServingRender.render_": "completion_request chat_request "
                "messages_request responses_request",
                "vllm.entrypoints.scale_out.token_in_token_out.protocol:": "GenerateRequest.token_ids",
                "vllm.entrypoints.openai.models.serving:": "OpenAIServingModels.lora_requests",
            },
        ),
        *declare_needs(
            "to find the handlers",
            {names.APP_STATE: "serving_render openai_serving_chat openai_serving_models"},
            is_optional=True,
        ),
    ),
    parts=(Part(Place.API_SERVER, start=server_hooks.start_rendering),),
)
