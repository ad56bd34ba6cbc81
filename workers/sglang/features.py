"""The features of the SGLang adapter. ``compat.subscriptions`` has the order in which they get a method that they share."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features.declarations import Feature, LateModule, Part
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.sglang.checks import needs
from kvferry.workers.sglang.checks.core import CORE, QUEUE_PATCHES, declare_patches
from kvferry.workers.sglang.checks.needs import DECODE_QUEUE, RADIX_CACHE, RETIRER, SCHEDULER, TOKENIZER
from kvferry.workers.sglang.checks.places import Place

if TYPE_CHECKING:
    from kvferry.workers.sglang.startup import process, scheduler, server
else:
    process = LateModule("kvferry.workers.sglang.startup.process")
    scheduler = LateModule("kvferry.workers.sglang.startup.scheduler")
    server = LateModule("kvferry.workers.sglang.startup.server")

_MESSAGES = "messages of plugins between the API server and the schedulers"
_LEASES = "a way to keep a request's pages allocated"
_RESUMPTION = "requests that start with earlier output"

_FAILOVER = Feature(
    OptionalFeature.FAILOVER,
    without="No request moves, and only plain text fails over.",
    needs=needs.RESUME,
    parts=(
        Part(
            Place.TOKENIZER,
            patches=declare_patches(
                "to record, resume and abort a request under the ID that its client knows",
                {
                    TOKENIZER: "generate_request _send_one_request update_request_meta_info abort_request",
                    "managers.tokenizer_manager:ReqState.": "append_text",
                },
                replacement=_RESUMPTION,
            ),
            start=server.start_failover,
        ),
        Part(
            Place.RESPONSES,
            needs.RESPONSES,
            declare_patches(
                "to accept the model's name after a weight update from disk",
                {"entrypoints.openai.serving_responses:OpenAIServingResponses.": "_known_model_names"},
                replacement="a served name that survives weight updates",
            ),
        ),
        Part(
            Place.SCHEDULER,
            patches=declare_patches(
                "to restore earlier output, and to report the weights behind each token",
                {
                    SCHEDULER: "_add_request_to_queue update_running_batch",
                    DECODE_QUEUE: "_create_receiver_and_enqueue",
                    "managers.scheduler_components.output_streamer:SchedulerOutputStreamer.": "stream_output "
                    "has_additional_customized_info build_additional_customized_info",
                },
                replacement=_RESUMPTION,
            ),
            start=scheduler.start_failover,
        ),
        Part(
            Place.PLAIN,
            needs.PLAIN_RESUME,
            declare_patches("to report the weights behind a prefill", {SCHEDULER: "run_batch"}, replacement=_RESUMPTION),
            start=scheduler.start_plain_failover,
        ),
    ),
)

_MOVE_ADMISSION = Feature(
    OptionalFeature.MOVE_ADMISSION,
    without="A request can move to an instance that has no room for it, and then waits there.",
    requires=(OptionalFeature.FAILOVER,),
    parts=(
        Part(Place.DECODE, needs.ROOM, start=scheduler.start_move_admission),
        Part(Place.PLAIN, needs.ROOM, start=scheduler.start_move_admission),
    ),
)

_MOVES_WITH_KV = Feature(
    OptionalFeature.MOVES_WITH_KV,
    without="The KV of a request that moves is recomputed, or loaded from the store.",
    requires=(OptionalFeature.FAILOVER,),
    needs=needs.MOVES,
    parts=(
        Part(
            Place.TOKENIZER,
            patches=declare_patches("to receive offers of KV", {TOKENIZER: "_result_dispatcher"}, replacement=_MESSAGES),
            start=server.start_moves,
        ),
        Part(
            Place.DECODE,
            patches=(
                *declare_patches("to receive orders to offer KV", {SCHEDULER: "process_input_requests"}, replacement=_MESSAGES),
                *declare_patches(
                    "to keep offered pages while memory allows",
                    {RETIRER: "release retract", DECODE_QUEUE: "request_lists", SCHEDULER: "update_running_batch"},
                    replacement=_LEASES,
                ),
                *declare_patches(
                    "to receive KV from another decode instance",
                    {DECODE_QUEUE: "_create_receiver_and_enqueue _resolve_prefill_dp_rank"},
                    replacement="a choice of receiver for each request",
                ),
            ),
            start=scheduler.start_moves,
        ),
        Part(
            Place.WINDOWS,
            needs.WINDOW_MOVES,
            declare_patches(
                "to keep an offered window", {"managers.schedule_batch:ScheduleBatch.": "_evict_swa"}, replacement=_LEASES
            ),
        ),
        Part(
            Place.STATES,
            needs.STATE_MOVES,
            declare_patches(
                "to suspend a request while its state is offered",
                {SCHEDULER: "process_input_requests get_new_prebuilt_batch is_fully_idle"},
                replacement="a way to pause one request",
            ),
        ),
    ),
)

_MOVES_AT_SHUTDOWN = Feature(
    OptionalFeature.MOVES_AT_SHUTDOWN,
    without="After SIGTERM, the store of a sidecar that SGLang has started is lost, and routers may take the exit for a crash.",
    parts=(
        Part(
            Place.ANY_USE,
            needs.SHUTDOWN,
            declare_patches(
                "to hand the store over after SIGTERM", {TOKENIZER: "sigterm_watchdog"}, replacement="a hook before a shutdown"
            ),
            start=process.start_moves_at_shutdown,
        ),
    ),
)

_AUDITS = Feature(
    OptionalFeature.AUDITS,
    without="Neither `kvferry verify` nor the continuous audit can check the instance's KV.",
    parts=(
        Part(
            Place.SCHEDULER,
            needs.STATES + needs.AUDIT,
            (
                *declare_patches(
                    "to find audited requests, and to read their KV and metadata when those are complete",
                    {
                        SCHEDULER: "_add_request_to_queue process_batch_result_disagg_prefill _get_new_prebuilt_batch",
                        "disaggregation.": "utils:MetadataBuffers.set_buf decode:DecodeTransferQueue._commit_transfer_to_req",
                    },
                    replacement="notifications of a request's progress",
                ),
                *declare_patches(
                    "to keep pages until they are read",
                    {SCHEDULER: "request_lists process_input_requests update_running_batch", RETIRER: "release retract"},
                    replacement=_LEASES,
                ),
                *declare_patches(
                    "to load a cached prompt from the store",
                    {"mem_cache.utils:": "storage_namespace_seed"},
                    replacement="a request option that skips the radix cache",
                ),
            ),
            start=scheduler.start_audits,
        ),
        Part(
            Place.STORED_STATES,
            needs.STORED_STATE_AUDIT,
            declare_patches(
                "to copy a state before a step overwrites it",
                {
                    SCHEDULER: "run_batch",
                    RADIX_CACHE: "checkpoint",
                    "model_executor.model_runner:ModelRunner.": "_maybe_execute_deferred_mamba_cow_and_clear",
                },
                replacement="notifications of cached and loaded states",
            ),
        ),
        Part(
            Place.PLAIN,
            needs.PLAIN_BUFFERS,
            declare_patches(
                "to read a prompt's KV before the first decode step",
                {SCHEDULER: "process_batch_result should_process_last_batch_early"},
                replacement="notifications of a request's progress",
            ),
        ),
        Part(Place.OTHER_BACKEND, needs.OTHER_BACKENDS, QUEUE_PATCHES, start=process.start_audits),
        Part(Place.AUDITED_SCHEDULER, needs.HANDOFFS),
    ),
)

_CACHE_FEED = Feature(
    OptionalFeature.CACHE_FEED,
    without="Routers need SGLang's KV events to know what the instance caches.",
    needs=needs.CACHE_FEED,
    parts=(
        Part(
            Place.BACKEND,
            patches=declare_patches(
                "to record KV events without publishing them",
                {"mem_cache.kv_cache_builder:": "build_kv_cache"},
                replacement="subscribers to KV events within the scheduler",
            ),
            start=process.start_cache_feed,
        ),
        Part(
            Place.HTTP_SERVER,
            patches=declare_patches("to receive cache changes", {TOKENIZER: "_result_dispatcher"}, replacement=_MESSAGES),
            start=server.start_cache_feed,
        ),
        Part(
            Place.SCHEDULER,
            patches=(
                *declare_patches("to receive subscriptions", {SCHEDULER: "process_input_requests"}, replacement=_MESSAGES),
                *declare_patches(
                    "to read KV events with their adapters' names",
                    {SCHEDULER: "_record_kv_event_lora_name", "mem_cache.base_prefix_cache:BasePrefixCache.": "take_events"},
                    replacement="subscribers to KV events within the scheduler",
                ),
            ),
            start=scheduler.start_cache_feed,
        ),
    ),
)

_WITHDRAWAL = Feature(
    OptionalFeature.WITHDRAWAL,
    without="Routers do not notice the instance's NaNs. After a withdrawal, it keeps its cached KV until it restarts.",
    needs=needs.WITHDRAWAL,
    parts=(
        Part(
            Place.HTTP_SERVER,
            patches=declare_patches("to receive the schedulers' state", {TOKENIZER: "_result_dispatcher"}, replacement=_MESSAGES),
            start=server.start_withdrawal,
        ),
        Part(
            Place.SCHEDULER,
            patches=(
                *declare_patches("to receive withdrawals", {SCHEDULER: "process_input_requests"}, replacement=_MESSAGES),
                *declare_patches(
                    "to notice NaNs", {"model_executor.model_runner:ModelRunner.": "forward"}, replacement="a count of NaN logits"
                ),
            ),
            start=scheduler.start_withdrawal,
        ),
    ),
)

_NAN_RECOVERY = Feature(
    OptionalFeature.NAN_RECOVERY,
    without="KV with NaNs stays in the instance's own cache. KV in a format that the store cannot check is not stored.",
    parts=(
        Part(
            Place.SCHEDULER,
            needs.STATES + needs.NAN_RECOVERY,
            declare_patches(
                "to keep KV with NaNs from later requests",
                {
                    SCHEDULER: "_add_request_to_queue run_batch process_batch_result",
                    "model_executor.model_runner:ModelRunner.": "forward",
                },
                replacement="a check of each request's logits, and the eviction of one prefix",
            ),
            start=scheduler.start_nan_recovery,
        ),
        Part(Place.PLAIN, needs.PLAIN_BUFFERS),
    ),
)

_FIRST_TOKEN = Feature(
    OptionalFeature.FIRST_TOKEN,
    without="The first token waits for the second, unless `--disaggregation-decode-first-token-stream` is `admission`.",
    parts=(Part(Place.BACKEND, needs.FIRST_TOKEN, start=process.start_first_token),),
)

_EARLY_SENDS = Feature(
    OptionalFeature.EARLY_SENDS,
    without="A prefix that HiCache loads is sent only after the forward pass.",
    parts=(
        Part(
            Place.HICACHE_PREFILL,
            needs.EARLY_SENDS,
            declare_patches(
                "to send a prefix once it is on the device",
                {SCHEDULER: "maybe_send_cached_prefix"},
                replacement="senders that get the events of HiCache's loads",
            ),
            start=scheduler.start_early_sends,
        ),
    ),
)

_PREFETCH_QUEUE = Feature(
    OptionalFeature.PREFETCH_QUEUE,
    without="Requests that wait evict each other's prefixes from HiCache's host pool, and recompute them.",
    parts=(
        Part(
            Place.STORE,
            needs.PREFETCH_QUEUE,
            declare_patches(
                "to start a prefetch when the host pool has room for it",
                {SCHEDULER: "_prefetch_kvcache _process_hicache_events", RADIX_CACHE: "check_prefetch_progress"},
                replacement="prefetches that wait for room, and keep it until their request is admitted",
            ),
            start=process.start_prefetch_queue,
        ),
    ),
)

_IDLE_WAITS = Feature(
    OptionalFeature.IDLE_WAITS,
    without="A scheduler that waits for hand-offs spins, and competes with the threads that move them.",
    parts=(
        Part(
            Place.SCHEDULER,
            needs.IDLE_WAITS,
            declare_patches(
                "to sleep until a hand-off ends",
                {SCHEDULER: "on_idle"},
                replacement="a file descriptor with which a backend wakes the scheduler",
            ),
            start=scheduler.start_idle_waits,
        ),
    ),
)

_TOKEN_CHECK = Feature(
    OptionalFeature.TOKEN_CHECK,
    without="A token ID outside the vocabulary crashes the scheduler, and that of each instance on which a router retries.",
    parts=(
        Part(
            Place.TOKENIZER,
            needs.TOKEN_CHECK,
            declare_patches(
                "to refuse an unknown token ID with status 400",
                {TOKENIZER: "_create_tokenized_object"},
                replacement="a check in SGLang",
            ),
            start=server.start_token_check,
        ),
    ),
)

_FAST_DISCONNECTS = Feature(
    OptionalFeature.FAST_DISCONNECTS,
    without="A request keeps its KV for up to 4 s after its client has left, unless `SGLANG_REQUEST_STATE_WAIT_TIMEOUT` is set.",
    parts=(
        Part(
            Place.BACKEND,
            patches=declare_patches(
                "to free KV soon after a client has left",
                {"managers.tokenizer_manager:": "_REQUEST_STATE_WAIT_TIMEOUT"},
                replacement="an abort at the moment of the disconnect",
            ),
            start=process.start_fast_disconnects,
        ),
    ),
)

_WEIGHT_STATUS = Feature(
    OptionalFeature.WEIGHT_STATUS,
    without="Routers keep choosing an instance whose weights are unidentified, although its hand-offs are refused. "
    "Only responses that can fail over name their weights.",
    parts=(
        Part(
            Place.BACKEND,
            needs.WEIGHT_STATUS,
            declare_patches(
                "to report unidentified weights in `/model_info`",
                {"entrypoints.server_utils:": "build_model_info_fields"},
                replacement="a weight version that changes with every update",
            ),
            start=process.start_weight_status,
        ),
        Part(
            Place.HTTP_SERVER,
            needs.RESPONSE_VERSIONS,
            declare_patches(
                "to read the weight versions behind a response",
                {TOKENIZER: "generate_request"},
                replacement="a response header with those versions",
            ),
            start=server.start_weight_status,
        ),
    ),
)

_WEIGHT_COPIES = Feature(
    OptionalFeature.WEIGHT_COPIES,
    without="Weights that `--load-format remote_instance` copies from or to the instance are unidentified.",
    parts=(
        Part(
            Place.ANY_USE,
            patches=declare_patches(
                "to compare copied weights with the seed instance's",
                {SCHEDULER: "init_model_worker"},
                replacement="a start-up hook of the scheduler",
            ),
            start=process.start_weight_copies,
        ),
        Part(
            Place.LOADED_MODEL,
            needs.RUNTIME + needs.WEIGHT_COPIES,
            declare_patches(
                "to identify the weights to an instance that has copied them",
                {needs.WEIGHT_MANAGER: "check_weights"},
                replacement="metadata that is copied with the weights",
            ),
        ),
    ),
)

_PAUSES = Feature(
    OptionalFeature.PAUSES,
    without="A paused instance with a request in a hand-off refuses flushes, releases of memory and weight updates. An abort "
    "during a hand-off gets HTTP 500, and routers keep choosing an instance that has released its memory.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            needs.PAUSE_REPORTS,
            (
                *declare_patches(
                    "to report released memory and a waiting update as a pause",
                    {TOKENIZER: "is_ready"},
                    replacement="a readiness check that covers both",
                ),
                *declare_patches(
                    "to report an abort during a hand-off as an abort",
                    {TOKENIZER: "_handle_abort_finish_reason"},
                    replacement="the finish reason `abort` in the hand-off queues",
                ),
            ),
            start=server.start_pauses,
        ),
        Part(
            Place.SCHEDULER,
            needs.PAUSES,
            declare_patches(
                "to end the hand-offs that are in the way of a call during a pause",
                {SCHEDULER: "_process_input_request"},
                replacement="a pause that retracts the requests in hand-offs",
            ),
            start=scheduler.start_pauses,
        ),
    ),
)

_TEXT_FAILOVER = Feature(
    OptionalFeature.TEXT_FAILOVER,
    without="A chat stream cannot fail over without the feature `failover`.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            needs.CHAT_IDS,
            declare_patches(
                "to add token IDs to chat streams",
                {"entrypoints.openai.serving_chat:OpenAIServingChat.": "_generate_chat_stream"},
                replacement="an option to stream a chat's token IDs",
            ),
            start=server.start_text_failover,
        ),
    ),
)

_HANDOFF_ERRORS = Feature(
    OptionalFeature.HANDOFF_ERRORS,
    without="On `/v1/messages`, a router cannot tell a failed hand-off, an abort or a timeout from a failed instance.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            needs.TRANSFER_ERRORS,
            declare_patches(
                "to keep the cause in the response",
                {"entrypoints.anthropic.serving:": "_scrub_error_message"},
                replacement="error codes for hand-offs and timeouts",
            ),
            start=server.start_handoff_errors,
        ),
    ),
)

_RENDERING = Feature(
    OptionalFeature.RENDERING,
    without="Routers only estimate the cached prefixes of Messages and Responses requests.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            needs.RENDERING,
            declare_patches(
                "to stop a request once it has its tokens",
                {TOKENIZER: "generate_request"},
                replacement="a route that tokenizes a request of any API",
            ),
            start=server.start_rendering,
        ),
    ),
)

_TOKENIZE_TIME = Feature(
    OptionalFeature.TOKENIZE_TIME,
    without="The breakdown of TTFT lacks the tokenization time.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            patches=declare_patches(
                "to see when a request has its tokens",
                {TOKENIZER: "_send_one_request"},
                replacement="a response header with that time",
            ),
            start=server.start_tokenize_time,
        ),
    ),
)

_HIT_COUNTS = Feature(
    OptionalFeature.HIT_COUNTS,
    without="Except on `/generate`, cache misses get a cause only with `--enable-cache-report`. The savings need "
    "`--enable-metrics`.",
    parts=(
        Part(
            Place.HTTP_SERVER,
            needs.HIT_COUNTS,
            declare_patches(
                "to read a prompt's cached tokens",
                {TOKENIZER: "generate_request _wait_one_response"},
                replacement="a response header with that count, and totals that need no flag",
            ),
            start=server.start_hit_counts,
        ),
    ),
)

_ADAPTER_RECEIPTS = Feature(
    OptionalFeature.ADAPTER_RECEIPTS,
    without="A router that restarts without a shared directory cannot learn here which adapters routers have loaded.",
    parts=(Part(Place.HTTP_SERVER, start=server.start_adapter_receipts),),
)

_WANTED_WEIGHTS = Feature(
    OptionalFeature.WANTED_WEIGHTS,
    without="A router that restarts without a shared directory cannot learn here which weights are wanted, and `kvferry weights` "
    "cannot check a checkpoint before it is loaded. Overlapping updates can end the server, and a separate drafter makes an "
    "update fail.",
    parts=(
        Part(Place.HTTP_SERVER, start=server.start_wanted_weights),
        Part(
            Place.SCHEDULER,
            needs.TARGET_UPDATES,
            (
                *declare_patches(
                    "to keep the target's weights from a separate drafter",
                    {needs.WEIGHT_UPDATER: "update_weights_from_disk load_weights_from_distributed"},
                    replacement="updates that skip a drafter with its own checkpoint",
                ),
                *declare_patches(
                    "to refuse a router's checkpoint that lacks a tensor",
                    {needs.WEIGHT_MANAGER: "update_weights_from_disk"},
                    replacement="an update that must replace every tensor",
                ),
            ),
            start=scheduler.start_target_updates,
        ),
    ),
)

_LIVENESS = Feature(
    OptionalFeature.LIVENESS,
    without="Only SGLang's own checks detect a hung scheduler.",
    parts=(Part(Place.HTTP_SERVER, needs.LIVENESS, start=server.start_liveness),),
)

_FEATURES = (
    _FAILOVER,
    _MOVE_ADMISSION,
    _MOVES_WITH_KV,
    _MOVES_AT_SHUTDOWN,
    _AUDITS,
    _CACHE_FEED,
    _WITHDRAWAL,
    _NAN_RECOVERY,
    _FIRST_TOKEN,
    _EARLY_SENDS,
    _PREFETCH_QUEUE,
    _IDLE_WAITS,
    _TOKEN_CHECK,
    _FAST_DISCONNECTS,
    _WEIGHT_STATUS,
    _WEIGHT_COPIES,
    _PAUSES,
    _TEXT_FAILOVER,
    _HANDOFF_ERRORS,
    _RENDERING,
    _TOKENIZE_TIME,
    _HIT_COUNTS,
    _ADAPTER_RECEIPTS,
    _WANTED_WEIGHTS,
    _LIVENESS,
)

ADAPTER = replace(CORE, features=_FEATURES)


@cache
def get_features() -> FeatureSet:
    """Return this process's features. Raises ConfigError if ``KVFERRY_FEATURES`` is invalid."""
    return FeatureSet(ADAPTER)
