"""Port self-tests for ``kvferry doctor``: an RDMA write with read-back, and a probe for dma-buf support."""

from __future__ import annotations

import contextlib
import errno
import mmap
from pathlib import Path

import numpy as np

from kvferry.errors import InternalError, KvferryError, Stage, Where
from kvferry.transfer.native.verbs import try_pair
from kvferry.transfer.verbs import constants
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.connection import Adapter, sending_queue
from kvferry.transfer.verbs.device import Gid
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error

_WRITE_SECONDS = 10.0
_PAGE_BYTES = 4096
"""Size of the test page in bytes. It equals the largest RDMA MTU and must be the same on both hosts."""


class Trial:
    """One end of a write/read test, on a queue pair configured like a link's. Methods raise KvferryError on failure.

    Attributes:
        address: The queue pair address to send to the other end.
    """

    def __init__(self, adapter: Adapter, gid: Gid) -> None:
        self._port = adapter.port
        self._verbs = adapter.verbs
        self._gid = gid
        # Three pages: the source of our write, the target of the peer's write, and the buffer for reading back.
        self._pages = np.zeros((3, _PAGE_BYTES), np.uint8)
        self._pages[0] = np.random.default_rng().integers(1, 256, _PAGE_BYTES, np.uint8)
        with contextlib.ExitStack() as cleanup:
            registered = adapter.register(
                self._pages.ctypes.data, self._pages.nbytes, readable=self._port.settings.uses_region_keys
            )
            self._memory = cleanup.enter_context(contextlib.closing(registered))
            self._queue = cleanup.enter_context(contextlib.closing(sending_queue(adapter)))
            self.address = self._queue.address(gid)
            self._cleanup = cleanup.pop_all()

    def connect(self, peer: QueueAddress) -> tuple[int, int]:
        """Connect to ``peer`` and return the address and rkey of a page that only this peer may write and read."""
        self._queue.connect(peer, self._gid)
        landing = self._pages[1].ctypes.data
        return landing, self._queue.let_write(self._memory, landing, _PAGE_BYTES, readable=True)

    def write_and_read(self, landing: int, key: int) -> None:
        """Write a page to the peer's memory window at address ``landing`` with rkey ``key``, and read it back.

        Raises InternalError if the data differs.
        """
        written, _, read = self._pages
        with translate_errors(f"the write/read test failed on {self._port}"):
            for local, verb in ((written, constants.IBV_WR_RDMA_WRITE), (read, constants.IBV_WR_RDMA_READ)):
                with (
                    self._verbs.SGE(local.ctypes.data, _PAGE_BYTES, self._memory.lkey) as extent,
                    self._verbs.SendWR(opcode=verb, num_sge=1, sg=[extent]) as request,
                ):
                    request.set_wr_rdma(key, landing)
                    self._queue.carry_out(request)
        if not (written == read).all():
            raise InternalError(f"data was corrupted on {self._port}", why="the page read back differs from the page written")

    def write_natively(self, landing: int, key: int) -> None:
        """Write the test page through the native core, to verify that it works with this host's pyverbs and libibverbs.

        The core depends on the memory layout of pyverbs' objects, and on the libibverbs that pyverbs has loaded.
        """
        page = (self._pages[0].ctypes.data, _PAGE_BYTES, self._memory.lkey)
        with translate_errors(f"the native core cannot use the queue pairs of {self._port}"):
            status = WorkStatus(try_pair(self._queue.qp, _WRITE_SECONDS, page, (landing, key)))
        if status is not WorkStatus.SUCCESS:
            raise work_error(status, Where(Stage.CONNECT))

    def close(self) -> None:
        """Destroy the queue pair and invalidate the peer's rkey."""
        with translate_errors(f"{self._port} cannot release the test resources"):
            self._cleanup.close()


def write_and_read(adapter: Adapter, gid: Gid) -> None:
    """Run the write/read test in loopback between two queue pairs of one port. Raises KvferryError on failure."""
    with contextlib.closing(Trial(adapter, gid)) as initiator, contextlib.closing(Trial(adapter, gid)) as target:
        initiator.connect(target.address)
        window = target.connect(initiator.address)
        initiator.write_and_read(*window)
        if try_pair is not None:
            initiator.write_natively(*window)


def refusal_of_dma_bufs(adapter: Adapter) -> KvferryError | None:
    """Return None if the device can register dma-bufs, otherwise the error that explains why it cannot.

    The probe needs no GPU. It passes a descriptor that is not a dma-buf, which only a driver with dma-buf support inspects and
    rejects with EINVAL.
    """
    with Path("/dev/null").open("rb") as no_dma_buf:
        try:
            adapter.register_dma_buf(no_dma_buf.fileno(), 0, mmap.PAGESIZE).close()
        except KvferryError as error:
            return None if getattr(error.__cause__, "error_code", None) == errno.EINVAL else error
    return None
