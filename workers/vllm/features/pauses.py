"""The feature that keeps kvferry's work from holding up a pause, a sleep or a reset of the prefix cache."""

from typing import TYPE_CHECKING

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features.declarations import Feature, LateModule, Part, Patch, declare_needs
from kvferry.workers.vllm.compat import names
from kvferry.workers.vllm.compat.names import Place

if TYPE_CHECKING:
    from kvferry.workers.vllm import pausing
else:
    pausing = LateModule("kvferry.workers.vllm.pausing")

PAUSES = Feature(
    OptionalFeature.PAUSES,
    without="`/pause` and `/sleep` can wait for a whole lease, and a cache reset fails during a hand-off.",
    parts=(
        Part(
            Place.SCHEDULER,
            needs=(
                *declare_needs(
                    "to end transfers during a pause",
                    {
                        names.SCHEDULER: "pause_state set_pause_state has_requests running connector defer_block_free",
                        "vllm.v1.core.sched.interface:": "PauseState.PAUSED_ALL",
                        names.CORE: "batch_queue",
                        names.CORE_PROCESS: "_process_engine_step",
                    },
                ),
                *declare_needs(
                    "to free the blocks of a request that has loaded KV",
                    {
                        names.SCHEDULER: "waiting kv_holding_waiting>=0.32 async_kv_waiting>=0.34 kv_cache_manager "
                        "finished_recving_kv_req_ids _update_waiting_for_remote_kv "
                        "_inflight_prefills deferred_waiting>=0.32 _unreserve_parked>=0.36",
                        "vllm.v1.core.sched.request_queue:RequestQueue.": "prepend_request remove_requests",
                        names.CACHE_MANAGER: "free",
                        names.STATUS: "WAITING PREEMPTED",
                    },
                ),
            ),
            patches=(
                Patch(
                    f"{names.CORE}reset_prefix_cache(reset_running_requests)",
                    "to end the transfers that hold blocks",
                    "a hook before every cache reset",
                ),
            ),
            start=pausing.PausingScheduler,
        ),
    ),
)
