"""Re-exports vLLM's connector API, after checking the installed vLLM so that a missing symbol gives a clear error."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from kvferry.types import DevicePath
from kvferry.workers.vllm.compat.check import check_api

check_api()

from vllm.distributed.kv_events import BlockRemoved, BlockStored  # noqa: E402
from vllm.distributed.kv_transfer.kv_connector.v1.base import (  # noqa: E402
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorTransferResults,
    KVConnectorWorkerMetadata,
    SupportsHMA,
)
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats  # noqa: E402
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash  # noqa: E402

__all__ = [
    "BlockRemoved",
    "BlockStored",
    "KVConnectorBase_V1",
    "KVConnectorHandshakeMetadata",
    "KVConnectorMetadata",
    "KVConnectorPromMetrics",
    "KVConnectorStats",
    "KVConnectorTransferResults",
    "KVConnectorWorkerMetadata",
    "SupportsHMA",
    "can_load_replayed_windows",
    "describe_cache_access",
    "describe_hit_sources",
    "maybe_convert_block_hash",
]


def can_load_replayed_windows() -> bool:
    """Return whether a connector can tell vLLM that a load includes sliding-window KV, which vLLM would otherwise recompute."""
    return hasattr(KVConnectorBase_V1, "get_loaded_kv_cache_group_ids")


def describe_cache_access(path: DevicePath, *, gpudirect: bool) -> Any:
    """Return the ``KVCacheAccess`` flags that tell vLLM how the connector accesses KV memory.

    From them, vLLM decides whether and how it may use its extensible KV cache, which has a separate virtual memory allocation per
    layer. Releases without that cache do not ask for the flags.

    GPU-to-GPU transfers need each allocation to be one physical chunk, which ``REGISTERS`` requests. NIXL can share such
    allocations over NVLink only through an NVIDIA IMEX channel, so ``EXPORTS_FABRIC`` disables the extensible cache on hosts
    without one. The ``gpudirect`` setting needs the whole cache as one dma-buf, so it sets ``LEGACY_IPC``, which always disables
    the extensible cache.
    """
    from vllm.config.kv_transfer import KVCacheAccess

    access = KVCacheAccess.IN_PROCESS if path is DevicePath.STAGED else KVCacheAccess.REGISTERS
    if path is DevicePath.NIXL or (path is DevicePath.AUTO and find_spec("nixl")):
        access |= KVCacheAccess.EXPORTS_FABRIC
    if gpudirect and path in (DevicePath.STAGED, DevicePath.AUTO):
        access |= KVCacheAccess.REGISTERS | KVCacheAccess.LEGACY_IPC
    return access


def describe_hit_sources(host: int, disk: int, peers: int, objects: int) -> dict[Any, int]:
    """Return how many tokens were loaded from each storage tier, keyed by vLLM's ``CacheHitSource`` enum.

    Tokens from object storage are reported as ``EXTERNAL_UNSPECIFIED``.
    """
    from vllm.v1.metrics.cache_hit_source import CacheHitSource as Source

    counts = {Source.HOST: host, Source.DISK: disk, Source.P2P: peers, Source.EXTERNAL_UNSPECIFIED: objects}
    return {source: count for source, count in counts.items() if count}
