"""The features that arrange, report and audit the KV cache."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.features.server import CORE_CALLS

if TYPE_CHECKING:
    from kvferry.workers.vllm import nans, withdrawal
    from kvferry.workers.vllm.audit import hooks as audit_hooks
    from kvferry.workers.vllm.startup import cache as cache_hooks
    from kvferry.workers.vllm.startup import handoffs as handoff_hooks
    from kvferry.workers.vllm.startup import server as server_hooks
else:
    audit_hooks = LateModule("kvferry.workers.vllm.audit.hooks")
    cache_hooks = LateModule("kvferry.workers.vllm.startup.cache")
    handoff_hooks = LateModule("kvferry.workers.vllm.startup.handoffs")
    server_hooks = LateModule("kvferry.workers.vllm.startup.server")
    nans = LateModule("kvferry.workers.vllm.nans")
    withdrawal = LateModule("kvferry.workers.vllm.withdrawal")

_FOLLOW = "to follow the prefix cache"
_EVENT_HOOK = "a connector hook for KV events"
_MODEL = "vllm.model_executor.models.interfaces_base:VllmModelForTextGeneration."
_NAN_COUNT = "a count of NaN logits that is on by default"
_RESOLVE = "vllm.v1.attention.backends.utils:resolve_kv_cache_layout"

BLOCK_MAJOR_CACHE = Feature(
    OptionalFeature.BLOCK_MAJOR_CACHE,
    without="The cache on a GPU is layer-major, so a block takes one copy for each layer.",
    needs=(
        Need(
            f"{_RESOLVE}(vllm_config, layer_configs) | {_RESOLVE}(vllm_config, kv_cache_specs)",
            "to read the layers from the stack",
        ),
        *declare_needs(
            "to tell whether the layout only reorders pages",
            {
                f"{names.CACHES}AttentionSpec.": "block_stride_alignment dtype page_size_padded tokens_per_state",
                "vllm.config:": "AttentionConfig.hisparse_config CacheConfig.user_specified_block_size",
                "vllm.v1.kv_cache_layout:KVCacheLayout.": "BLHNC LBHNC",
            },
        ),
    ),
    parts=(Part(Place.CACHE_LAYOUT, start=cache_hooks.BlockMajorLayout),),
)

PAGE_TABLE_BUDGET = Feature(
    OptionalFeature.PAGE_TABLE_BUDGET,
    without="A rank assumes the minimum of spare GPU memory for page tables, so a large store may stay unpinned.",
    parts=(
        Part(
            Place.WORKER,
            (Need(f"{names.WORKER_BASE}model_runner", "to find the worker"),),
            start=handoff_hooks.set_page_table_budget,
        ),
        Part(
            Place.GPU_WORKER,
            declare_needs(
                "to see how much device memory is spare",
                {
                    names.WORKER: "init_snapshot requested_memory",
                    "vllm.utils.mem_utils:MemorySnapshot.": "free_memory total_memory",
                    "vllm.v1.worker.gpu.model_runner:": "GPUModelRunner.extensible_kv_cache>=0.34",
                    "vllm.v1.worker.extensible_kv_cache:": "ExtensibleKVCache.reserved_headroom_bytes>=0.34",
                },
            ),
        ),
    ),
)

_FEED_PATCHES = tuple(
    Patch(names.POOL + name, _FOLLOW, _EVENT_HOOK)
    for name in ("enable_kv_cache_events", "take_events", "reset_prefix_cache", "emit_cached_block_events")
)

CACHE_FEED = Feature(
    OptionalFeature.CACHE_FEED,
    without="The router sees the engine's prefix cache only if it publishes KV events.",
    requires=(OptionalFeature.API_SERVER,),
    # The API server checks the scheduler's names too, so that it announces no feed that the scheduler lacks.
    needs=(Need("vllm.v1.engine.core:EngineCore", _FOLLOW), *(patch.need for patch in _FEED_PATCHES)),
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                *_FEED_PATCHES,
                Patch(
                    names.CORE + "kvferry_request_cache_update",
                    "to answer the API server",
                    "RPCs that a connector can register",
                    is_optional=True,
                ),
            ),
            start=cache_hooks.start_feed,
        ),
        Part(Place.API_SERVER, CORE_CALLS, start=server_hooks.start_cache_feed),
    ),
)

AUDITS = Feature(
    OptionalFeature.AUDITS,
    without="The instance's KV cannot be audited.",
    needs=declare_needs(
        "to audit KV",
        {
            names.MODEL_CONFIG: "architectures get_total_num_hidden_layers get_vocab_size",
            "vllm.config:": "CacheConfig.use_replayssm SpeculativeConfig.num_speculative_tokens",
            names.CACHES: "MLAAttentionSpec.cache_dtype_str",
        },
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            needs=(
                *declare_needs("to audit KV", {names.REQUEST: "output_token_ids priority replay_start"}),
                *declare_needs(
                    "to describe the engine",
                    {"vllm.config:": "ModelConfig.enforce_eager ParallelConfig.enable_expert_parallel"},
                    is_optional=True,
                ),
            ),
            patches=(
                Patch(f"{names.POOL}reset_prefix_cache", "to release the blocks of audits", "a hook before every cache reset"),
            ),
            start=audit_hooks.AuditingScheduler,
        ),
        Part(
            Place.WORKER,
            needs=declare_needs(
                "to find a draft model's layers, and the tokens in a CPU's pages",
                {
                    names.WORKER_BASE: "model_runner.speculator.draft_attn_layer_names "
                    "model_runner.drafter._draft_attn_layer_names",
                    "vllm.model_executor.layers.attention.attention:": "Attention.impl.do_kv_cache_update",
                },
                is_optional=True,
            ),
            start=audit_hooks.RankHooks,
            guard=audit_hooks.DecliningRank,
        ),
    ),
)

_ZERO = "to clear NaNs from freed blocks"
_ZEROING_PATCHES = tuple(
    Patch(name, _ZERO, "a call that turns on the zeroing of new blocks")
    for name in (f"{names.SCHEDULER}needs_kv_cache_zeroing", f"{names.MANAGERS}SingleTypeKVCacheManager._record_new_block_ids")
)
_ZEROING_NEEDS = (
    *(patch.need for patch in _ZEROING_PATCHES),
    *declare_needs(
        _ZERO,
        {
            names.CORE: "collective_rpc",
            names.SCHEDULER: "kv_cache_manager",
            names.CACHE_MANAGER: "coordinator",
            names.MANAGERS: "FullAttentionManager",
            "vllm.v1.core.kv_cache_coordinator:": "KVCacheCoordinator.single_type_managers",
        },
    ),
)

WITHDRAWAL = Feature(
    OptionalFeature.WITHDRAWAL,
    without="Routers do not notice the instance's NaNs. After a withdrawal, it keeps its cached KV "
    "until it restarts, and shares no KV with the others.",
    requires=(OptionalFeature.API_SERVER,),
    needs=(
        Need("vllm.v1.engine.core:EngineCore", "to receive withdrawals"),
        *_ZEROING_NEEDS,
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            patches=(
                *_ZEROING_PATCHES,
                Patch(
                    f"{names.CORE}kvferry_exchange_withdrawals",
                    "to answer the API server",
                    "RPCs that a connector can register",
                    is_optional=True,
                ),
            ),
            start=withdrawal.WithdrawingScheduler,
        ),
        Part(
            Place.WORKER,
            needs=(
                Need(f"{names.WORKER_BASE}get_model", "to find the model"),
                Need(f"{names.WORKER_BASE}model_runner._init_kv_zero_meta", _ZERO, is_optional=True),
            ),
            patches=(
                Patch(f"{_MODEL}compute_logits", "to notice NaNs", _NAN_COUNT),
                Patch(f"{_MODEL}compute_logits_local", "to notice NaNs", _NAN_COUNT, is_optional=True),
            ),
            start=withdrawal.RankHooks,
        ),
        Part(Place.API_SERVER, CORE_CALLS, start=withdrawal.start_in_server),
    ),
)

_FLAG = "to name the requests with NaNs"
_RESTART = "to compute a request with NaNs again"

NAN_RECOVERY = Feature(
    OptionalFeature.NAN_RECOVERY,
    without="KV with NaNs is cached and handed off like any other. "
    "The instance writes to the store only if `KVFERRY_FEATURES` has left this feature out.",
    needs=(
        *_ZEROING_NEEDS,
        Need("vllm.v1.outputs:ModelRunnerOutput.num_nans_in_logits", _FLAG),
        *declare_needs(
            _RESTART,
            {
                "vllm.v1.engine.core:": "EngineCore",
                names.SCHEDULER: "running _preempt_request(request,timestamp,drop_stale_output)",
                names.CACHE_MANAGER: "get_block_ids",
                names.REQUEST: "drop_stale_output num_in_flight_tokens num_stale_output_tokens",
            },
        ),
    ),
    parts=(
        Part(
            Place.SCHEDULER,
            needs=(
                Need(f"{names.SCHEDULER}prev_step_scheduled_req_ids", _RESTART, is_optional=True),
                Need(f"{names.PARALLEL_CONFIG}distributed_executor_backend", "to tell whether the scheduler reaches all ranks"),
            ),
            patches=(
                *_ZEROING_PATCHES,
                Patch(f"{names.SCHEDULER}update_from_output", _RESTART, "a connector hook that can reject a step's output"),
            ),
            start=nans.NanRecovery,
        ),
        Part(
            Place.WORKER,
            needs=(
                Need(f"{names.MODEL_CONFIG}runner_type", "to tell whether the model generates"),
                Need(f"{names.WORKER_BASE}model_runner", _FLAG),
                Need("vllm.v1.worker.gpu.sample.output:SamplerOutput.num_nans", _FLAG),
                *declare_needs(_FLAG, {"vllm.v1.worker.gpu.input_batch:InputBatch.": "num_reqs query_start_loc"}),
                *declare_needs(
                    _FLAG,
                    {
                        "vllm.v1.worker.gpu_model_runner:GPUModelRunner.": "input_batch query_start_loc use_async_scheduling",
                        "vllm.v1.worker.gpu_input_batch:InputBatch.": "req_ids",
                        "vllm.v1.utils:CpuGpuBuffer.": "gpu",
                    },
                    is_optional=True,  # Only the V1 runner has these.
                ),
            ),
            patches=(
                # The runner's class depends on the platform, so the feature checks the object when it starts.
                Patch("vllm.v1.worker.gpu.model_runner:GPUModelRunner.sample", _FLAG, _NAN_COUNT, is_optional=True),
                Patch("vllm.v1.worker.gpu_model_runner:GPUModelRunner._bookkeeping_sync", _FLAG, _NAN_COUNT, is_optional=True),
                Patch(
                    f"{names.WORKER_BASE}kvferry_find_bad_blocks",
                    "to search blocks for NaNs",
                    "RPCs that a connector can register",
                    is_optional=True,
                ),
            ),
            start=nans.start_in_rank,
            guard=nans.guard_rank,
        ),
    ),
)
