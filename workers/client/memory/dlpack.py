"""Views the tensors of other frameworks, such as Paddle, through DLPack.

numpy's own importer refuses bfloat16 and FP8, and torch may not be installed, so this module reads the capsule itself.
"""

from __future__ import annotations

import ctypes
from types import SimpleNamespace
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.errors import InvalidRequestError
from kvferry.workers.client.spec import get_numpy_dtype

# The constants and ctypes structures below mirror the definitions in dlpack.h.
_HOST_DEVICES = (1, 3, 11)  # These DLPack device types are plain memory, and memory pinned by CUDA or ROCm.
_GPU_DEVICES = (2, 10)  # These DLPack device types are CUDA and ROCm.
_KINDS = {0: "int", 1: "uint", 2: "float", 4: "bfloat", 5: "complex"}
_BYTE_TYPES = {6: "bool", 10: "float8_e4m3fn", 11: "float8_e4m3fnuz", 12: "float8_e5m2", 13: "float8_e5m2fnuz"}
_READ_ONLY = 1
_IS_COPIED = 2
_VERSIONED = b"dltensor_versioned"

_get_name = ctypes.PYFUNCTYPE(ctypes.c_char_p, ctypes.py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_get_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(("PyCapsule_GetPointer", ctypes.pythonapi))


class _Tensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_size_t),
        ("device", ctypes.c_int32 * 2),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
        ("bits", ctypes.c_uint8),
        ("lanes", ctypes.c_uint16),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("byte_offset", ctypes.c_uint64),
    )


class _VersionedTensor(ctypes.Structure):
    _fields_ = (
        ("version", ctypes.c_uint32 * 2),
        ("manager", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
        ("tensor", _Tensor),
    )


def view_tensor(tensor: Any, name: str, *, allows_gpu: bool) -> Any:
    """Return a view that keeps the memory of ``tensor`` alive: a numpy array for host memory, or a torch tensor for a GPU.

    A GPU view is synchronized only with the kernels that the tensor's framework has queued so far, so do not keep it for later
    calls.

    Raises:
        InvalidRequestError: The tensor cannot be exported, or its device or dtype is not supported.
    """
    try:
        # Paddle refuses DLPack export of a tensor that requires gradients, so detach it first.
        tensor = tensor.detach() if hasattr(tensor, "detach") else tensor
        device = int(tensor.__dlpack_device__()[0])
        if device in _HOST_DEVICES:
            return _view_capsule(_export(tensor))
        if device not in _GPU_DEVICES:
            raise ValueError(f"DLPack device type {device} is neither host memory nor a CUDA or ROCm GPU")
        if not allows_gpu:
            raise ValueError("hand-offs cannot wait for the GPU streams of other frameworks than torch")
        from torch.utils.dlpack import from_dlpack

        return from_dlpack(tensor)
    except (AssertionError, AttributeError, BufferError, ImportError, RuntimeError, TypeError, ValueError) as error:
        hint = "Pass a dense tensor in host memory. GPU tensors need a GPU build of torch."
        raise InvalidRequestError(f"{name} cannot be accessed through DLPack", why=str(error), hint=hint, field=name) from None


def _export(tensor: Any) -> object:
    try:
        return tensor.__dlpack__(max_version=(1, 1), copy=False)
    except TypeError:  # The tensor's framework predates DLPack 1.0, and does not accept max_version or copy.
        return tensor.__dlpack__()


def _view_capsule(capsule: object) -> npt.NDArray[Any]:
    """View a DLPack capsule as an array. It is not marked as consumed, so it frees the tensor once the last view is gone."""
    if _get_name(capsule) == _VERSIONED:
        managed = _VersionedTensor.from_address(_get_pointer(capsule, _VERSIONED))
        if managed.version[0] != 1:
            raise ValueError(f"DLPack {managed.version[0]} is not supported")
        tensor = managed.tensor
        flags = managed.flags
    else:
        tensor = _Tensor.from_address(_get_pointer(capsule, b"dltensor"))
        flags = 0
    dtype = _read_dtype(tensor)
    shape = tuple(tensor.shape[: tensor.ndim])
    if 0 in shape:
        return np.empty(shape, dtype)
    if not tensor.data:
        raise ValueError("it has no memory yet")
    interface = {
        "version": 3,
        "typestr": f"|V{dtype.itemsize}",
        "data": (tensor.data + tensor.byte_offset, bool(flags & (_READ_ONLY | _IS_COPIED))),
        "shape": shape,
        "strides": tuple(step * dtype.itemsize for step in tensor.strides[: tensor.ndim]) if tensor.strides else None,
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface, capsule=capsule)).view(dtype)


def _read_dtype(tensor: _Tensor) -> np.dtype[Any]:
    if tensor.lanes == 1 and tensor.code in _KINDS:
        return get_numpy_dtype(f"{_KINDS[tensor.code]}{tensor.bits}")
    if tensor.lanes == 1 and tensor.code in _BYTE_TYPES and tensor.bits == 8:
        return get_numpy_dtype(_BYTE_TYPES[tensor.code])
    raise ValueError(f"DLPack type {tensor.code} with {tensor.lanes} x {tensor.bits} bits is not supported")
