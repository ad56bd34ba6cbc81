"""Starts the feature that chooses the KV cache's layout."""

from __future__ import annotations

from kvferry.workers.vllm.compat.caches import choose_cache_layout
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.features.hooks import LayoutHooks


class BlockMajorLayout(LayoutHooks):
    """Requests a block-major KV cache where that is safe."""

    def __init__(self, engine: VllmConfig) -> None:
        self._engine = engine

    def choose_layout(self) -> str:
        return choose_cache_layout(self._engine)
