"""Exports CUDA memory as a dma-buf, from which an RDMA NIC can send. Untested on hardware."""

from __future__ import annotations

import importlib
import mmap

__all__ = ["export_cuda_memory"]


def export_cuda_memory(address: int, nbytes: int) -> tuple[int, int]:
    """Export the host-sized pages that cover a range of device memory. The device's context must be current.

    Returns:
        The descriptor, which the caller must close, and the offset of ``address`` in the dma-buf.

    Raises:
        RuntimeError: cuda-bindings or the driver is missing, or the driver refuses.
    """
    try:
        driver = importlib.import_module("cuda.bindings.driver")
    except ImportError as error:
        raise RuntimeError("cuda-bindings is not installed; run pip install 'kvferry[cuda]'") from error
    offset = address % mmap.PAGESIZE  # torch allocates whole 2 MiB pages, so rounding stays inside the allocation.
    size = -(-(offset + nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE
    kind = driver.CUmemRangeHandleType.CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD
    status, fd = driver.cuMemGetHandleForAddressRange(address - offset, size, kind, 0)
    if status != driver.CUresult.CUDA_SUCCESS:
        raise RuntimeError(f"cuMemGetHandleForAddressRange failed with {status.name}")
    return int(fd), offset
