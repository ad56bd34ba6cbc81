"""Describes a pool's regions, so that they can also be registered on a device that appears later."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.dmabuf_region import DmaBuf, DmaBufRegion, Piece
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.host_region import HostRegion
from kvferry.transfer.verbs.pieces import Range
from kvferry.transfer.verbs.way import Registered


@dataclass(frozen=True, slots=True)
class HostMemory:
    """A range of host memory to register as one MR on each device. Its owner must keep it mapped until it is deregistered."""

    address: int
    nbytes: int

    def register(self, adapter: Adapter) -> Registered:
        mr = adapter.register(self.address, self.nbytes, readable=False)
        return Registered(mr, self.address)

    def close(self) -> None:
        pass


@dataclass(slots=True)
class PiecedMemory:
    """A range of host memory, of which only ``pieces`` are to be registered. Its owner must keep them mapped."""

    address: int
    nbytes: int
    pieces: Sequence[Range] = ()

    def register(self, adapter: Adapter) -> Registered:
        """Return a registration that has no piece yet."""
        return Registered(HostRegion(adapter, self.address, self.nbytes), self.address)

    def close(self) -> None:
        pass


class DeviceMemory:
    """GPU memory as dma-bufs. Duplicates of their descriptors keep the memory allocated until :meth:`close`."""

    def __init__(self, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]) -> None:
        self._pieces = pieces
        self._buffers = []
        with translate_errors("cannot keep the descriptors of the dma-bufs"), ExitStack() as cleanup:
            for buffer in buffers:
                fd = os.dup(buffer.fd)
                cleanup.callback(os.close, fd)
                self._buffers.append(buffer._replace(fd=fd))
            self._cleanup = cleanup.pop_all()

    def register(self, adapter: Adapter) -> Registered:
        return Registered(DmaBufRegion(adapter, self._buffers, self._pieces), 0)

    def close(self) -> None:
        self._cleanup.close()
