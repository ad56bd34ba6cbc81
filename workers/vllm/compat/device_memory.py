"""Estimates how much device memory a vLLM worker has left for the GPU page tables that map pinned host memory.

The connector cannot reserve that memory, because vLLM sizes its KV cache before it creates the connector.
"""

from __future__ import annotations

from typing import Any

from kvferry.workers.device.page_tables import PageTableBudget

# With enable_extensible_kv_cache, vLLM needs a safety margin of free device memory outside --gpu-memory-utilization. These
# constants copy its size: a fraction of the peak activation memory, with a minimum in bytes. kvferry leaves that margin free when
# it budgets device memory for the GPU page tables of pinned host memory.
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
