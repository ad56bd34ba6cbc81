"""The core of the SGLang adapter: the patches that add a transfer backend, and those without which output could be wrong.

None can be switched off. A server refuses to start if it needs one that does not fit.
"""

from __future__ import annotations

from kvferry.workers.features.declarations import EngineAdapter, Part, Patch
from kvferry.workers.sglang.checks import needs
from kvferry.workers.sglang.checks.needs import DECODE_QUEUE, PREFILL_QUEUE, RADIX_CACHE, REQUEST, RETIRER, SCHEDULER, TOKENIZER
from kvferry.workers.sglang.checks.places import Place


def declare_patches(reason: str, targets: dict[str, str], *, replacement: str) -> tuple[Patch, ...]:
    """Return a patch for each of the space-separated names after each prefix, which is relative to ``sglang.srt``."""
    return tuple(Patch(need.name, reason, replacement) for need in needs.list_names(reason, targets))


QUEUE_PATCHES = declare_patches(
    "to find the scheduler and its KV tensors",
    {PREFILL_QUEUE: "_init_kv_manager", DECODE_QUEUE: "_init_kv_manager"},
    replacement="a hook that gives plugins a scheduler's KV pools",
)

_IDENTITY_PATCHES = (
    *declare_patches(
        "to keep the KV of different weights apart",
        {
            "model_executor.model_runner_components.weight_updater:WeightUpdater.": "update_weights_from_disk "
            "update_weights_from_ipc begin_weight_update end_weight_update"
        },
        replacement="a notification of weight updates",
    ),
    *declare_patches(
        "to keep the weights identified after an update that has failed or was repeated",
        {needs.WEIGHT_MANAGER: needs.UPDATE_CALLS},
        replacement="a notification of weight updates",
    ),
    *declare_patches(
        "to key KV by the content of its LoRA adapter",
        {SCHEDULER: "_add_request_to_queue"},
        replacement="cache keys that identify an adapter across servers",
    ),
)

_PARTS = (
    Part(
        Place.REGISTRATION,
        needs.PLUGIN,
        declare_patches(
            "to learn whether the server uses kvferry",
            {"server_args:ServerArgs.": "resolve_once"},
            replacement="a plugin entry point that gets the configuration",
        ),
    ),
    Part(
        Place.ANY_USE,
        needs.CONFIGURATION,
        declare_patches(
            "to add the route that reports features, and to start those of the API server",
            {TOKENIZER: "__init__"},
            replacement="a start-up hook of the API server",
        ),
    ),
    Part(
        Place.RAY,
        needs.list_names("to load the plugin in Ray's actors", {"plugins:": "load_plugins"}),
        (
            Patch(
                "sglang.srt.server_args:ServerArgs._kvferry_plugin_loader",
                "to load the plugin in the schedulers, with `--use-ray`",
                "a Ray actor that loads plugins",
                is_optional=True,
            ),
        ),
    ),
    Part(
        Place.BACKEND,
        needs.BACKEND_CLASSES,
        QUEUE_PATCHES
        + declare_patches(
            "to add the transfer backend",
            {"disaggregation.utils:": "TransferBackend._missing_ get_kv_class"},
            replacement="a registry of transfer backends",
        ),
    ),
    Part(
        Place.POOL,
        needs.POOL,
        declare_patches(
            "to announce a plain server, and to start the features of its schedulers",
            {SCHEDULER: "init_disaggregation"},
            replacement="a start-up hook of the scheduler",
        ),
    ),
    Part(
        Place.HTTP_SERVER,
        needs.HTTP_SERVER,
        declare_patches(
            "to announce features and a shutdown in health checks",
            {"entrypoints.http_server:": "app.router.middleware_stack"},
            replacement="an option that adds middleware",
        ),
    ),
    Part(
        Place.SCHEDULER,
        needs.HANDOFFS,
        _IDENTITY_PATCHES
        + declare_patches(
            "to refuse KV of other tokens or another adapter",
            {PREFILL_QUEUE: "create_sender", DECODE_QUEUE: "_create_receiver_and_enqueue"},
            replacement="the request as an argument of senders and receivers",
        ),
    ),
    Part(Place.CACHE_GROUPS, needs.STATES),
    Part(
        Place.STATES,
        needs.STEPS,
        declare_patches(
            "to keep a retracted request from applying a token to its state twice",
            {SCHEDULER: "update_running_batch"},
            replacement="a retraction that waits for the step in flight",
        ),
    ),
    Part(
        Place.DFLASH,
        needs.DFLASH,
        declare_patches(
            "to allow a DFLASH drafter's ring and corrector",
            {"speculative.": "dflash_draft_ring:draft_kv_ring_unsupported_reason domino_corrector:check_corrector_pd_transfer"},
            replacement="transfer backends that declare which states they send",
        ),
    ),
    Part(Place.PIPELINE, needs.PIPELINE),
    Part(
        Place.DIRECT_PATH,
        needs.DIRECT_PATHS,
        declare_patches(
            "to keep pages for as long as a failed transfer can write them",
            {
                "disaggregation.decode:DecodeTransferQueue.": "enable_deferred_kv_release deferred_kv_release_timeout",
                SCHEDULER: "_record_scheduler_state_for_paused_engine",
            },
            replacement="deferred releases that the backend controls",
        ),
    ),
    Part(
        Place.DIRECT_PIPELINE,
        needs.DIRECT_STAGES,
        declare_patches(
            "to free a failed transfer's pages on all stages together",
            {SCHEDULER: "_pp_recv_pyobj_from_prev_stage _pp_pd_get_decode_transferred_ids process_decode_transfer_queue"},
            replacement="a consensus of the stages on deferred releases",
        ),
    ),
    Part(
        Place.ROUTED_EXPERTS,
        needs.ROUTED_EXPERTS,
        declare_patches(
            "to return the right experts after a HiCache hit or a retraction",
            {
                SCHEDULER: "_add_request_to_queue",
                RETIRER: "retract",
                RADIX_CACHE: "init_load_back checkpoint",
                REQUEST: "init_next_round_input _compute_max_prefix_len",
                "managers.scheduler_components.batch_result_processor:": "SchedulerBatchResultProcessor."
                "_maybe_collect_routed_experts",
            },
            replacement="routed experts that are saved and loaded with their KV",
        ),
    ),
    Part(Place.MANAGED_SIDECAR, needs.MANAGED_SIDECAR),
    Part(
        Place.STORE,
        needs.STORAGE,
        _IDENTITY_PATCHES
        + declare_patches(
            "to use the store again once new weights are named and the cache is flushed",
            {SCHEDULER: "record_weight_version_change", "mem_cache.pool_host.base:HostKVCache.": "clear"},
            replacement="a notification of weight updates",
        ),
    ),
    Part(Place.HYBRID_STORE, needs.EXTRA_POOLS),
    Part(
        Place.WEIGHT_FETCH,
        needs.WEIGHT_FETCHES,
        declare_patches(
            "to register the weight update handler `kvferry`, on any server",
            {"platforms.interface:SRTPlatform.": "get_weight_update_handlers"},
            replacement="a registry of weight update handlers",
        ),
    ),
)

CORE = EngineAdapter("SGLang", "sglang", needs.TESTED, core=_PARTS, features=())
