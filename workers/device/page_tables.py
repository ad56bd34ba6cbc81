"""Budgets the device memory that pinned host memory costs. Pure (no I/O).

A GPU maps pinned memory in its own page tables. NVIDIA's open kernel modules keep those in device memory, with 8 bytes for each
page. The driver may map huge pages with fewer entries, but nothing here relies on that.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

_HOST_BYTES_PER_TABLE_BYTE = 4096 // 8
# The device memory that GPU page tables may always use, which is enough to pin 128 GiB of host memory. It is half of what vLLM
# keeps free for allocations outside torch, such as NCCL's buffers.
_BASE_BYTES = 256 << 20


@dataclass(frozen=True, slots=True)
class PageTableBudget:
    """Derives how much host memory can be pinned from the device memory that an engine leaves free for GPU page tables.

    All fields are in bytes, and are 0 if the engine does not report them.

    Attributes:
        usable: The device memory that was free when the engine started, less the engine's safety margin.
        requested: The device memory that --gpu-memory-utilization lets the engine take.
    """

    total: int = 0
    usable: int = 0
    requested: int = 0

    @property
    def max_pinned_bytes(self) -> int:
        return (_BASE_BYTES + max(0, self.usable - self.requested)) * _HOST_BYTES_PER_TABLE_BYTE

    def explain(self, nbytes: int) -> str:
        """Return why ``nbytes`` of host memory cannot all be pinned, and what to change."""
        table_bytes = nbytes // _HOST_BYTES_PER_TABLE_BYTE
        advice = "Use a smaller staging pool or store"
        if self.total:
            percent = math.floor(100 * (self.usable + _BASE_BYTES - table_bytes) / self.total)
            advice = f"Set --gpu-memory-utilization to {percent / 100:.2f}, or lower --store-bytes"
        return (
            f"pinning {nbytes >> 30} GiB takes {table_bytes >> 20} MiB of device memory for page tables, "
            f"and the engine leaves room for {self.max_pinned_bytes >> 30} GiB. {advice}"
        )
