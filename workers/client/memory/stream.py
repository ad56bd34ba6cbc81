"""Addresses scattered blocks of a pool as one stream of bytes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from kvferry.errors import ProtocolError
from kvferry.types import BlockId
from kvferry.workers.client.memory.arrays import copy_bytes
from kvferry.workers.device.pages import Bytes


class BlockStream:
    """Presents the scattered ``blocks`` of a pool as one byte stream. In the pool's ``memory``, each block is contiguous."""

    def __init__(self, memory: Bytes, blocks: Sequence[BlockId], block_bytes: int) -> None:
        starts = [place for place, block in enumerate(blocks) if not place or block != blocks[place - 1] + 1]
        # The offset in the byte stream at which each run of consecutive blocks starts.
        self._offsets = [start * block_bytes for start in starts]
        self._runs = [
            memory[blocks[start] * block_bytes : (blocks[end - 1] + 1) * block_bytes]
            for start, end in zip(starts, [*starts[1:], len(blocks)], strict=True)
        ]

    def list_views(self, offset: int, nbytes: int) -> list[Bytes]:
        """Return the views of pool memory that make up a byte range of the stream.

        Raises ProtocolError if it is out of bounds.
        """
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
        """Return ``nbytes`` of the stream from ``offset``: as a view if they are contiguous in the pool, otherwise as a copy."""
        if len(views := self.list_views(offset, nbytes)) == 1:
            return views[0]
        self.copy(offset, data := np.empty(nbytes, np.uint8), to_stream=False)
        return data
