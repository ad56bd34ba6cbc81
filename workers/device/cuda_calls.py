"""The calls of the CUDA driver that torch does not offer, and that staging needs even without cuda-bindings."""

from __future__ import annotations

import ctypes
from ctypes import c_int, c_size_t, c_void_p
from functools import cache
from typing import Any

import torch

from kvferry.workers.device.pages import Rows

_RELAXED_CAPTURE_MODE = 2
_NON_BLOCKING_STREAM = 1
_HOST_MEMORY = 1
_DEVICE_MEMORY = 2


class _Side(ctypes.Structure):
    _fields_ = (
        *((name, c_size_t) for name in ("x", "y")),
        ("memory_type", c_int),
        *((name, c_void_p) for name in ("host", "device", "array")),
        ("pitch", c_size_t),
    )


class _Memcpy2D(ctypes.Structure):
    """``CUDA_MEMCPY2D`` of cuda.h."""

    _fields_ = (("source", _Side), ("target", _Side), ("width", c_size_t), ("height", c_size_t))


def relax_capture_mode() -> None:
    """Relax this thread's CUDA stream capture mode, so that it can pin memory while the engine captures a CUDA graph.

    In the default mode, both the pinning and the capture would fail.
    """
    name = "hipThreadExchangeStreamCaptureMode" if torch.version.hip else "cuThreadExchangeStreamCaptureMode"
    _call(name, ctypes.byref(c_int(_RELAXED_CAPTURE_MODE)))


def create_priority_stream() -> int:
    """Return the handle of a new stream in the current context. It has the greatest priority, and ignores the default stream."""
    get_range = "hipDeviceGetStreamPriorityRange" if torch.version.hip else "cuCtxGetStreamPriorityRange"
    create = "hipStreamCreateWithPriority" if torch.version.hip else "cuStreamCreateWithPriority"
    least = c_int()
    greatest = c_int()
    _call(get_range, ctypes.byref(least), ctypes.byref(greatest))
    handle = c_size_t()
    _call(create, ctypes.byref(handle), _NON_BLOCKING_STREAM, greatest)
    return handle.value


def copy_rows(rows: Rows, stream: int, *, to_host: bool) -> None:
    """Queue a two-dimensional copy on an NVIDIA GPU, whose context must be current. Raises RuntimeError if it fails."""
    host = _Side(memory_type=_HOST_MEMORY, host=rows.host, pitch=rows.host_stride)
    device = _Side(memory_type=_DEVICE_MEMORY, device=rows.device, pitch=rows.row_bytes)
    sides = (device, host) if to_host else (host, device)
    _call("cuMemcpy2DAsync_v2", ctypes.byref(_Memcpy2D(*sides, rows.row_bytes, rows.num_rows)), c_void_p(stream))


def _call(name: str, *arguments: object) -> None:
    if code := _find_function(name)(*arguments):
        raise RuntimeError(f"{name} failed with CUDA error {code}")


@cache
def _find_function(name: str) -> Any:
    try:  # On ROCm, search torch's extension module, because that also searches the HIP runtime that torch has loaded.
        return getattr(ctypes.CDLL(torch._C.__file__ if torch.version.hip else "libcuda.so.1"), name)
    except (AttributeError, OSError) as error:
        raise RuntimeError(f"cannot find {name}: {error}") from error
