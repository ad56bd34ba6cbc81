"""Imports the legacy features in ``kvferry._released.vllm`` only when a setting or a request first needs them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import Shards

if TYPE_CHECKING:
    from kvferry._released.vllm.split_scheduler import SplitPoints
    from kvferry._released.vllm.split_worker import SplitWorker
    from kvferry.workers.vllm.sidecar.runtime import Runtime

__all__ = ["choose_shards", "localize_listener", "start_split_points", "start_split_worker"]


def choose_shards(rank: int, num_ranks: int, settings: Settings) -> Shards:
    """Return how a tensor-parallel rank splits its KV heads into shards, each of which is handed off separately.

    By default a rank has one shard. The ``max_tp_size`` setting splits the model's heads into that many shards, which kvferry 0.1
    needs between engines of unequal tensor-parallel sizes. Raises ConfigError if the setting is incompatible with this engine's
    size.
    """
    if not settings.most_ranks:
        return Shards(rank, num_ranks)
    from kvferry._released.vllm.shards import assign_shards

    return assign_shards(rank, num_ranks, settings.most_ranks)


def localize_listener(settings: Settings, *, is_first: bool) -> Settings:
    """Return the settings with a ``listen`` address for this host, as an engine's hosts may share one configuration.

    A rank that cannot bind the configured address uses its own host's, unless it is the first rank (``is_first``).
    """
    if not settings.has_listener:
        return settings
    from kvferry._released.vllm.endpoint import localize_listen

    return replace(settings, listen=localize_listen(settings.listen, is_first=is_first))


def start_split_points() -> SplitPoints:
    from kvferry._released.vllm.split_scheduler import SplitPoints

    return SplitPoints()


def start_split_worker(runtime: Runtime, on_result: Callable[[], None]) -> SplitWorker:
    from kvferry._released.vllm.split_worker import SplitWorker

    return SplitWorker(runtime, on_result)
