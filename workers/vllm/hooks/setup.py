"""Derives from vLLM's configuration what the scheduler and all ranks must agree on."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features import report_off
from kvferry.workers.vllm.cache.rank import read_groups
from kvferry.workers.vllm.compat.caches import read_cache_groups
from kvferry.workers.vllm.compat.checksums import has_checksums
from kvferry.workers.vllm.compat.runtime import find_handoff_sibling, find_parent_config
from kvferry.workers.vllm.compat.speculation import count_lookahead
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.constraints import find_store_obstacle, needs_staging, require_supported
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.handoff.device_path import find_direct_obstacle, resolve_device_path
from kvferry.workers.vllm.settings import Settings, add_variables, settings_of
from kvferry.workers.vllm.topology import Topology, read_topology


@dataclass(frozen=True, slots=True)
class Setup:
    """A connector's configuration.

    Attributes:
        parent_config: The ``KVTransferConfig`` of the MultiConnector of which the connector is a child, or None.
        handoff_sibling: The name of another child that performs the hand-offs, if there is one.
        is_staged: Whether KV passes through staging buffers, instead of lying in the sidecar's shared memory.
        store_obstacle: Why the engine cannot use the KV store, if it cannot.
    """

    vllm_config: VllmConfig
    kv_cache_config: KVCacheConfig
    settings: Settings
    topology: Topology
    groups: Groups
    parent_config: Any
    handoff_sibling: str | None
    is_on_gpu: bool
    is_staged: bool
    has_checksums: bool
    store_obstacle: str

    @property
    def has_siblings(self) -> bool:
        return self.parent_config is not None

    @property
    def has_handshake(self) -> bool:
        """Whether the ranks send their first report in vLLM's start-up handshake, instead of with the first step.

        With prefill context parallelism, the handshake loses ranks, because it keeps one entry per pipeline stage and
        tensor-parallel rank. With sibling connectors, MultiConnector gives one child's handshake to all children.
        """
        return not self.has_siblings and self.topology.pcp_size == 1


def read_setup(engine: VllmConfig, kv_cache_config: KVCacheConfig, *, is_on_gpu: bool) -> Setup:
    """Return the setup of the connector that vLLM is creating. Raises ConfigError if its settings cannot work."""
    transfer = engine.kv_transfer_config
    parent = find_parent_config()
    sibling = find_handoff_sibling(parent)
    topology = read_topology(engine)
    groups = replace(read_groups(kv_cache_config, topology.dcp_size), lookahead=count_lookahead(engine))
    cache_groups = read_cache_groups(kv_cache_config)
    settings = settings_of(add_variables(transfer.kv_connector_extra_config, os.environ), topology.num_ranks)
    settings = resolve_device_path(settings, find_direct_obstacle(engine, topology, cache_groups, settings, sibling))
    require_supported(cache_groups, settings)
    if store_obstacle := find_store_obstacle(engine, groups):
        report_off(OptionalFeature.STORE, store_obstacle, is_expected=settings.store_dir is None)
        settings = replace(settings, store_dir=None)
    return Setup(
        vllm_config=engine,
        kv_cache_config=kv_cache_config,
        settings=settings,
        topology=topology,
        groups=groups,
        parent_config=parent,
        handoff_sibling=sibling,
        is_on_gpu=is_on_gpu,
        # Other connectors keep pointers into the KV cache, so beside them the cache cannot move into the sidecar's shared memory.
        is_staged=is_on_gpu or parent is not None or needs_staging(engine, groups, settings),
        has_checksums=has_checksums(parent or transfer),
        store_obstacle=store_obstacle,
    )
