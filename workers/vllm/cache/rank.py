"""The KV cache that vLLM has registered on one rank."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.workers.vllm.cache.format import CacheFormat, choose_format
from kvferry.workers.vllm.cache.specs import gather_stages, read_layers
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from kvferry.workers.vllm.shards import HeadShards
from kvferry.workers.vllm.topology import Topology

if TYPE_CHECKING:
    import torch
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

__all__ = ["RankCache"]


class RankCache:
    """A rank's ``layers`` and their ``format``. All pipeline stages must construct it together.

    Raises:
        LayoutMismatchError: The memory layout is unsupported.
    """

    def __init__(self, engine: VllmConfig, config: KVCacheConfig, caches: Mapping[str, torch.Tensor], topology: Topology) -> None:
        self._engine = engine
        self._config = config
        self._caches = caches
        self._topology = topology
        self._modules = engine.compilation_config.static_forward_context
        self.layers = read_layers(config, caches, self._modules)
        self._stages = gather_stages(self.layers, topology.pp_size)
        self.format = self._choose_format()

    @property
    def store_layout(self) -> Layout | None:
        """The layout of this rank's store pool, or None if its blocks cannot be stored. The fingerprint names the stage."""
        layout = self.format.layout
        if layout.block_tokens != self.layers[0].block_tokens:
            return None
        return replace(layout, first_layer=0, layers_after=0)

    def list_tensors(self) -> list[torch.Tensor]:
        """Return all views of the cache that vLLM uses. A Mamba layer has one for each of its states."""
        tensors = list(self._caches.values())
        for name in self._caches:
            bound = self._modules[name].kv_cache
            tensors += bound if isinstance(bound, tuple | list) else [bound]
        return tensors

    def build_fingerprints(self, base: Fingerprint, shards: HeadShards) -> tuple[Fingerprint, Fingerprint]:
        """Return the fingerprints for hand-offs and for the store, with the quantization scales of the current weights."""
        self._stages[self._topology.pp_rank] = read_layers(self._config, self._caches, self._modules)
        modules, traits = [self._modules[name] for name in self._caches], self._choose_format().traits
        groups = [group.layer_names for group in self._config.kv_cache_groups]
        return (
            build_fingerprint(base, self._engine, self.format.layout, modules, shards, groups, traits),
            build_fingerprint(base, self._engine, self.format.layout, modules, extra_traits=traits),
        )

    def _choose_format(self) -> CacheFormat:
        return choose_format(self._stages, self._topology, self._engine.model_config.get_total_num_kv_heads())
