"""Decides at start-up what the connector can do for an engine's configuration."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.api import can_load_replayed_windows
from kvferry.workers.vllm.compat.caches import CacheGroup, can_resume_prompts, refuse_cache
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import read_topology

__all__ = ["find_store_obstacle", "needs_staging", "require_supported"]


def needs_staging(engine: VllmConfig, groups: Groups, settings: Settings) -> bool:
    """Return whether even a cache in host memory must stay where it is, instead of moving into the sidecar's arena.

    vLLM maps the extensible cache itself. And packing needs staging slots, which a model with several groups must have in case
    its peer has pipeline parallelism.
    """
    is_extensible = getattr(engine.cache_config, "enable_extensible_kv_cache", False)
    return bool(is_extensible or settings.reshard or len(groups.members) > 1 or read_topology(engine).has_context_parallelism)


def find_store_obstacle(engine: VllmConfig, groups: Groups) -> str:
    """Return why the engine cannot use the KV store, if it cannot."""
    if not can_resume_prompts(engine):
        return "this model needs each prompt as a whole"
    if read_topology(engine).has_context_parallelism:
        return "context parallelism is enabled"
    return "" if groups.has_all_tokens else "this model has local attention or a recurrent state"


def require_supported(engine: VllmConfig, groups: Sequence[CacheGroup], settings: Settings, *, is_staged: bool) -> None:
    """Raise ConfigError for a combination of settings under which hand-offs cannot work."""
    transfer, topology = engine.kv_transfer_config, read_topology(engine)
    # Staged copies are ordered behind earlier steps, and the scheduler holds the blocks that they read.
    if (engine.scheduler_config.async_scheduling or topology.pp_size > 1) and not (transfer.is_kv_consumer or is_staged):
        raise ConfigError(
            f'"kv_role": "{transfer.kv_role}" cannot be used with asynchronous scheduling or pipeline parallelism on CPUs',
            why="vLLM would reuse blocks that are still being transferred",
            hint='Set "kv_role": "kv_both", also on prefill instances.',
        )
    if settings.most_ranks and (topology.pp_size > 1 or topology.has_context_parallelism or settings.reshard):
        raise ConfigError(
            "the connector does not support this parallel configuration",
            why="max_tp_size is set with pipeline parallelism, context parallelism or reshard",
            hint="Remove it from all instances.",
        )
    if any(group.is_replayed for group in groups) and not can_load_replayed_windows():
        raise refuse_cache("its sliding window is replayed after a load", "Upgrade to vLLM 0.32 or newer.")
    if any(group.is_on_host or not group.blocks.is_transferred for group in groups) and not settings.reshard:
        raise refuse_cache("HiSparse rearranges it", 'Set "reshard": true in kv_connector_extra_config on all instances.')
