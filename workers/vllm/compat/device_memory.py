"""Reads how much device memory a worker leaves unused. vLLM sizes its KV cache before it creates the connector."""

from __future__ import annotations

from typing import Any

from kvferry.workers.device.page_tables import PageTableBudget

# These mirror the safety margin of device memory that vLLM keeps free with enable_extensible_kv_cache: a fraction of its peak
# activation memory, with a minimum in bytes. vLLM relies on memory outside --gpu-memory-utilization for that margin. kvferry uses
# the same memory for the GPU page tables of pinned host memory, so it subtracts the margin from its budget.
_MIN_MARGIN_BYTES = 1 << 30
_MARGIN_FRACTION = 0.75


def read_page_table_budget(worker: Any) -> PageTableBudget:
    """Return the device memory that a worker can spare for the GPU page tables that map pinned host memory.

    If vLLM does not provide its memory statistics, the result is the minimum budget.
    """
    cache = getattr(worker.model_runner, "extensible_kv_cache", None)
    peak_bytes = getattr(cache, "reserved_headroom_bytes", 0)
    margin_bytes = max(_MIN_MARGIN_BYTES, int(_MARGIN_FRACTION * peak_bytes))
    try:
        at_start = worker.init_snapshot
        return PageTableBudget(at_start.total_memory, at_start.free_memory - margin_bytes, int(worker.requested_memory))
    except AttributeError:
        return PageTableBudget()
