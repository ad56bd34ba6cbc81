"""Describes the store pool that the tensor-parallel ranks of one host and pipeline stage share. Pure (no I/O).

Each block of the pool holds the KV heads of all those ranks, without duplicates. If all TP ranks are on the host, the blocks and
their keys equal those of an engine without tensor parallelism, so instances of different TP sizes can share them.

On disk and in the object store, blocks have the axis order of ``Share.pool_layout``. In memory, the axes are reordered so that
each GPU copies large contiguous ranges.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from kvferry.layout import Axis, Layout
from kvferry.workers.device.pages import PageArray, view_pages


@dataclass(frozen=True, slots=True)
class Share:
    """Describes which KV heads of each block belong to one rank, when several ranks share a store pool.

    Attributes:
        layout: The KV layout of this rank alone.
        num_ranks: The number of consecutive tensor-parallel ranks that share the pool.
    """

    layout: Layout
    num_ranks: int = 1

    @staticmethod
    def fit(layout: Layout, num_ranks: int) -> Share:
        """Return this rank's slice of a store pool that ``num_ranks`` TP ranks share.

        If the ranks and their KV heads cannot be divided evenly among such pools, the rank gets a whole pool to itself.
        """
        is_aligned = (
            layout.tp_size % num_ranks == 0 and max(num_ranks, layout.head_copies) % min(num_ranks, layout.head_copies) == 0
        )
        return Share(layout, num_ranks if is_aligned else 1)

    @property
    def index(self) -> int:
        """The rank's index among the ranks that share the pool."""
        return self.layout.tp_rank % self.num_ranks

    @property
    def num_copies(self) -> int:
        """The number of the pool's ranks that hold the same heads."""
        return min(self.layout.head_copies, self.num_ranks)

    @property
    def num_parts(self) -> int:
        """The number of slices in each store block: one per TP rank, except that ranks with the same KV heads share one."""
        return self.num_ranks // self.num_copies

    @property
    def part(self) -> int:
        """The index of this rank's slice within each block of a store pool that several TP ranks share.

        Ranks with the same KV heads have the same slice.
        """
        return self.index // self.num_copies

    @property
    def is_writer(self) -> bool:
        """Whether this is the first of the ranks that hold the same KV heads, and so can store them on behalf of the others."""
        return self.index % self.num_copies == 0

    @property
    def pool_layout(self) -> Layout:
        ours = self.layout
        count = self.num_ranks
        heads = ours.heads * self.num_parts
        copies = ours.head_copies // self.num_copies
        return replace(ours, heads=heads, tp_rank=ours.tp_rank // count, tp_size=ours.tp_size // count, head_copies=copies)

    def list_layouts(self) -> list[Layout]:
        """Return the layout of each of the pool's ranks."""
        return [replace(self.layout, tp_rank=self.layout.tp_rank - self.index + index) for index in range(self.num_ranks)]

    @property
    def pool_order(self) -> tuple[Axis, ...]:
        """The axis order for the shared pool's memory that lets each rank copy the largest contiguous ranges.

        It is () if the KV layout cannot be reordered. If the ranks hold different KV heads, the head axis is outermost. Each
        rank's data is then one contiguous region, and the rank needs to pin only that region for DMA.
        """
        order = self.layout.order
        if self.layout.layer_dims or order[2] is not Axis.HEAD:
            return ()
        outer = (Axis.BLOCK,) if self.num_parts == 1 else (Axis.HEAD, Axis.BLOCK)
        return (*outer, *(axis for axis in order if axis not in outer))

    @property
    def is_head_major(self) -> bool:
        return self.pool_order[:1] == (Axis.HEAD,)

    def view_pages(self, arena: Any, pool_layout: Layout) -> list[Any]:
        """Return views ``[blocks, bytes]`` of this rank's KV heads in the shared store pool.

        There is one view per layer, or one per head and layer if the head axis is the pool's outermost.
        """
        num_parts = self.num_parts
        part = self.part
        if pool_layout.order[0] is Axis.HEAD:
            head = replace(pool_layout, heads=1)
            return [
                pages
                for memory in self.view_part(arena, pool_layout).reshape(self.layout.heads, -1)
                for pages in view_pages(memory, head)
            ]
        return [
            PageArray(offset + part * (nbytes // num_parts), stride, nbytes // num_parts).view(arena, pool_layout.blocks)
            for offset, stride, nbytes in pool_layout.locate_pages()
        ]

    def view_part(self, arena: Any, pool_layout: Layout) -> Any:
        """Return the byte range of the pool's shared memory (``arena``) that this rank accesses."""
        num_parts = self.num_parts if pool_layout.order[0] is Axis.HEAD else 1
        return arena[: pool_layout.pool_bytes].reshape(num_parts, -1)[self.part % num_parts]

    def match_pages(self, layers: list[Any], pool_layout: Layout) -> list[Any]:
        """Split the GPU's per-layer KV arrays to match the arrays of the shared host pool, so that they can be copied pairwise.

        If the pool's outermost axis is the KV head, the result has one array per head and layer. Otherwise ``layers`` already
        matches, and is returned unchanged.
        """
        if pool_layout.order[0] is not Axis.HEAD:
            return layers
        nbytes = self.layout.tensors * self.layout.page_bytes // self.layout.heads
        return [pages[:, head * nbytes : (head + 1) * nbytes] for head in range(self.layout.heads) for pages in layers]

    def select_writes(self, num_blocks: int) -> slice:
        """Return which of ``num_blocks`` blocks this rank copies from its GPU to the shared store pool.

        Ranks with the same KV heads have identical data, so they divide the blocks among themselves to use all their PCIe links.
        """
        replica = self.index % self.num_copies
        return slice(num_blocks * replica // self.num_copies, num_blocks * (replica + 1) // self.num_copies)
