"""The vLLM adapter's source, and the features to which its files belong."""

from functools import cache
from pathlib import Path

from kvferry.workers import vllm as adapter
from kvferry.workers.vllm.compat import types
from tests.support.engine_names.uses import Sources

FOLDER = Path(adapter.__file__).resolve().parent

_FAILOVER = "api_server failover moves_with_kv move_admission"
# Each file or folder may use the names of the core and of these features. All others belong to the core.
_OWNERS = {
    "audit/ compat/audit messages/audit": "audits",
    "first_token/ compat/first_token messages/first_token": "first_token nan_recovery",
    "resume/ compat/sampling compat/scheduling compat/resume": _FAILOVER,
    "identity/watcher identity/weight_fetcher startup/weight_updates identity/inputs compat/model_share": "weight_updates",
    "compat/draft_reload": "weight_updates",
    "compat/weight_status startup/weight_status": "api_server weight_status",
    "compat/batch_size": "api_server batch_size",
    "metrics/reporting metrics/step_work": "api_server step_times",
    "compat/cache_feed": "api_server cache_feed",
    "compat/hit_counts": "api_server hit_counts",
    "compat/discarding": "api_server bare_prefills",
    "compat/liveness": "api_server liveness",
    "compat/rendering server/rendering": "api_server rendering",
    "compat/shutdown server/shutdown": "api_server moves_at_shutdown",
    "startup/server": "api_server response_weights",
    "roles/api_server vllm_plugin": "api_server",
    "withdrawal compat/zeroing": "api_server withdrawal",
    "nans compat/nans": "nan_recovery",
    "pausing compat/pausing": "pauses",
    "compat/polling": "idle_waits",
    "compat/device_memory startup/handoffs": "page_table_budget",
    "handoff/overlap": "load_overlap",
    "compat/caches": "block_major_cache",
    "compat/runtime": "weight_updates load_reserve load_overlap clean_exit",
}


@cache
def read_sources():
    return Sources("vllm", [*FOLDER.rglob("*.py"), FOLDER.with_name("vllm_plugin.py")], list(types.__annotations__))


def list_owners(path):
    name = str(path.relative_to(FOLDER.parent)).removeprefix("vllm/")
    return next((features.split() for files, features in _OWNERS.items() if name.startswith(tuple(files.split()))), [])
