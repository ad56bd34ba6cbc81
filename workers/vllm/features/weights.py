"""The features that follow changes of the weights and adapters."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.features.server import CORE_CALLS

if TYPE_CHECKING:
    from kvferry.workers.vllm.startup import fixed_weights as fixed
    from kvferry.workers.vllm.startup import server as server_hooks
    from kvferry.workers.vllm.startup import weight_updates as updates
else:
    fixed = LateModule("kvferry.workers.vllm.startup.fixed_weights")
    updates = LateModule("kvferry.workers.vllm.startup.weight_updates")
    server_hooks = LateModule("kvferry.workers.vllm.startup.server")

_UPDATE_HOOK = "connector hooks before and after a change of weights"
_NAMING_HOOK = "a digest of the loaded weights and adapters"
_RPC_HOOK = "RPCs that a connector can register"
_RELOAD = f"{names.WORKER}reload_weights"
_RUNNER = "vllm.v1.worker.gpu.model_runner:GPUModelRunner."
_UPDATE_METHODS = (
    "reload_weights",
    "start_weight_update",
    "start_draft_weight_update",
    "update_weights",
    "finish_weight_update",
    "apply_model",
)

_IN_SCHEDULER = Part(
    Place.SCHEDULER,
    needs=declare_needs("to notice weight updates", {names.CORE: "vllm_config reset_encoder_cache"}),
    patches=(
        *(
            Patch(names.CORE + method, "to hold new requests until the ranks have checked their weights", _UPDATE_HOOK)
            for method in ("collective_rpc", "resume_scheduler", "add_lora")
        ),
        Patch(
            f"{names.POOL}reset_prefix_cache", "to check the weights and release held blocks", "a hook before every cache reset"
        ),
    ),
    start=updates.watch_engine_core,
    guard=fixed.guard_engine,
)

_IN_WORKER = Part(
    Place.WORKER,
    needs=declare_needs(
        "to identify weights and adapters",
        {
            names.WORKER_BASE: "get_model model_runner vllm_config",
            "vllm.config:": "ParallelConfig.enable_eplb ParallelConfig.enable_expert_parallel WeightTransferConfig.backend",
            "vllm.lora.worker_manager:WorkerLoRAManager.": "list_adapters lora_config",
            "vllm.lora.request:": "LoRARequest.lora_name",
            "vllm.v1.worker.lora_model_runner_mixin:": "LoRAModelRunnerMixin.lora_manager",
        },
    )
    + declare_needs(
        "to identify weights that are copied from a peer, which are otherwise refused",
        {
            "vllm.model_executor.model_loader.": "base_loader:get_bound_model_loader default_loader:DefaultModelLoader",
            names.WORKER: "model_share_engine.seed.state.attrs",
        },
        is_optional=True,
    ),
    patches=(
        Patch("vllm.lora.worker_manager:WorkerLoRAManager._load_adapter(lora_request)", "to hash what is loaded", _NAMING_HOOK),
        # Each model has its own class. The watcher raises an error at start-up if that lacks the method.
        Patch("vllm.model_executor.models:Model.load_weights", "to hash what is loaded", _NAMING_HOOK, is_optional=True),
        *(
            Patch(f"{names.WORKER}kvferry_{name}", "to name, fetch and query weights", _RPC_HOOK, is_optional=True)
            for name in ("set_weight_version", "fetch_weights", "load_checkpoint", "get_weight_status")
        ),
    ),
    start=updates.RankHooks,
    guard=fixed.guard_engine,
)

_IN_GPU_WORKER = Part(
    Place.GPU_WORKER,
    needs=(
        Need(
            f"{_RELOAD}(weights_iterator, weights_path, is_checkpoint_format) | {_RELOAD}(args, kwargs)",
            "to notice weight updates",
        ),
        *declare_needs(
            "to notice updates that bypass load_weights",
            {
                names.WORKER: "weight_transfer_engine",
                "vllm.distributed.weight_transfer.nccl_engine:": "NCCLWeightTransferEngine._plan>=0.34",
            },
        ),
        *declare_needs(
            "to load published weights into an MTP drafter",
            {
                _RUNNER: "draft_context>=0.36 get_draft_model>=0.36",
                "vllm.config:": "set_current_vllm_config>=0.36",
                "vllm.config:SpeculativeConfig.": "apply_draft_overrides>=0.36 prefill_context_kv_only>=0.36",
                "vllm.model_executor.model_loader.": "reload.inplace:reload_weights(model_config,load_config)>=0.36 "
                "utils:get_draft_load_config>=0.36",
            },
        ),
    ),
    patches=(
        Patch(
            f"{_RUNNER}reload_weights",
            "to load published weights into an MTP drafter",
            "a reload from tensors that includes the drafter",
            since="0.36",
        ),
        *(Patch(names.WORKER + method, "to notice weight updates", _UPDATE_HOOK) for method in _UPDATE_METHODS),
        Patch(f"{names.WORKER}reset_weights", "to notice weight updates", _UPDATE_HOOK, since="0.32"),
        Patch(f"{names.WORKER}compile_or_warm_up_model", "to take a first checksum of the parameters", _NAMING_HOOK),
        *(
            Patch(names.WORKER + method, "to avoid reading memory that is unmapped", "connector hooks around sleep")
            for method in ("sleep", "wake_up(tags)", "discard(tags)")
        ),
    ),
)

WEIGHT_UPDATES = Feature(
    OptionalFeature.WEIGHT_UPDATES,
    without="The engine starts only under `vllm serve`, and refuses each way in which weights can change: "
    "`VLLM_SERVER_DEV_MODE`, `--weight-transfer-config`, `--worker-extension-cls`, `--enable-sleep-mode` and `--enable-lora`. "
    "`--load-format model_share` needs a `weight_version`.",
    parts=(Part(Place.LAUNCHER, guard=fixed.guard_launcher), _IN_SCHEDULER, _IN_WORKER, _IN_GPU_WORKER),
)

_PAUSE_CALLS = declare_needs(
    "to pause for a router's update", {names.ASYNC_LLM: "is_paused pause_generation(mode,clear_cache) resume_generation"}
)

WEIGHT_STATUS = Feature(
    OptionalFeature.WEIGHT_STATUS,
    without="`/health` names no weight version and no failed update, after which a request can crash the engine. "
    "Routers cannot update the weights.",
    requires=(OptionalFeature.WEIGHT_UPDATES, OptionalFeature.API_SERVER),
    needs=declare_needs(
        "to refuse requests after a failed update",
        {
            names.CORE_PROCESS: "collective_rpc add_request is_scheduler_paused _send_finish_outputs_to_client",
            names.REQUEST: "client_index",
            names.ENGINE: "FinishReason.ERROR",
            "vllm.outputs:": "RequestError(code,message,retryable)>=0.32",
        },
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                Patch(f"{names.CORE}collective_rpc", "to notice that an update has ended or failed", _UPDATE_HOOK),
                Patch(f"{names.CORE}add_request", "to refuse requests after a failed update", "a hook that can refuse a request"),
                Patch(f"{names.CORE}kvferry_get_weight_status", "to answer the API server", _RPC_HOOK, is_optional=True),
                Patch(f"{names.CORE}kvferry_is_asleep", "to refuse an update during sleep", _RPC_HOOK, is_optional=True),
            ),
            needs=declare_needs(
                "to refuse an update during sleep",
                {names.CORE: "model_executor", "vllm.v1.executor.abstract:Executor.": "is_sleeping"},
            ),
            start=updates.serve_status,
        ),
        Part(Place.API_SERVER, (*CORE_CALLS, *_PAUSE_CALLS), start=server_hooks.start_weight_status),
    ),
)
