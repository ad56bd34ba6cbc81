"""Addresses scattered blocks of a pool as one stream of bytes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from kvferry.errors import ProtocolError
from kvferry.types import BlockId
from kvferry.workers.client.memory.arrays import copy_bytes
from kvferry.workers.device.pages import Bytes

__all__ = ["BlockStream"]


class BlockStream:
    """The bytes of ``blocks``, in their order. ``memory`` is a block-major pool."""

    def __init__(self, memory: Bytes, blocks: Sequence[BlockId], block_bytes: int) -> None:
        starts = [place for place, block in enumerate(blocks) if not place or block != blocks[place - 1] + 1]
        # The offset in the byte stream at which each run of consecutive blocks starts.
        self._offsets = [start * block_bytes for start in starts]
        self._runs = [
            memory[blocks[start] * block_bytes : (blocks[end - 1] + 1) * block_bytes]
            for start, end in zip(starts, [*starts[1:], len(blocks)], strict=True)
        ]

    def list_views(self, offset: int, nbytes: int) -> list[Bytes]:
        """Return the contiguous pieces of a range. Raises ProtocolError if it ends beyond the stream."""
        views = []
        end = offset + nbytes
        while offset < end:
            index = bisect_right(self._offsets, offset) - 1
            views.append(self._runs[index][offset - self._offsets[index] :][: end - offset])
            if not len(views[-1]):
                raise ProtocolError("the stored data describes bytes beyond its end")
            offset += len(views[-1])
        return views

    def copy(self, offset: int, data: Bytes, *, to_stream: bool) -> None:
        for piece in self.list_views(offset, len(data)):
            part = data[: len(piece)]
            data = data[len(piece) :]
            copy_bytes(*((piece, part) if to_stream else (part, piece)))

    def read(self, offset: int, nbytes: int) -> Bytes:
        """Return a view of a range, or a copy if it is not contiguous in the pool."""
        if len(views := self.list_views(offset, nbytes)) == 1:
            return views[0]
        self.copy(offset, data := np.empty(nbytes, np.uint8), to_stream=False)
        return data
