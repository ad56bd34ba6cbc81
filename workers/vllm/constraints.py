"""Decides what a vLLM configuration permits: hand-offs, the KV store, and a KV cache in the sidecar's shared memory."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.workers.vllm.compat.api import can_load_replayed_windows
from kvferry.workers.vllm.compat.caches import (
    CacheGroup,
    can_resume_prompts,
    is_extensible,
    is_rearranged,
    refuse_cache,
)
from kvferry.workers.vllm.compat.check import loses_routed_experts
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import read_topology


def needs_staging(engine: VllmConfig, groups: Groups, settings: Settings) -> bool:
    """Return whether a KV cache in host memory must be sent through staging buffers, like a GPU's cache.

    If not, the connector moves the cache into the sidecar's shared memory, from where it is sent without a copy. That is
    impossible if vLLM manages the cache's mapping (the extensible cache), or if the ``device_path`` setting registers it with
    RDMA or NIXL where it is.

    Staging buffers are also where KV is rearranged for a peer whose blocks do not line up with this rank's. With several KV cache
    groups, any peer with pipeline parallelism needs that. Peers are unknown at start-up, so such a model always gets the buffers.
    """
    topology = read_topology(engine)
    # With asynchronous scheduling or pipeline parallelism, several steps are in flight, and vLLM on a kv_producer may give a
    # later step blocks that the sidecar is still sending. The sidecar must then not read the cache in place. Staging is safe,
    # because the connector takes its own references on the blocks until it has copied them, and starts each copy only after the
    # steps that write them.
    frees_early = (
        engine.scheduler_config.async_scheduling or topology.pp_size > 1
    ) and not engine.kv_transfer_config.is_kv_consumer
    is_requested = settings.reshard or settings.is_direct
    return bool(
        is_extensible(engine) or is_requested or frees_early or len(groups.members) > 1 or topology.has_context_parallelism
    )


def find_store_obstacle(engine: VllmConfig, groups: Groups) -> str:
    """Return why the engine cannot use the KV store, if it cannot."""
    if not can_resume_prompts(engine):
        return "this model needs each prompt as a whole"
    if loses_routed_experts(engine):
        return "this vLLM cannot return the routed experts of external KV"
    if not all(group.is_transferred for group in groups.members):
        return "HiSparse rearranges the KV cache"
    if not any(group.is_cached and not group.is_ring for group in groups.members):
        return "vLLM cannot resume this model from a cached prefix"
    if any(group.is_state for group in groups.members) and not engine.cache_config.enable_prefix_caching:
        return "vLLM saves recurrent states only with --enable-prefix-caching"
    return ""


def require_supported(groups: Sequence[CacheGroup], settings: Settings) -> None:
    """Raise ConfigError for a combination of settings under which hand-offs cannot work."""
    if any(group.is_replayed for group in groups) and not can_load_replayed_windows():
        raise refuse_cache("its sliding window is replayed after a load", "Upgrade to vLLM 0.32 or newer.")
    if is_rearranged(groups) and not settings.reshard:
        raise refuse_cache("HiSparse rearranges it", 'Set "reshard": true in kv_connector_extra_config on all instances.')
