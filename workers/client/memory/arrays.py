"""Treats numpy arrays, torch tensors and DLPack tensors alike, and copies between them and pool memory."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from numpy.lib.stride_tricks import as_strided

from kvferry.errors import InvalidRequestError
from kvferry.transfer import native
from kvferry.workers.client.memory.dlpack import view_tensor
from kvferry.workers.client.spec import get_numpy_dtype
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.pages import Bytes, Indices

Array: TypeAlias = Any
"""A numpy array or a torch tensor. The client's public methods also accept other frameworks' tensors that support DLPack."""

# A strided array is copied by kvferry's C++ extension only if its contiguous ranges have at least this many bytes. For shorter
# ones, listing the ranges costs more than numpy's own strided copy.
_MIN_RUN_BYTES = 512
_BYTES_PER_THREAD = 8 << 20  # For fewer bytes, starting a copy thread costs more time than it saves.
_MAX_THREADS = 4


def is_array(value: object) -> bool:
    return isinstance(value, (np.ndarray, getattr(sys.modules.get("torch"), "Tensor", ())))


def as_array(value: object, name: str, *, allows_gpu: bool = True) -> Any:
    """View a DLPack tensor as an array, and return any other value unchanged. See :func:`view_tensor`."""
    return value if is_array(value) or not hasattr(value, "__dlpack__") else view_tensor(value, name, allows_gpu=allows_gpu)


def as_buffer(value: object, name: str, *, writable: bool = False) -> Bytes:
    """View a bytes-like object or a tensor as bytes. Raises InvalidRequestError unless it is contiguous host memory."""
    array = as_array(value, name)
    try:
        if not is_array(array):
            array = np.frombuffer(array, np.uint8)
        is_contiguous = array.flags.c_contiguous if isinstance(array, np.ndarray) else array.is_cpu and array.is_contiguous()
        data = to_bytes(array) if is_contiguous else None
    except (BufferError, RuntimeError, TypeError, ValueError):
        data = None
    if data is None:
        why = "it is strided or on a device" if is_array(array) else f"its type is {type(value).__name__}"
        raise InvalidRequestError(f"{name} must be bytes-like or a tensor, and contiguous in host memory", why=why, field=name)
    if writable:
        require_writable(data, name)
    return data


def to_bytes(tensor: Array) -> Bytes:
    """Return a tensor's bytes in row-major order: a view if it is contiguous in host memory, otherwise a copy."""
    if isinstance(tensor, np.ndarray):
        return np.ascontiguousarray(tensor).reshape(-1).view(np.uint8)
    import torch

    data: Bytes = tensor.detach().cpu().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
    return data


def as_integers(array: Array) -> Array:
    """View an array as integers of its item size: as a numpy array if it is in host memory, otherwise as a tensor."""
    name = f"int{8 * array.itemsize}"
    if isinstance(array, np.ndarray):
        return array.view(name)
    integers = array.detach().view(getattr(sys.modules["torch"], name))
    return integers.numpy() if integers.is_cpu else integers


def from_bytes(data: Bytes, dtype: str, shape: tuple[int, ...], *, as_torch: bool) -> Array:
    """View contiguous bytes as a numpy array of ``dtype`` and ``shape``, or as a torch tensor if ``as_torch`` is true."""
    if not as_torch:
        return data.view(get_numpy_dtype(dtype)).reshape(shape)
    import torch

    if not data.size:
        return torch.empty(shape, dtype=getattr(torch, dtype))
    return torch.from_numpy(data).view(getattr(torch, dtype)).reshape(shape)


def view_as(framework: str, data: Bytes, dtype: str, shape: tuple[int, ...]) -> Any:
    """View contiguous bytes as a tensor of "numpy", "torch" or "paddle"."""
    if framework in ("numpy", "torch"):
        return from_bytes(data, dtype, shape, as_torch=framework == "torch")
    if framework != "paddle":
        raise InvalidRequestError(f"framework must be numpy, torch or paddle, got {framework!r}", field="framework")
    import paddle

    if not data.size:
        return paddle.empty(shape, dtype, device="cpu")
    return paddle.from_dlpack(data).view(getattr(paddle, dtype)).reshape(shape)


def require_writable(array: Array, name: str) -> None:
    """Raise InvalidRequestError if an array is read-only or broadcast."""
    is_numpy = isinstance(array, np.ndarray)
    strides = zip(array.shape, array.strides if is_numpy else array.stride(), strict=True)
    if (is_numpy and not array.flags.writeable) or (array.nbytes and any(size > 1 and not step for size, step in strides)):
        raise InvalidRequestError(f"{name} is read-only or broadcast, so it cannot be written", field=name)


@dataclass(frozen=True, slots=True)
class _DeviceEvent:
    """A device event that makes its device current before each use, because a client's threads serve all devices."""

    device: Device
    event: DeviceEvent

    def query(self) -> bool:
        self.device.bind_thread()
        return self.event.query()

    def synchronize(self) -> None:
        self.device.bind_thread()
        self.event.synchronize()


def bind_thread(array: Array) -> None:
    """Make the device of ``array`` the calling thread's current one, as the client's background threads must before using it."""
    open_device(array).bind_thread()


def record_events(arrays: Iterable[Array]) -> list[DeviceEvent]:
    """Record and return an event on each device of ``arrays``. It completes after the work that this thread has queued there."""
    by_device = {array.device: array for array in arrays if not is_on_host(array)}
    return [_DeviceEvent(device, device.record_event()) for device in map(open_device, by_device.values())]


def wait_for(events: Iterable[DeviceEvent]) -> None:
    for event in events:
        event.synchronize()


def copy_bytes(dst: Bytes, src: Bytes) -> None:
    """Copy between flat arrays of one length."""
    start = np.zeros(1, np.uint64)
    native.copy(dst, src, start, start, np.array([len(src)], np.uint64))


def copy_rows(dst: Array, dst_rows: Indices, src: Array, src_rows: Indices) -> None:
    """Do ``dst[dst_rows] = src[src_rows]`` for two integer arrays, of which at most one is a torch tensor on a device."""
    if isinstance(dst, np.ndarray) and isinstance(src, np.ndarray):
        _copy_host_rows(dst, dst_rows, src, src_rows)
        return
    from kvferry.workers.device.tensor_copies import copy_tensor_rows

    def drain(chosen: slice, pinned: npt.NDArray[Any]) -> None:
        _copy_host_rows(dst, dst_rows[chosen], pinned, np.arange(len(pinned)))

    def fill(chosen: slice, pinned: npt.NDArray[Any]) -> None:
        _copy_host_rows(pinned, np.arange(len(pinned)), src, src_rows[chosen])

    if isinstance(dst, np.ndarray):
        copy_tensor_rows(src, src_rows, drain, to_host=True)
    else:
        copy_tensor_rows(dst, dst_rows, fill, to_host=False)


def is_on_host(array: Array) -> bool:
    return isinstance(array, np.ndarray) or bool(array.is_cpu)


def copy_device_tensor(tensor: Array, copy_host: Callable[[int, Bytes], None], *, to_host: bool) -> None:
    """Call :func:`kvferry.workers.device.tensor_copies.copy_tensor`, whose module imports torch."""
    from kvferry.workers.device.tensor_copies import copy_tensor

    copy_tensor(tensor, copy_host, to_host=to_host)


def move_tensor(tensor: Array, device: str) -> Array:
    """Return a contiguous copy of a torch tensor on ``device``. Either the tensor or the copy must be in host memory."""
    import torch

    moved = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    if tensor.is_cpu and moved.is_cpu:
        return moved.copy_(tensor.detach())
    host = to_bytes(tensor if tensor.is_cpu else moved)

    def copy_host(offset: int, pinned: Bytes) -> None:
        part = host[offset : offset + len(pinned)]
        copy_bytes(*((part, pinned) if moved.is_cpu else (pinned, part)))

    copy_device_tensor(moved if tensor.is_cpu else tensor, copy_host, to_host=moved.is_cpu)
    return moved


def _copy_host_rows(dst: npt.NDArray[Any], dst_rows: Indices, src: npt.NDArray[Any], src_rows: Indices) -> None:
    run = src.itemsize
    axes = [axis for axis in range(1, src.ndim) if src.shape[axis] > 1]
    while axes and dst.strides[axes[-1]] == src.strides[axes[-1]] == run:
        run *= src.shape[axes.pop()]
    if run < _MIN_RUN_BYTES or min(*dst.strides, *src.strides) < 0:
        for dst_row, src_row in zip(dst_rows.tolist(), src_rows.tolist(), strict=True):
            dst[dst_row] = src[src_row]
        return
    dst_offsets = _list_offsets(dst, dst_rows, axes)
    src_offsets = _list_offsets(src, src_rows, axes)
    lengths = np.full(len(src_offsets), run, np.uint64)
    native.copy(_view_span(dst), _view_span(src), dst_offsets, src_offsets, lengths, count_threads(run * len(lengths)))


def _list_offsets(array: npt.NDArray[Any], rows: Indices, axes: list[int]) -> npt.NDArray[np.uint64]:
    offsets: Indices = rows * array.strides[0]
    for axis in axes:
        offsets = np.add.outer(offsets, np.arange(array.shape[axis]) * array.strides[axis])
    return offsets.ravel().view(np.uint64)


def _view_span(array: npt.NDArray[Any]) -> Bytes:
    """View the bytes from the first element of ``array`` to its last, including the gaps."""
    if array.flags.c_contiguous:
        return array.reshape(-1).view(np.uint8)
    nbytes = array.itemsize + sum((size - 1) * stride for size, stride in zip(array.shape, array.strides, strict=True))
    return as_strided(array[(slice(1),) * array.ndim].view(np.uint8), (nbytes,), (1,))


def count_threads(nbytes: int) -> int:
    return max(1, min(nbytes // _BYTES_PER_THREAD, _MAX_THREADS, len(os.sched_getaffinity(0))))
