"""Copy between device memory and the staging ring with torch, in order, on a stream separate from the engine's.

A gather first packs the pages into a contiguous device buffer and then copies that buffer to the host. A scatter does the
reverse. This takes one bus transfer per part instead of one per page.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import numpy.typing as npt

from kvferry.transfer.staged.parts import Part, rows

if TYPE_CHECKING:
    import torch

__all__ = ["CopyQueue", "CudaQueue", "DeviceCopier", "Mark"]


class Mark(Protocol):
    """An event recorded in a device queue, such as ``torch.cuda.Event``."""

    def query(self) -> bool:
        """Return whether all work before the event has finished. Raises RuntimeError on a device failure."""


class CopyQueue(Protocol):
    """An asynchronous, in-order queue of device work. Both methods raise RuntimeError on a device failure."""

    def run(self, work: Callable[[], None], after: Mark | None) -> Mark:
        """Enqueue ``work`` behind the event ``after``, which may come from any queue, and return its completion event."""

    def drain(self) -> None:
        """Block until all queued work has finished."""


class CudaQueue:
    """A :class:`CopyQueue` backed by a CUDA stream. ``after`` can be a ``torch.cuda.Event`` from the engine's stream."""

    def __init__(self, device: torch.device | str | int) -> None:
        import torch

        self._cuda: Any = torch.cuda  # torch.cuda is only partly annotated.
        self._stream = self._cuda.Stream(device)

    def run(self, work: Callable[[], None], after: Mark | None) -> Mark:
        if after is not None:
            assert isinstance(after, self._cuda.Event)  # noqa: S101 - a CUDA stream can only wait for CUDA events
            self._stream.wait_event(after)
        with self._cuda.stream(self._stream):
            work()
            event: Mark = self._stream.record_event()
        return event

    def drain(self) -> None:
        self._stream.synchronize()


class DeviceCopier:
    """Copies parts between device regions and ring slots, through a device buffer as large as the ring.

    Args:
        memory: The regions, as contiguous tensors of any dtype on one device.
        ring: uint8 array of shape ``[slots * slot_bytes]``. It must be pinned when used with an accelerator.
        slot_bytes: Size of one slot.

    Raises:
        ValueError: ``memory`` is empty, not contiguous, or spread over several devices.
    """

    def __init__(self, memory: Sequence[torch.Tensor], ring: npt.NDArray[np.uint8], slot_bytes: int) -> None:
        import torch

        if not memory or any(not region.is_contiguous() or region.device != memory[0].device for region in memory):
            raise ValueError("staged regions must be one or more contiguous tensors on the same device")
        self._torch = torch
        self._device = memory[0].device
        self._regions = [region.detach().view(-1).view(torch.uint8) for region in memory]
        self._ring = torch.from_numpy(ring).view(-1, slot_bytes)
        self._buffers = torch.empty(self._ring.shape, dtype=torch.uint8, device=self._device)

    def region_bytes(self, region: int) -> int | None:
        """Return the size of a region in bytes, or None if it does not exist."""
        return self._regions[region].numel() if 0 <= region < len(self._regions) else None

    def gather(self, part: Part) -> None:
        """Queue the copy of a part's pages into its slot, on the current stream."""
        source, row_indices, buffer = self._view_rows(part)
        self._torch.index_select(source, 0, row_indices, out=buffer)
        size = part.piece.nbytes
        self._ring[part.slot, :size].copy_(self._buffers[part.slot, :size], non_blocking=True)

    def scatter(self, part: Part) -> None:
        """Queue the copy of a slot's bytes into its part's pages, on the current stream."""
        target, row_indices, buffer = self._view_rows(part)
        size = part.piece.nbytes
        self._buffers[part.slot, :size].copy_(self._ring[part.slot, :size], non_blocking=True)
        target.index_copy_(0, row_indices, buffer)

    def _view_rows(self, part: Part) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the region viewed as rows, the part's row indices, and the slot's device buffer viewed as rows."""
        torch = self._torch
        region = self._regions[part.region]
        row_bytes, row_indices = rows(part.piece)
        # Use the widest element that the row size and alignment allow; 8-byte elements copy fastest.
        width = math.gcd(row_bytes, region.storage_offset(), 8)
        dtype = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.uint8}[width]
        region_rows = region[: region.numel() // row_bytes * row_bytes].view(dtype).view(-1, row_bytes // width)
        buffer = self._buffers[part.slot, : part.piece.nbytes].view(dtype).view(-1, row_bytes // width)
        index = torch.from_numpy(row_indices)
        if self._device.type == "cuda":
            # A copy from pageable memory would block on the stream. torch keeps the pinned tensor alive until it is read.
            index = index.pin_memory()
        return region_rows, index.to(self._device, non_blocking=True), buffer
