"""The features that make hand-offs and loads faster or cheaper."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.features.failover import ADDING_OUTPUT, SAMPLER_SETTINGS

if TYPE_CHECKING:
    from kvferry.workers.vllm.first_token import rank as first_token_rank
    from kvferry.workers.vllm.first_token import scheduler as first_token_scheduler
    from kvferry.workers.vllm.startup import handoffs as handoff_hooks
else:
    first_token_rank = LateModule("kvferry.workers.vllm.first_token.rank")
    first_token_scheduler = LateModule("kvferry.workers.vllm.first_token.scheduler")
    handoff_hooks = LateModule("kvferry.workers.vllm.startup.handoffs")

_HANDOFF_HOOK = "a hand-off that includes the sampled token"
_WAKE_HOOK = "a way for a connector to wake an idle engine"
_BLOCK = "to block instead of spinning"
_QUEUES = "vllm.distributed.device_communicators.shm_broadcast:"

LOAD_RESERVE = Feature(
    OptionalFeature.LOAD_RESERVE,
    without="The engine refuses a model with sliding-window or chunked attention, "
    "because loads could fill its cache so that none of them can run.",
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                Patch(
                    f"{names.SCHEDULER}_inflight_prefill_reserved_blocks",
                    "to keep the blocks free that a loaded request needs to run",
                    "a connector hook that reserves blocks",
                ),
            ),
            start=handoff_hooks.start_reserve,
            guard=handoff_hooks.guard_reserve,
        ),
    ),
)

LOAD_OVERLAP = Feature(
    OptionalFeature.LOAD_OVERLAP,
    without="A load into a GPU waits for the step in flight.",
    needs=declare_needs(
        "to tell which blocks a running step may use",
        {
            names.SCHEDULER: "defer_async_loads>=0.33 defer_block_free processed_step_seq sched_step_seq",
            names.STEP: "new_block_ids_to_zero",
        },
    ),
    parts=(Part(Place.SCHEDULER, start=handoff_hooks.start_overlap),),
)

_EMITTING = declare_needs(
    "to emit a prefill instance's first token",
    {
        names.SCHEDULER: "kv_cache_manager max_model_len",
        names.CACHE_MANAGER: "cache_blocks(request,num_computed_tokens)",
        names.REQUEST: "events get_finished_reason record_event stop_reason take_events take_prefill_stats",
        names.SAMPLING: "trace_decode_token_ids",
        names.ENGINE: "EngineCoreEventType.SCHEDULED EngineCoreOutputs.timestamp",
        f"{names.ENGINE}EngineCoreOutput.": "events prefill_stats trace_headers",
        "vllm.v1.core.sched.utils:": "check_stop(request,max_model_len)",
        "vllm.v1.structured_output.request:StructuredOutputRequest.": "reasoning_ended reasoning_parser_kwargs",
    },
)

FIRST_TOKEN = Feature(
    OptionalFeature.FIRST_TOKEN,
    without="The decode instance samples the first token again, which takes one more step.",
    requires=(OptionalFeature.LOAD_RESERVE,),  # The token's KV may need another block.
    needs=(*SAMPLER_SETTINGS, Need(f"{names.MODEL_CONFIG}runner_type", "to tell whether the model generates")),
    parts=(
        Part(
            Place.SCHEDULER,
            needs=(*ADDING_OUTPUT, *_EMITTING),
            patches=(
                Patch(f"{names.SCHEDULER}update_from_output", "to emit the token as soon as the KV has arrived", _HANDOFF_HOOK),
            ),
            start=first_token_scheduler.start,
            guard=first_token_scheduler.count_unused,
        ),
        Part(
            Place.WORKER,
            needs=declare_needs(
                "to read the sampled token",
                {names.WORKER_BASE: "model_runner", "vllm.v1.outputs:ModelRunnerOutput.": "req_ids sampled_token_ids"},
            ),
            patches=(
                # The runner's class depends on the platform, so the feature checks the object when it starts.
                Patch(
                    "vllm.v1.worker.gpu.model_runner:GPUModelRunner.sample_tokens",
                    "to send the token",
                    _HANDOFF_HOOK,
                    is_optional=True,
                ),
                Patch("vllm.v1.outputs:AsyncModelRunnerOutput.get_output", "to send the token", _HANDOFF_HOOK),
            ),
            start=first_token_rank.start,
        ),
        Part(
            Place.V1_RUNNER,
            needs=(
                *declare_needs(
                    "to start a request with a token",
                    {
                        "vllm.v1.worker.gpu_input_batch:CachedRequestState.": "req_id output_token_ids",
                    },
                ),
                Need("vllm.v1.worker.gpu_model_runner:GPUModelRunner.input_batch", "to find the batch", is_optional=True),
            ),
            patches=(
                Patch(
                    "vllm.v1.worker.gpu_input_batch:InputBatch.add_request", "to start a request with a token", "the V2 runner"
                ),
            ),
        ),
    ),
)

_QUEUE_PATCHES = (
    Patch(f"{_QUEUES}SpinCondition.busy_loop_s", _BLOCK, _WAKE_HOOK),
    Patch(f"{_QUEUES}SpinCondition.wait", _BLOCK, _WAKE_HOOK),
    Patch(f"{_QUEUES}MessageQueue.spin_until_readable", _BLOCK, _WAKE_HOOK, since="0.34"),
)

IDLE_WAITS = Feature(
    OptionalFeature.IDLE_WAITS,
    without="vLLM uses more CPU time while it waits for transfers.",
    needs=declare_needs(
        _BLOCK,
        {
            _QUEUES: "MessageQueue._spin_condition SpinCondition.last_read",
            "vllm.v1.executor.multiproc_executor:": "MultiprocExecutor.response_mqs WorkerProc.rpc_broadcast_mq",
        },
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            needs=declare_needs(
                _BLOCK, {names.CORE: "model_executor vllm_config", names.CORE_PROCESS: "input_queue _deferred_inputs>=0.34"}
            ),
            patches=(
                *_QUEUE_PATCHES,
                Patch(f"{names.CORE_PROCESS}_process_input_queue", "to pause between empty steps on CPUs", _WAKE_HOOK),
            ),
            start=handoff_hooks.IdleScheduler,
        ),
        Part(Place.WORKER, patches=_QUEUE_PATCHES, start=handoff_hooks.IdleRank),
    ),
)
