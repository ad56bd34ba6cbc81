"""The memory of a rank's KV cache, addressed as if its allocations were adjacent.

vLLM's extensible cache gives each layer a storage of its own, with unmapped address space in between. Closing those gaps yields
the offsets of an ordinary cache, so both have the same layout, fingerprint and stored blocks.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING

from kvferry.layout import Axis, Layout
from kvferry.workers.device.pages import DevicePages, PageArray

if TYPE_CHECKING:
    import torch


class CacheMemory:
    """The allocations of a KV cache, addressed as one range of bytes.

    ``buffers`` are flat uint8 tensors or arrays, in address order. ``order`` is the cache's axis order, if it is known.
    """

    def __init__(self, buffers: Sequence[DevicePages], order: tuple[Axis, ...] | None = None) -> None:
        self.buffers = buffers
        self.order = order
        self._starts = list(accumulate(map(len, buffers), initial=0))

    @property
    def nbytes(self) -> int:
        return self._starts[-1]

    @staticmethod
    def of(tensors: Iterable[torch.Tensor]) -> CacheMemory:
        """Build a :class:`CacheMemory` from the distinct storages that underlie the KV cache's ``tensors``."""
        import torch

        views = {view.untyped_storage().data_ptr(): view for view in tensors}
        flat = (torch.empty(0, dtype=torch.uint8, device=views[key].device).set_(views[key].untyped_storage()) for key in views)
        return CacheMemory(sorted(flat, key=torch.Tensor.data_ptr))

    def find_offset(self, tensor: torch.Tensor) -> int:
        """Return the byte offset at which ``tensor`` starts in the KV cache, counting the allocations as adjacent."""
        index = [buffer.data_ptr() for buffer in self.buffers].index(tensor.untyped_storage().data_ptr())
        return self._starts[index] + int(tensor.storage_offset()) * tensor.itemsize

    def view(self, offset: int, stride: int, nbytes: int, num_rows: int) -> DevicePages:
        """Return a view of ``num_rows`` KV cache pages, which start at byte ``offset`` and are ``stride`` bytes apart.

        Each page has ``nbytes`` bytes. All of them must lie in the same allocation.
        """
        index = bisect_right(self._starts, offset) - 1
        return PageArray(offset - self._starts[index], stride, nbytes).view(self.buffers[index], num_rows)

    def view_pages(self, layout: Layout) -> list[DevicePages]:
        """Return a view of each layer's pages in the KV cache, whose dimensions ``layout`` gives.

        If this object knows the cache's axis order (such as layer-major or block-major), it ignores the order in ``layout``. The
        caller can thus pass the KV store's layout, which may have another order.
        """
        layout = replace(layout, order=self.order or layout.order)
        return [self.view(*location, layout.blocks) for location in layout.locate_pages()]


def as_cache_memory(memory: CacheMemory | DevicePages) -> CacheMemory:
    """Accept a flat uint8 tensor or array in place of a :class:`CacheMemory`."""
    return memory if isinstance(memory, CacheMemory) else CacheMemory([memory])
