"""Gives a store its memory in the background, and its new blocks to the pool. ``kvstore.growth`` makes the decisions.

While the store grows, it refuses an allocation instead of evicting for it, and the caller retries. Once it lacks room it works as
a smaller store, and grows again if room returns.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from kvferry.common.backoff import double_delay
from kvferry.common.supervisor import restarting
from kvferry.common.values import format_size
from kvferry.common.waiting import wait_for_event
from kvferry.config import DaemonConfig
from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.blocks.backing import ArenaBacking
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.growth import Room, Stripes, count_room, list_ranges
from kvferry.layout import Layout

log = logging.getLogger(__name__)

_MIN_RETRY_SECONDS = 0.5
_MAX_RETRY_SECONDS = 30.0


class Growth:
    """Grows one store, through all models and layouts that it serves. Event loop only.

    Attributes:
        is_attached: Returns whether a worker uses the store.
        on_change: Called when the result of :meth:`explain` may have changed.
    """

    def __init__(self, config: DaemonConfig, backing: ArenaBacking, size: int, page_bytes: int, *, is_auto: bool) -> None:
        self.is_attached: Callable[[], bool] = lambda: True
        self.on_change: Callable[[], None] = lambda: None
        self._name = config.node
        self._quotas = config.quota
        self._backing = backing
        self._size = size
        self._page_bytes = page_bytes
        self._is_auto = is_auto
        self._stripes = Stripes(None, size, page_bytes)
        self._reserved = self._stripes.empty
        self._registered = self._stripes.empty
        self._store: Store | None = None
        self._num_refusals = 0  # The store's count when it last got blocks.
        self._obstacle: Room | None = None
        self._wakeup = asyncio.Event()
        self._stepping = asyncio.Lock()

    @property
    def num_usable(self) -> int:
        """The number of blocks that have memory, in the layout that was prepared last."""
        return self._stripes.count_blocks(self._registered)

    @property
    def _is_complete(self) -> bool:
        return self._registered == self._stripes.full

    def explain(self) -> str:
        """Return a warning if the store has stopped short of its size, unless it has a fair part of memory that stores share."""
        num_registered = self._stripes.count_bytes(self._registered)
        if self._obstacle is None or (self._obstacle.is_share and num_registered >= self._size // 4):
            return ""
        return self._describe_stop(self._obstacle)

    async def prepare(self, layout: Layout) -> None:
        """Get the first blocks of a new layout. No block store may be open on the arena, and this must not be cancelled."""
        stripes = Stripes(layout, self._size, self._page_bytes)
        self._store = None
        if not stripes.matches(self._stripes):
            async with self._stepping:
                await self._change_stripes(stripes)
        self._stripes = stripes
        if not self.num_usable:
            await self._step()

    def serve(self, store: Store) -> None:
        """Add blocks to ``store``, which has the prepared layout, from now on."""
        self._store = store
        self._num_refusals = 0
        self._publish()
        self._wakeup.set()

    @restarting("the store's growth")
    async def run(self) -> None:
        """Grow the store until it has its whole arena."""
        if self._obstacle is None:
            await self._wakeup.wait()
        pause = 0.0
        while not self._is_complete:
            if self._obstacle is None:
                pause = 0.0
            else:
                pause = double_delay(pause, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
                self._wakeup.clear()
                await wait_for_event(self._wakeup, pause)
            # Memory that a stopped engine has freed is not taken, because it needs that to start again.
            if self._obstacle is None or self.is_attached():
                try:
                    await self._step()
                except Exception:  # The store must not refuse allocations for blocks that may never come.
                    self._record(Room(0, "of an internal error"))
                    raise

    async def _change_stripes(self, stripes: Stripes) -> None:
        """Switch to other stripes. A store that is not complete starts again, because its memory is in the wrong places."""
        if self._is_complete:
            ends = stripes.full
        else:
            ends = stripes.empty
            if ranges := list_ranges(self._stripes.empty, self._reserved):
                self._registered = self._stripes.empty
                await in_own_thread(partial(self._backing.release, ranges))
        self._stripes = stripes
        self._reserved = ends
        self._registered = ends

    async def _step(self) -> None:
        async with self._stepping:
            if self._is_complete:
                return
            try:
                obstacle = await self._reserve()
            except OSError as error:
                obstacle = Room(0, f"the kernel refuses more ({error.strerror or error})")
            self._record(await self._register(obstacle))

    async def _reserve(self) -> Room | None:
        """Reserve the memory of one step, or return the limit that prevents that. Raises OSError."""
        if self._reserved == self._stripes.full:
            return None
        limits = await in_own_thread(self._backing.read_limits)
        num_reserved = self._stripes.count_bytes(self._reserved)
        room = count_room(limits, self._size, num_reserved, is_auto=self._is_auto)
        ends = self._stripes.plan_step(self._reserved, room.nbytes)
        # Free memory always varies a little, which must not make a stopped store start and stop all the time.
        is_too_little = self._obstacle is not None and room.nbytes < min(num_reserved // 16, self._size - num_reserved)
        if ends is None or is_too_little:
            return room
        await in_own_thread(partial(self._backing.reserve, list_ranges(self._reserved, ends)))
        self._reserved = ends
        return None

    async def _register(self, obstacle: Room | None) -> Room | None:
        """Register the reserved memory if that is due. Return what stops the growth, which is ``obstacle`` or a NIC."""
        is_wanted = self._store is not None and self._store.num_refusals > self._num_refusals
        is_due = obstacle is not None or self._stripes.should_register(self._registered, self._reserved, is_wanted=is_wanted)
        if is_due and (ranges := list_ranges(self._registered, self._reserved)):
            try:
                await in_own_thread(partial(self._backing.register, ranges))
            except KvferryError as error:
                return Room(0, f"an RDMA device refuses more ({error})")
            self._registered = self._reserved
            self._num_refusals = self._store.num_refusals if self._store else 0
        return obstacle

    def _record(self, obstacle: Room | None) -> None:
        was_stopped = self._obstacle is not None
        warning = self.explain()
        self._obstacle = obstacle
        self._publish()
        if obstacle is not None and not was_stopped:
            log.log(logging.WARNING if self.explain() else logging.INFO, "%s", self._describe_stop(obstacle))
        if self._is_complete:
            log.info("%s has all of its %s", self._name, format_size(self._size))
        if self.explain() != warning:
            self.on_change()

    def _publish(self) -> None:
        if (store := self._store) is None:
            return
        store.grow(self.num_usable, is_growing=self._obstacle is None)
        # A tenant's percentage refers to the size that the store can be expected to have.
        expected = store.layout if store.is_growing else replace(store.layout, blocks=self.num_usable)
        limits = {quota.namespace: quota.blocks(expected) for quota in self._quotas}
        store.ask(lambda pool, _: pool.quotas.limits.update(limits))

    def _describe_stop(self, obstacle: Room) -> str:
        num_mebibytes = self._stripes.count_bytes(self._registered) >> 20
        return f"the store {self._name} has only {num_mebibytes:,} of its {self._size >> 20:,} MiB, because {obstacle.why}"
