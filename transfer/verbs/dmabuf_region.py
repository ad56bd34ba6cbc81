"""Registers GPU memory that is scattered over several dma-bufs as one region, in which each range has its own lkey and rkey."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

from kvferry.transfer.verbs.connection import Adapter

Piece = tuple[int, int, int, int]
"""A contiguous part of a region: (offset in the region, size, index of its dma-buf, offset in that dma-buf's memory)."""


class DmaBuf(NamedTuple):
    """The ``nbytes`` at ``offset`` in the dma-buf ``fd``. ``is_writable`` is whether peers may write them."""

    fd: int
    offset: int
    nbytes: int
    is_writable: bool


class DmaBufRegion:
    """GPU memory in several dma-bufs, registered on one RDMA device. It is used in place of a pyverbs MR.

    The registrations keep the memory allocated even after the dma-buf descriptors are closed.

    Attributes:
        lkey: (offset, size, address, lkey) of each contiguous range, as the native core takes them.
        writable: (offset, size, address, rkey) of each range that peers may write.

    Raises:
        KvferryError: The adapter cannot register a dma-buf.
    """

    def __init__(self, adapter: Adapter, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]) -> None:
        with ExitStack() as stack:
            mrs = [
                stack.enter_context(closing(adapter.register_dma_buf(fd, offset, nbytes, writable=is_writable)))
                for fd, offset, nbytes, is_writable in buffers
            ]
            self.close = stack.pop_all().close
        placed = [(offset, nbytes, buffers[index].offset + start, index) for offset, nbytes, index, start in pieces]
        self.lkey = [(offset, nbytes, address, int(mrs[index].lkey)) for offset, nbytes, address, index in placed]
        self.writable = [
            (offset, nbytes, address, int(mrs[index].rkey))
            for offset, nbytes, address, index in placed
            if buffers[index].is_writable
        ]
