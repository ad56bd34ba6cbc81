"""An instance's report of the features that are off. A router gets it as JSON from one of ``PATHS`` on the API server. Pure."""

from __future__ import annotations

from msgspec import Struct

from kvferry.common.backports import StrEnum

PATHS = ("/v1/kvferry/features", "/kvferry/features")
"""The report has two routes, because a proxy may expose only ``/v1``, and a router may lack the API key for ``/v1``."""
MAX_REASON_LENGTH = 500


class OptionalFeature(StrEnum):
    """A feature without which an engine still serves requests. The values are JSON values and metric labels."""

    FAILOVER = "failover"
    """The engine records a trail of each response, from which another instance can resume it after a failure or a move."""
    TEXT_FAILOVER = "text_failover"
    """The token IDs in SGLang's chat streams, by which plain text fails over without a trail."""
    MOVES_WITH_KV = "moves_with_kv"
    MOVE_ADMISSION = "move_admission"
    """The scheduler refuses to take over a running request from another instance if it has no room for the KV."""
    MOVES_AT_SHUTDOWN = "moves_at_shutdown"
    """After SIGTERM, the engine waits until its requests have moved, and has its sidecar hand the store over."""
    CACHE_FEED = "cache_feed"
    RENDERING = "rendering"
    """The API server gives routers the tokens of a request on any API."""
    BARE_PREFILLS = "bare_prefills"
    """vLLM's API server builds no text for a prefill response that the router discards."""
    AUDITS = "audits"
    WITHDRAWAL = "withdrawal"
    """The engine reports NaN logits, and drops its KV when routers have found an instance faulty."""
    NAN_RECOVERY = "nan_recovery"
    """The engine keeps KV with NaNs from later requests."""
    HANDOFFS = "handoffs"
    """vLLM sends and receives KV. Otherwise decode instances compute the prompts."""
    FIRST_TOKEN = "first_token"  # noqa: S105
    """A decode instance sends the token that the prefill instance has sampled, without waiting for a step."""
    EARLY_SENDS = "early_sends"
    """SGLang sends a prefix that HiCache loads before the forward pass has ended."""
    DIRECT_PATH = "direct_path"
    """Hand-offs that are not staged in host memory."""
    GPUDIRECT = "gpudirect"
    """Hand-offs by GPUDirect RDMA. Otherwise they are staged in host memory."""
    STORE = "store"
    """The engine uses the KV store."""
    STORE_EVENTS = "store_events"
    """The engine's KV events also report the blocks in kvferry's store."""
    KV_LOADS = "kv_loads"
    """The engine can use KV that it has not computed itself, from a hand-off or the store."""
    WEIGHT_IDENTITY = "weight_identity"
    """The engine can identify the weights that it runs. Otherwise it shares no KV."""
    WEIGHT_UPDATES = "weight_updates"
    """kvferry follows changes of the engine's weights and adapters. Otherwise it requires that they cannot change."""
    PAUSES = "pauses"
    """kvferry's transfers end when the engine pauses, sleeps or resets its cache."""
    PINNED_MEMORY = "pinned_memory"
    """The sidecar's memory is pinned. Otherwise the CPU copies KV once more, which is expected in a large store."""
    LOAD_RESERVE = "load_reserve"
    """vLLM keeps enough blocks free for the requests that have loaded their KV to run."""
    LOAD_OVERLAP = "load_overlap"
    BLOCK_MAJOR_CACHE = "block_major_cache"
    PAGE_TABLE_BUDGET = "page_table_budget"
    BATCH_SIZE = "batch_size"
    STEP_TIMES = "step_times"
    """vLLM reports the times of its steps, its adapters and its settings to routers."""
    API_SERVER = "api_server"
    """kvferry's middleware and routes in vLLM's API server."""
    IDLE_WAITS = "idle_waits"
    """vLLM's engine loop blocks instead of spinning while it waits for transfers."""
    CLEAN_EXIT = "clean_exit"
    """vLLM's API server exits although a call to its stopped engine is pending."""
    LIVENESS = "liveness"
    """The API server's ``/health`` fails while its engine is hung."""
    CONNECTOR_METRICS = "connector_metrics"
    """The ``vllm:kvferry_*`` counters, from which the router learns of failing hand-offs and of savings."""
    FEATURE_REPORT = "feature_report"
    """The instance serves this report. Otherwise other features may be off too."""
    BACKGROUND_WORK = "background_work"
    """It is off while background loops keep restarting after an internal error."""
    TOKENIZE_TIME = "tokenize_time"
    HIT_COUNTS = "hit_counts"
    """The API server tells routers how many tokens of each prompt were cached."""
    ADAPTER_RECEIPTS = "adapter_receipts"
    WANTED_WEIGHTS = "wanted_weights"
    """The API server keeps a copy of the routers' wanted weights, and examines a checkpoint before an update."""
    RESPONSE_WEIGHTS = "response_weights"
    """vLLM names the weights behind a response that has no trail."""
    TOKEN_CHECK = "token_check"  # noqa: S105
    """SGLang's API server refuses token IDs outside the vocabulary."""
    FAST_DISCONNECTS = "fast_disconnects"
    WEIGHT_STATUS = "weight_status"
    """SGLang's ``/model_info`` says why the weights are unidentified."""
    WEIGHT_COPIES = "weight_copies"
    """SGLang identifies the weights that one instance has copied from another."""
    PREFETCH_QUEUE = "prefetch_queue"
    """SGLang loads a waiting request's prefix from the store only when its host pool can keep it."""
    HANDOFF_ERRORS = "handoff_errors"
    """SGLang's Messages API names the cause of a failed hand-off."""


class FeatureOff(Struct, frozen=True, order=True):
    """A feature that an instance runs without.

    Attributes:
        feature: The value of an :class:`OptionalFeature`, possibly of a later release.
        reason: A clause that can follow "because".
        expected: It follows from the model or from a documented setting, so no alert fires.
    """

    feature: str
    reason: str
    expected: bool = False


class FeatureReport(Struct):
    """The optional features that are off in any process of an instance.

    Attributes:
        headers: The names of kvferry's headers that the request had. The response repeats those headers, so that the router
            notices a proxy that drops them in either direction.
    """

    off: list[FeatureOff]
    headers: list[str] = []
