"""Base classes that adapt the native endpoint and its links to the transport interface."""

from __future__ import annotations

import weakref
from collections import deque
from itertools import starmap

import numpy as np
import numpy.typing as npt

from kvferry.errors import KvferryError
from kvferry.native.status import Status
from kvferry.transfer import native
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Batch, Completion


class NativeTransport:
    """Base class for transports that use the native endpoint of ``regions``. The caller keeps ownership of ``regions``."""

    def __init__(self, identity: Identity, regions: Regions) -> None:
        self._identity = identity
        self._regions = regions
        self._links: weakref.WeakSet[NativeLink] = weakref.WeakSet()

    def register(self, memory: npt.NDArray[np.uint8], fd: int | None = None) -> int:
        return self._regions.register(memory, fd)

    def deregister(self, region: int, seconds: float) -> bool:
        return self._regions.deregister(region, seconds)

    def close(self) -> None:
        for link in list(self._links):
            link.end()


class NativeLink:
    """Implements ``TransportLink`` on top of a native link, which it owns.

    The attribute ``native_link`` exposes that link, so that the process's shared polling threads can wait on it.
    """

    def __init__(self, link: native.Link, detail: str) -> None:
        self._link = self.native_link = link
        self._detail = detail
        self._rejected: deque[Completion] = deque()

    @property
    def detail(self) -> str:
        return self._detail

    @property
    def ended(self) -> bool:
        return self._link.ended

    @property
    def error(self) -> KvferryError | None:
        return None

    def submit(self, *batches: Batch) -> int:
        for accepted, batch in enumerate(batches):
            grant, epoch = batch.scope or (0, 0)
            status = self._link.submit(
                batch.id,
                batch.op,
                batch.traffic,
                grant,
                epoch,
                batch.tag,
                batch.local_region,
                batch.remote_region,
                batch.local_offsets,
                batch.remote_offsets,
                batch.lengths,
                batch.deadline,
                batch.local_steps,
                batch.remote_steps,
            )
            if status == Status.BUSY:
                return accepted
            if status != Status.OK:
                self._rejected.append(Completion(batch.id, Status(status), 0, 0.0))
                self._link.wake()
        return len(batches)

    def poll(self, seconds: float) -> list[Completion]:
        ended = self._link.poll(0.0 if self._rejected else seconds)
        done = list(starmap(Completion, ended))
        while self._rejected:
            done.append(self._rejected.popleft())
        return done

    def cancel(self, batch: int) -> None:
        self._link.cancel(batch)

    def note(self, data: bytes) -> bool:
        return self._link.note(data) != Status.BUSY

    def wake(self) -> None:
        self._link.wake()

    def end(self) -> None:
        self._link.end()
