"""Calls the CUDA driver, and allocates its virtual memory. The device's context must be current. Untested on hardware."""

from __future__ import annotations

import ctypes
import importlib
import weakref
from contextlib import ExitStack
from typing import Any

import torch


def load_driver() -> Any:
    try:
        return importlib.import_module("cuda.bindings.driver")
    except ImportError as error:
        raise RuntimeError("cuda-bindings is not installed; run pip install 'kvferry[cuda]'") from error


def call_driver(name: str, *arguments: object) -> list[Any]:
    """Call the CUDA driver and return its results. Raises RuntimeError if it fails."""
    driver = load_driver()
    status, *results = getattr(driver, name)(*arguments)
    if status != driver.CUresult.CUDA_SUCCESS:
        raise RuntimeError(f"{name} failed with {status.name}")
    return list(results)


def find_handle_types(memory: torch.Tensor) -> int | None:
    """Return the bit mask of CUDA handle types, such as file descriptor or fabric, through which ``memory`` can be shared.

    Returns None if it was not allocated with CUDA's virtual memory API, or if the CUDA driver is not available.
    """
    try:
        (handle,) = call_driver("cuMemRetainAllocationHandle", memory.data_ptr())
    except RuntimeError:
        return None
    try:
        (properties,) = call_driver("cuMemGetAllocationPropertiesFromHandle", handle)
        return _view_handle_types(properties).value
    finally:
        call_driver("cuMemRelease", handle)


def allocate_virtual(device: torch.device, nbytes: int, handle_types: int) -> torch.Tensor:
    """Return a flat uint8 tensor in virtual memory that can be shared through ``handle_types``. Raises RuntimeError."""
    driver = load_driver()
    properties = driver.CUmemAllocationProp()
    access = driver.CUmemAccessDesc()
    for each in (properties, access):
        each.location.type = driver.CUmemLocationType.CU_MEM_LOCATION_TYPE_DEVICE
        each.location.id = device.index
    properties.type = driver.CUmemAllocationType.CU_MEM_ALLOCATION_TYPE_PINNED
    _view_handle_types(properties).value = handle_types
    rdma = driver.CUdevice_attribute.CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED
    (properties.allocFlags.gpuDirectRDMACapable,) = call_driver("cuDeviceGetAttribute", rdma, device.index)
    access.flags = driver.CUmemAccess_flags.CU_MEM_ACCESS_FLAGS_PROT_READWRITE
    minimum = driver.CUmemAllocationGranularity_flags.CU_MEM_ALLOC_GRANULARITY_MINIMUM
    (granule,) = call_driver("cuMemGetAllocationGranularity", properties, minimum)
    size = -(-nbytes // granule) * granule
    with ExitStack() as stack:
        (handle,) = call_driver("cuMemCreate", size, properties, 0)
        stack.callback(driver.cuMemRelease, handle)
        (address,) = call_driver("cuMemAddressReserve", size, granule, 0, 0)
        stack.callback(driver.cuMemAddressFree, address, size)
        call_driver("cuMemMap", address, size, 0, handle, 0)
        stack.callback(driver.cuMemUnmap, address, size)
        call_driver("cuMemSetAccess", address, size, [access], 1)
        owner = _Allocation(int(address), nbytes)
        weakref.finalize(owner, stack.pop_all().close).atexit = False
    return torch.as_tensor(owner, device=device)


def _view_handle_types(properties: Any) -> ctypes.c_int:
    """Return a ctypes view of ``requestedHandleTypes``, the second field of a CUmemAllocationProp.

    The field is a bit mask, but the accessor in cuda-bindings rejects values with more than one bit set.
    """
    return ctypes.c_int.from_address(properties.getPtr() + ctypes.sizeof(ctypes.c_int))


class _Allocation:
    """Exposes CUDA virtual memory to torch. A tensor made from this object keeps the object, and so the memory, alive."""

    def __init__(self, address: int, nbytes: int) -> None:
        self.__cuda_array_interface__ = {"shape": (nbytes,), "typestr": "|u1", "data": (address, False), "version": 2}
