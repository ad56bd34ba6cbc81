"""Erases data in the disk directories of unopened pools, as after a restart without an engine or with fewer ranks."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.order.storage import find_directories
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.watched_drive import NOT_RESPONDING, TimedDrive
from kvferry.kvstore.disk.closed_formats import Tally, sweep_formats
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.disk.files import lock_for_sweep

# The delay after start-up before erased data is removed from disk directories that no pool has opened. A client opens its pool
# right after starting its sidecar, and would have to wait for that removal. An open pool instead removes erased data while it
# serves.
_START_SECONDS = 1.0


class UnopenedDisks:
    """Applies erase requests to disk caches that no pool has open, as after a restart with fewer ranks.

    It covers the directories under ``disk_dir``, except those in use, which ``list_opened`` returns. Use it only on the event
    loop.
    """

    def __init__(self, order: Order, disk_dir: Path, list_opened: Callable[[], Collection[Path]]) -> None:
        self._storage = order.storage
        self._disk_dir = disk_dir
        self._list_opened = list_opened
        self._drive = TimedDrive()
        self._eraser = Eraser("disk", order, self._sweep, lambda: NOT_RESPONDING if self._drive.is_hung else "")

    async def run(self) -> None:
        """Delete erased data from the disk directories that no pool has open, after each erase request, until cancelled."""
        await asyncio.sleep(_START_SECONDS)
        if self._storage is not None:
            await self._storage.wait_until_loaded()
        await self._eraser.run()

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        found = await in_own_thread(lambda: self._drive.run(partial(find_directories, self._disk_dir)))
        opened = self._list_opened()
        directories = [directory for directory in found if directory not in opened]
        if not directories:
            self._eraser.left.clear()
            return
        try:
            tally = await in_own_thread(partial(self._sweep_together, directories, cutoffs, is_whole=True))
        except OSError:
            # Retry each directory alone, so that one failed drive does not leave erased bytes on the working ones.
            for directory in directories:
                with contextlib.suppress(OSError):
                    await in_own_thread(partial(self._sweep_together, [directory], cutoffs, is_whole=False))
            raise
        self._eraser.record(tally)

    def _sweep_together(self, directories: Collection[Path], cutoffs: Cutoffs, *, is_whole: bool) -> Tally:
        with contextlib.ExitStack() as locks:
            drives = {}
            for directory in directories:
                # Skip a directory that a pool has locked, because that pool erases its own data.
                if (fd := self._drive.run(partial(lock_for_sweep, directory))) is not None:
                    locks.callback(os.close, fd)
                    drives[directory] = self._drive
            return sweep_formats(drives, (), cutoffs, is_whole=is_whole)
