"""A pool's attached worker and current blocks. Both can change at any ``await``, so background tasks look them up here."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from kvferry.clock import Clock
from kvferry.errors import KvferryError, PeerUnavailableError, Where
from kvferry.kvstore.daemon.blocks.device_grants import DeviceGrants
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.pools.lifecycle import Lifecycle
from kvferry.kvstore.pool.batch_pins import BatchPins
from kvferry.node import WorkerInfo
from kvferry.transfer.engine import Engine
from kvferry.types import NodeAddress


@dataclass(slots=True, eq=False)
class WorkerSession:
    """The state of one worker from when it attaches to a pool until it detaches.

    ``number`` is the session's sequence number in the pool. The future ``over`` gets an exception when the sidecar ends the
    session.
    """

    number: int
    worker: WorkerInfo
    over: asyncio.Future[None]
    device_engine: Engine | None = None
    """The transfer engine that sends KV straight from the worker's GPU memory, if the worker has shared it for GPUDirect."""
    device_grants: DeviceGrants | None = None
    """Tracks which of the worker's GPU blocks peers may write. It is None unless the worker receives KV by GPUDirect."""
    device_views: dict[int, tuple[Engine, DeviceGrants]] = field(default_factory=dict)
    """The sender and the tracker of incoming writes for each separately exported part (view) of the worker's GPU cache.

    A view is a set of KV cache groups. View 0 uses ``device_engine`` and ``device_grants`` instead.
    """
    _callbacks: dict[Callable[[], None], None] = field(default_factory=dict)

    def find_device(self, view: int) -> tuple[Engine | None, DeviceGrants | None]:
        """Return the transfer engine that sends from the worker's GPU memory, and the tracker of peers' writes to it.

        ``view`` selects the memory of one set of KV cache groups. Each result is None unless the worker has shared that memory
        with the sidecar for that direction.
        """
        return self.device_views.get(view, (None, None)) if view else (self.device_engine, self.device_grants)

    def on_end(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` once when the worker detaches, before its incoming transfers fail and its blocks are freed."""
        self._callbacks[callback] = None

    def close(self) -> None:
        """Run the callbacks that were registered for the moment when the worker detaches."""
        for callback in list(self._callbacks):
            callback()

    def end(self, error: KvferryError) -> None:
        """End the worker's Attach stream with ``error``, unless it has already ended."""
        if not self.over.done():
            self.over.set_exception(error)


@dataclass(slots=True, eq=False)
class PoolState:
    """The worker and the blocks that the pool at ``address`` has now, and whether it takes work.

    Attributes:
        generation_or_none: The blocks of the current model and layout. None before the first worker, and while either changes.
    """

    address: NodeAddress
    clock: Clock
    lifecycle: Lifecycle
    generation_or_none: PoolGeneration | None = None
    session_or_none: WorkerSession | None = None
    last_worker: WorkerInfo | None = None
    batch_pins: BatchPins = field(default_factory=BatchPins)

    @property
    def generation(self) -> PoolGeneration:
        """The pool's state for the attached worker's model and layout. Raises PeerUnavailableError if there is no worker."""
        if self.generation_or_none is None or self.session_or_none is None:
            raise self._no_worker_error()
        return self.generation_or_none

    @property
    def last_generation(self) -> PoolGeneration:
        """The pool's state for its latest model and layout, whose cached blocks can be read even without a worker.

        Raises PeerUnavailableError if no worker has set the pool up.
        """
        if self.generation_or_none is None:
            raise self._no_worker_error()
        return self.generation_or_none

    @property
    def store_or_none(self) -> Store | None:
        """The pool's block store, or None before the first worker attaches and while the model or layout changes."""
        return self.generation_or_none.store if self.generation_or_none is not None else None

    @property
    def session(self) -> WorkerSession:
        """The attached worker's session. Raises PeerUnavailableError if there is none."""
        if (session := self.session_or_none) is None:
            raise self._no_worker_error()
        return session

    @property
    def worker(self) -> WorkerInfo:
        return self.session.worker

    @property
    def worker_or_none(self) -> WorkerInfo | None:
        """The attached worker, or None until the pool has been set up for its model and layout."""
        return self.session_or_none.worker if self.session_or_none and self.generation_or_none else None

    def serves(self, store: Store) -> bool:
        """Return whether the sidecar may allocate blocks in ``store``: a worker is attached, and the pool has not replaced it."""
        return self.session_or_none is not None and self.store_or_none is store

    def _no_worker_error(self) -> PeerUnavailableError:
        return PeerUnavailableError(
            "no worker is attached",
            where=Where(peer=str(self.address)),
            why="the worker has detached" if self.generation_or_none is not None else "none has attached yet",
            hint="Retry elsewhere.",
        )
