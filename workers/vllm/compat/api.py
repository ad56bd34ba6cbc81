"""The names of vLLM's connector API. Importing this runs the start-up check first, so that a missing one gets a clear error."""

from __future__ import annotations

from typing import Any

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
    "maybe_convert_block_hash",
]


def can_load_replayed_windows() -> bool:
    """Return whether a connector can tell vLLM that a load includes the windows that it would otherwise replay."""
    return hasattr(KVConnectorBase_V1, "get_loaded_kv_cache_group_ids")


def describe_cache_access(*, exports_cache: bool) -> Any:
    """Return the ``KVCacheAccess`` flags of a connector. Only releases with the extensible cache ask for them.

    An exported cache is registered for RDMA as one dma-buf. The extensible cache has an allocation per layer, and ``LEGACY_IPC``
    is the flag that turns it off.
    """
    from vllm.config.kv_transfer import KVCacheAccess

    return KVCacheAccess.REGISTERS | KVCacheAccess.LEGACY_IPC if exports_cache else KVCacheAccess.IN_PROCESS
