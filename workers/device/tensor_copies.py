"""Copies torch tensors of any shape between a device and unpinned host memory, through bounce buffers.

The copies run on the calling thread's current stream, and have ended when a function returns. Their buffers come from torch's
cache of pinned memory, so only the first call allocates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from kvferry.workers.device import bounce
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.pages import Bytes, Indices
from kvferry.workers.device.small_copies import upload


def copy_tensor(tensor: torch.Tensor, copy_host: Callable[[int, Bytes], None], *, to_host: bool) -> None:
    """Copy all bytes of a device tensor in row-major order.

    ``copy_host(offset, data)`` must consume the bytes from ``offset`` on if ``to_host`` is set, and otherwise provide them.
    """
    device = open_device(tensor)

    def start_dma(part: torch.Tensor, buffer: Bytes) -> DeviceEvent:
        pinned = _view_like(buffer, part)
        target, source = (pinned, part) if to_host else (part, pinned)
        target.copy_(source, non_blocking=True)
        return device.record_event()

    def copy_part(offset: int, nbytes: int, buffer: Bytes) -> None:
        copy_host(offset, buffer[:nbytes])

    pieces = []
    offset = 0
    for part in _split_tensor(tensor.detach()):
        pieces.append(bounce.Piece(partial(start_dma, part), partial(copy_part, offset, part.nbytes)))
        offset += part.nbytes
    _run(device, pieces, min(tensor.nbytes, bounce.BUFFER_BYTES), to_host=to_host)


def copy_tensor_rows(
    tensor: torch.Tensor, rows: Indices, copy_host: Callable[[slice, npt.NDArray[Any]], None], *, to_host: bool
) -> None:
    """Copy ``tensor[rows]``, where ``tensor`` holds integers on a device.

    ``copy_host(chosen, data)`` must consume ``tensor[rows[chosen]]`` if ``to_host`` is set, and otherwise provide it.
    """
    if not len(rows):
        return
    device = open_device(tensor)
    row_bytes = tensor[0].nbytes
    max_rows = max(1, bounce.BUFFER_BYTES // row_bytes)

    def view_rows(chosen: slice, buffer: Bytes) -> torch.Tensor:
        nbytes = len(rows[chosen]) * row_bytes
        return torch.from_numpy(buffer[:nbytes]).view(tensor.dtype).view(-1, *tensor.shape[1:])

    def start_dma(chosen: slice, buffer: Bytes) -> DeviceEvent:
        index = upload(np.array(rows[chosen], np.int64), tensor.device)
        pinned = view_rows(chosen, buffer)
        if to_host:
            pinned.copy_(tensor[index], non_blocking=True)
        else:
            tensor[index] = pinned.to(tensor.device, non_blocking=True)
        return device.record_event()

    def copy_part(chosen: slice, buffer: Bytes) -> None:
        copy_host(chosen, view_rows(chosen, buffer).numpy())

    parts = [slice(first, first + max_rows) for first in range(0, len(rows), max_rows)]
    pieces = [bounce.Piece(partial(start_dma, part), partial(copy_part, part)) for part in parts]
    _run(device, pieces, min(len(rows), max_rows) * row_bytes, to_host=to_host)


def _run(device: Device, pieces: list[bounce.Piece], nbytes: int, *, to_host: bool) -> None:
    count = min(2, len(pieces))
    device.bind_thread()
    buffers = bounce.allocate_buffers(device, nbytes, count) or [np.empty(nbytes, np.uint8) for _ in range(count)]
    with torch.inference_mode():
        bounce.copy_pieces(pieces, buffers, to_host=to_host)


def _view_like(buffer: Bytes, tensor: torch.Tensor) -> torch.Tensor:
    return torch.from_numpy(buffer[: tensor.nbytes]).view(tensor.dtype).view(tensor.shape)


def _split_tensor(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield views that each fit a bounce buffer, and together hold the tensor's elements in row-major order."""
    if not tensor.nbytes:
        return
    if tensor.nbytes <= bounce.BUFFER_BYTES:
        yield tensor
    elif max_rows := bounce.BUFFER_BYTES // tensor[0].nbytes:
        yield from torch.split(tensor, max_rows)
    else:
        for row in tensor:
            yield from _split_tensor(row)
