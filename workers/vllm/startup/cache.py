"""Starts the features that choose the KV cache's layout, and that report its content."""

from __future__ import annotations

from kvferry.workers.vllm.compat.cache_feed import follow_pool
from kvferry.workers.vllm.compat.caches import choose_cache_layout
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.hooks.contexts import SchedulerContext
from kvferry.workers.vllm.hooks.events import LayoutHooks


class BlockMajorLayout(LayoutHooks):
    """Requests a block-major KV cache where that is safe."""

    def __init__(self, engine: VllmConfig) -> None:
        self._engine = engine

    def choose_layout(self) -> str:
        return choose_cache_layout(self._engine)


def start_feed(context: SchedulerContext) -> None:
    follow_pool(context.block_pool, context.setup.groups.windows)
