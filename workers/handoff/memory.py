"""Hides where a rank's KV cache lives: in the sidecar's shared memory (the arena), or elsewhere and staged through it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np

from kvferry.common import logs
from kvferry.common.protocol.staging import SEGMENT_BYTES
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.reading import WHERE
from kvferry.workers.device.base import DeviceEvent, HostDevice
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, DevicePages, Geometry, Indices, PageCopy, view_slots
from kvferry.workers.device.slots import Lease, Purpose, SlotTable

log = logging.getLogger(__name__)

Blocks: TypeAlias = Sequence[int] | Indices
"""Block IDs: a flat sequence that applies to all layers, or an array ``[layers, blocks]``."""
Payload: TypeAlias = Blocks | Callable[[Bytes, Sequence[int]], list[PageCopy]]
"""The data to pass through host staging buffers: KV block IDs, or a function that lists the memory copies to perform."""
Copies: TypeAlias = list[Future[None]]


class Memory(Protocol):
    """Gives the sidecar access to a rank's KV blocks, either in place or through leased staging slots."""

    @property
    def max_blocks(self) -> int:
        """The number of blocks that a hand-off copies through host staging slots in one step (segment).

        It is 0 if the sidecar writes straight into the KV cache, which then needs no staging.
        """

    @property
    def max_lease(self) -> int: ...

    @property
    def in_place(self) -> PageState | None:
        """The ``PageState`` with which to tell the sidecar that it can read finished blocks directly from the KV cache.

        It is None if the sidecar cannot access the cache, so that blocks must first be copied to host staging slots.
        """

    def reserve_for_receives(self) -> bool:
        """Reserve part of the staging buffer for incoming KV. Return False while outgoing KV still occupies some of that part."""

    def count_receivable(self) -> int:
        """Return how many staging slots (host buffers for KV blocks) an incoming transfer could get without waiting.

        The result may exceed ``max_lease``, the most slots that one transfer may wait for.
        """

    def lease(self, purpose: Purpose, cargo: Payload, num_slots: int, on_granted: Callable[[], None]) -> Lease:
        """Request staging slots. ``on_granted`` is called at once if they are free, or else when others have been released.

        A request with the purpose PREFETCH does not queue: if no slots are free now, it gets none.
        """

    def release(self, lease: Lease) -> None: ...

    def copy(self, cargo: Payload, slots: Sequence[int], after: DeviceEvent | None, *, to_host: bool) -> Copies:
        """Start copying between the cache and the staging ``slots``, once the device event ``after`` has completed.

        If ``slots`` is empty, the returned futures only wait for the event. An upload that has already ended has no future.
        """


class ArenaMemory:
    """A KV cache that lives in the sidecar's shared memory (the arena), and so needs no staging slots or copies."""

    max_blocks = 0
    max_lease = 0
    in_place = PageState.READY

    def reserve_for_receives(self) -> bool:
        return True

    def count_receivable(self) -> int:
        return 0

    def lease(self, purpose: Purpose, cargo: Payload, num_slots: int, on_granted: Callable[[], None]) -> Lease:
        on_granted()
        return Lease(purpose, num_slots, () if callable(cargo) else tuple(cargo))

    def release(self, lease: Lease) -> None:
        pass

    def copy(self, cargo: Payload, slots: Sequence[int], after: DeviceEvent | None, *, to_host: bool) -> Copies:
        return []


class _HostCopier(HostDevice):
    """The device adapter for those KV arrays that a GPU engine keeps in host memory.

    Their copies still wait for GPU events, so it makes the engine's GPU current on the copying threads.
    """

    def __init__(self, bind_thread: Callable[[], None]) -> None:
        self._bind_thread = bind_thread

    def bind_thread(self) -> None:
        self._bind_thread()


class _HostPages(NamedTuple):
    """The staging pool as one array for each of the cache's, and the geometry of the copies between them, if they match."""

    arrays: list[Bytes]
    geometry: Geometry | None


class StagedMemory:
    """A KV cache whose hand-offs are copied through a staging pool in the sidecar's shared memory.

    Staging slots that are in use stay reserved across a reconnect to the sidecar, because the pool may keep the same memory and
    an earlier copy may still access them.

    Args:
        pages: The cache's arrays: one per layer, or separate K and V arrays for each layer.
        layout: The layout of the staging pool.
        check: Validates received KV before it is copied into the cache, given the pool's arrays and the slots to copy. It may
            raise KvferryError.
        has_device: Whether ``copier`` serves an accelerator. If so, a second copier is created for any arrays that the engine
            keeps in host memory, as HiSparse does.

    Attributes:
        in_place: None if blocks must be staged. The caller sets it to ``PageState.ON_DEVICE`` while the sidecar can read the
            cache directly through GPUDirect.
    """

    def __init__(
        self,
        copier: Copier,
        pages: Sequence[DevicePages],
        layout: Layout,
        check: Callable[[Sequence[Bytes], Sequence[int]], None] | None = None,
        *,
        has_device: bool = False,
    ) -> None:
        self.layout = layout
        self.slots = SlotTable(layout.blocks)
        self.max_lease = self.slots.max_lease
        self.max_blocks = min(self.max_lease, max(1, SEGMENT_BYTES // layout.block_bytes))
        self.in_place: PageState | None = None
        self.pool: Bytes | None = None
        self._copier = copier
        self._host_copier = Copier(_HostCopier(copier.device.bind_thread)) if has_device else None
        self._pages = pages
        self._check = check
        self._host: _HostPages | None = None
        self._waiting: dict[Lease, Callable[[], None]] = {}

    def use(self, arena: Bytes | None) -> None:
        """Place the staging pool at the start of the sidecar's shared memory, and pin it in the background."""
        previous = self.pool
        self.pool = None
        self._host = None
        if previous is not None:
            self._copier.start_unpinning(previous)
        if arena is not None:
            pool = arena[: self.layout.pool_bytes]
            self._copier.start_pinning(pool)
            log.info("staging pool ready: %s", logs.shown(blocks=self.layout.blocks, bytes=pool.nbytes))
            arrays = view_slots(pool, self.layout, split_tensors=len(self._pages) > self.layout.layers)
            self._host = _HostPages(arrays, _find_geometry(self._pages, arrays))
            self.pool = pool

    def close(self) -> None:
        self.use(None)
        for copier in filter(None, (self._copier, self._host_copier)):
            copier.close()

    def reserve_for_receives(self) -> bool:
        return self.slots.reserve_for_receives()

    def count_receivable(self) -> int:
        return self.slots.count_receivable()

    def lease(self, purpose: Purpose, cargo: Payload, num_slots: int, on_granted: Callable[[], None]) -> Lease:
        lease = self.slots.request(purpose, num_slots)
        if lease.slots:
            on_granted()
        elif purpose is not Purpose.PREFETCH:
            self._waiting[lease] = on_granted
        return lease

    def release(self, lease: Lease) -> None:
        self._waiting.pop(lease, None)
        for granted in self.slots.release(lease):
            self._waiting.pop(granted)()

    def copy(self, cargo: Payload, slots: Sequence[int], after: DeviceEvent | None, *, to_host: bool) -> Copies:
        pool = self.pool
        host = self._host
        if pool is None or host is None or after is None:
            raise PeerUnavailableError("the engine lost its sidecar", where=WHERE)
        if not slots:
            return [self._copier.wait(after)]
        if self._check is not None and not to_host:
            self._check(host.arrays, slots)
        copies = cargo(pool, slots) if callable(cargo) else self._pair_blocks(cargo, host, slots)
        if to_host:
            return [self._choose_copier(copy).download(copy, after) for copy in copies]
        if len(copies) > 1:  # Each may be small, but together they could keep the caller for long.
            return [self._choose_copier(copy).upload(copy, after) for copy in copies]
        futures = [self._choose_copier(copy).queue_upload(copy, after) for copy in copies]
        return [future for future in futures if future is not None]

    def _pair_blocks(self, blocks: Blocks, host: _HostPages, slots: Sequence[int]) -> list[PageCopy]:
        """Return the copies between blocks and slots: one, or one for each layer if the layers have different blocks."""
        rows = np.atleast_2d(blocks) if isinstance(blocks, np.ndarray) else [blocks]
        if len(rows) == 1 or np.all(rows == rows[0]):
            return [PageCopy(self._pages, rows[0], host.arrays, slots, host.geometry)]
        width = len(host.arrays) // len(rows)
        layers = [slice(layer * width, (layer + 1) * width) for layer in range(len(rows))]
        return [PageCopy(self._pages[layer], row, host.arrays[layer], slots) for layer, row in zip(layers, rows, strict=True)]

    def _choose_copier(self, copy: PageCopy) -> Copier:
        return self._host_copier if self._host_copier and not is_on_device(copy.device[0]) else self._copier


def _find_geometry(pages: Sequence[DevicePages], host: Sequence[Bytes]) -> Geometry | None:
    try:
        return PageCopy(pages, (), host, ()).measure()
    except ValueError:  # The cache is always packed, or else each copy reports the mismatch.
        return None


def cut_blocks(blocks: Blocks, first: int, end: int) -> Blocks:
    return blocks[..., first:end] if isinstance(blocks, np.ndarray) else blocks[first:end]


def is_on_device(pages: DevicePages) -> bool:
    return getattr(getattr(pages, "device", None), "type", "cpu") != "cpu"


def when_copied(copies: Copies, on_end: Callable[[KvferryError | None], None], first: int = 0) -> None:
    """Call ``on_end``, on any thread, once all ``copies`` have finished, failed or been cancelled.

    Its argument is the first KvferryError among them, or None. Cancellation does not count as an error.
    """
    for index in range(first, len(copies)):
        if not copies[index].done():
            copies[index].add_done_callback(lambda _, rest=index + 1: when_copied(copies, on_end, rest))  # type: ignore[misc]
            return
    errors = (copy.exception() for copy in copies if not copy.cancelled())
    on_end(next((error for error in errors if isinstance(error, KvferryError)), None))
