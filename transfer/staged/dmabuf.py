"""Export device memory as a dma-buf, so that a NIC can access it without staging.

The CUDA driver is called through ctypes, with names and constants from cuda.h (CUDA 11.7 or newer). The device's context must be
current on the calling thread, which is true once the thread has used the device through torch.
"""

from __future__ import annotations

import ctypes
import mmap
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

__all__ = ["DmaBuf", "NoDmaBuf", "WhyNot", "export_dma_buf"]

_SUCCESS = 0
_NOT_INITIALIZED, _NO_DEVICE, _INVALID_CONTEXT = 3, 100, 201
_POINTER_DEVICE_ORDINAL = 9
_DEVICE_DMA_BUF_SUPPORTED = 124
_HANDLE_DMA_BUF_FD = 1

_POINTER = ctypes.c_void_p
_ADDRESS = ctypes.c_uint64
# Argument types of the driver functions used here. Each returns a CUresult.
_FUNCTIONS = {
    "cuInit": [ctypes.c_uint],
    "cuPointerGetAttribute": [_POINTER, ctypes.c_int, _ADDRESS],
    "cuDeviceGet": [_POINTER, ctypes.c_int],
    "cuDeviceGetAttribute": [_POINTER, ctypes.c_int, ctypes.c_int],
    "cuMemGetAddressRange_v2": [_POINTER, _POINTER, _ADDRESS],
    "cuMemGetHandleForAddressRange": [_POINTER, _ADDRESS, ctypes.c_size_t, ctypes.c_int, ctypes.c_ulonglong],
    "cuGetErrorString": [ctypes.c_int, _POINTER],
}


class WhyNot(Enum):
    """The reason why a dma-buf export failed."""

    NO_DRIVER = auto()
    """The CUDA driver is missing or too old to support dma-buf."""
    NO_DEVICE = auto()
    NO_CONTEXT = auto()
    """The calling thread has no current CUDA context."""
    NOT_DEVICE_MEMORY = auto()
    OUT_OF_RANGE = auto()
    """The requested range is not within a single allocation."""
    UNSUPPORTED = auto()
    """The device or its kernel module does not support dma-buf."""
    REFUSED = auto()


@dataclass(frozen=True, slots=True)
class DmaBuf:
    """An exported dma-buf of ``size`` bytes, with the requested address at ``offset``. The caller must close ``fd``."""

    fd: int
    offset: int
    size: int


@dataclass(frozen=True, slots=True)
class NoDmaBuf:
    """The result of a failed dma-buf export. ``detail`` holds the driver's error message."""

    reason: WhyNot
    detail: str


def export_dma_buf(address: int, nbytes: int, driver: Any = None) -> DmaBuf | NoDmaBuf:
    """Export the allocation that contains a range of device memory, trimmed to host page boundaries.

    Args:
        address: Start of the range, such as a tensor's ``data_ptr()``.
        nbytes: Length of the range.
        driver: ctypes handle of libcuda. It is loaded if omitted.

    Returns:
        The dma-buf, or a :class:`NoDmaBuf` that explains the failure.
    """
    if driver is None:
        try:
            driver = ctypes.CDLL("libcuda.so.1")
        except OSError as error:
            return NoDmaBuf(WhyNot.NO_DRIVER, str(error))
    try:
        for name, arguments in _FUNCTIONS.items():
            function = getattr(driver, name)
            function.argtypes, function.restype = arguments, ctypes.c_int
    except AttributeError as error:
        return NoDmaBuf(WhyNot.NO_DRIVER, f"the driver is too old: {error}")
    try:
        return _export(_Driver(driver), address, nbytes)
    except _ExportError as failure:
        return failure.result


class _ExportError(Exception):
    def __init__(self, result: NoDmaBuf) -> None:
        super().__init__(result.detail)
        self.result = result


class _Driver:
    """Calls CUDA driver functions and raises _ExportError on failure, using ``reason`` for unrecognized error codes."""

    def __init__(self, library: Any) -> None:
        self._library = library

    def call(self, reason: WhyNot, name: str, *arguments: Any) -> None:
        code = getattr(self._library, name)(*arguments)
        if code == _SUCCESS:
            return
        text = ctypes.c_char_p()
        self._library.cuGetErrorString(code, ctypes.byref(text))
        known = {_NOT_INITIALIZED: WhyNot.NO_DEVICE, _NO_DEVICE: WhyNot.NO_DEVICE, _INVALID_CONTEXT: WhyNot.NO_CONTEXT}
        message = text.value.decode(errors="replace") if text.value else "unknown error"
        raise _ExportError(NoDmaBuf(known.get(code, reason), f"{name}: {message} ({code})"))


def _export(driver: _Driver, address: int, nbytes: int) -> DmaBuf:
    driver.call(WhyNot.NO_DEVICE, "cuInit", 0)
    ordinal, device, supported = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    driver.call(WhyNot.NOT_DEVICE_MEMORY, "cuPointerGetAttribute", ctypes.byref(ordinal), _POINTER_DEVICE_ORDINAL, address)
    driver.call(WhyNot.NO_DEVICE, "cuDeviceGet", ctypes.byref(device), ordinal)
    driver.call(WhyNot.UNSUPPORTED, "cuDeviceGetAttribute", ctypes.byref(supported), _DEVICE_DMA_BUF_SUPPORTED, device)
    if not supported.value:
        raise _ExportError(NoDmaBuf(WhyNot.UNSUPPORTED, f"device {ordinal.value} does not support dma-buf"))
    base, size = _ADDRESS(), ctypes.c_size_t()
    driver.call(WhyNot.NOT_DEVICE_MEMORY, "cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(size), address)
    # The driver requires host page alignment. Allocations are aligned to the larger device pages.
    start = -(-base.value // mmap.PAGESIZE) * mmap.PAGESIZE
    end = (base.value + size.value) // mmap.PAGESIZE * mmap.PAGESIZE
    if nbytes < 1 or address < start or address + nbytes > end:
        detail = f"{nbytes} bytes at {address:#x} are not within the allocation of {size.value} bytes at {base.value:#x}"
        raise _ExportError(NoDmaBuf(WhyNot.OUT_OF_RANGE, detail))
    fd = ctypes.c_int(-1)
    driver.call(WhyNot.REFUSED, "cuMemGetHandleForAddressRange", ctypes.byref(fd), start, end - start, _HANDLE_DMA_BUF_FD, 0)
    return DmaBuf(fd.value, address - start, end - start)
