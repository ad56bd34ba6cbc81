"""Schedules the disk tier's writes, restores and evictions.

One operation runs at a time. Restores take priority over writes, which use at most half of the disk's time. A failed or full disk
causes cache misses but never fails a request, and is reopened with backoff.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

from kvferry import logs
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.pools.cache import CachePool
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.threads import OwnThreads
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.daemon.tiers.slots import ProgressCallback, ignore_progress
from kvferry.kvstore.disk.files import DiskFiles, DiskFolder
from kvferry.kvstore.disk.index import DiskIndex, Keep
from kvferry.kvstore.disk.records import describe, tenant_of
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool import prompts
from kvferry.node import DiskUse
from kvferry.transfer.regions import Bytes
from kvferry.types import DiskWrite, OwnerId
from kvferry.waiting import wait_for_event

__all__ = ["DiskTier"]

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.1
# A disk that makes no progress for this long is considered stalled. A healthy one reports after every 4 MiB.
_STALL_SECONDS = 1.0
_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS = 1.0, 60.0

_Operation = Callable[[DiskBlocks], Awaitable[int]]


class DiskTier:
    """The disk tier of one pool, and a source for ``Restorer``. It takes ownership of ``folder``. Event loop only."""

    def __init__(
        self, node: CachePool, arena: Bytes, folder: DiskFolder, nbytes: int, write: DiskWrite = DiskWrite.THROUGH
    ) -> None:
        self._node = node
        self._arena = arena
        self._path = folder.path
        self.directories = (folder.path,)
        self._kept: dict[BlockKey, Keep] = {}
        self._kept_in: Store | None = None
        self._folder_lock = contextlib.ExitStack()
        self._folder_lock.callback(folder.close)
        self._nbytes = nbytes
        self._write = write
        self._threads = OwnThreads()
        self._store: Store | None = None
        self._files: DiskFiles | None = None
        self._blocks: DiskBlocks | None = None
        self._queue: deque[tuple[_Operation, asyncio.Future[int | None]]] = deque()
        self._wakeup = asyncio.Event()
        self._numbers = 0
        self._progress_at = 0.0  # when the disk last started an operation or made progress
        self._is_stalled = False  # a restore timed out and the disk has not responded since
        self._is_disabled = False
        self._failure = ""  # kept after reopening, until the first pending blocks are written

    def describe_failure(self) -> str:
        """Return why the tier is out of service, or "" if it works."""
        if self._files is not None and not self._files.slots:
            return "it cannot hold a single block. Increase --disk-bytes."
        return self._failure or ("the disk is not responding" if self._is_stalled else "")

    def use(self) -> DiskUse | None:
        """Return usage including pending writes, or None before the first worker and during a disk failure."""
        return None if self._blocks is None or self._is_disabled else self._blocks.use()

    def stored(self) -> Store | Tiers | None:
        """Return the blocks that peers can read: those in memory, and on disk while it works. None before the first worker."""
        store = self._node.store_or_none
        return store if self._blocks is None or self._is_disabled or store is not self._store else self._blocks.stored

    def index(self) -> DiskIndex | None:
        """Return the disk index, or None before the first worker and during a disk failure."""
        return None if self._is_disabled or self._blocks is None else self._blocks.index

    async def find_format_dir(self) -> Path | None:
        """Wait until the current generation's files are open, and return their directory. None if the disk is out of service."""

        async def do_nothing(_: DiskBlocks) -> int:
            return 0

        return None if self._is_disabled or self._is_stalled or await self._submit(do_nothing) is None else self._path

    def keep(self, keys: Collection[BlockKey], level: Keep) -> None:
        """Set the level of the prefixes that end at ``keys``, until the pool generation changes."""
        if self._kept_in is not (store := self._node.store_or_none):
            self._kept, self._kept_in = {}, store
        for key in keys:
            if level:
                self._kept[key] = level
            else:
                self._kept.pop(key, None)
            if self._blocks is not None and self._store is store:
                self._blocks.index.keep(key, level)

    async def delete(self, keys: Collection[BlockKey]) -> int | None:
        """Remove ``keys`` and their descendants from disk unless they are in memory. Returns the count, or None on failure."""
        if self._is_disabled or self._is_stalled:
            return None
        return await self._submit(lambda blocks: blocks.delete(keys), is_urgent=True)

    async def evict(self, digits: str) -> int:
        """Evict a prefix from memory and disk, and return the number of blocks.

        Raises:
            InvalidRequestError: The hex ``digits`` match more than one key.
            ConfigError: The prefix has a hard pin.
            PeerUnavailableError: The disk stalled or failed, so it may serve the prefix again when it recovers.
        """
        if self._is_disabled or self._is_stalled:
            self._node.last_generation.store.ask(lambda pool, _: prompts.evict_prompt(pool, digits))
        elif (num_evicted := await self._submit(lambda blocks: blocks.evict(digits), is_urgent=True)) is not None:
            return num_evicted
        why, where = self.describe_failure() or "the sidecar is stopping", Where(peer=str(self._node.address))
        raise PeerUnavailableError("blocks may still be on disk", where=where, why=why, hint="Retry.")

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        """Restore the blocks that follow ``keys[:stored]``, and return the new length of the cached prefix."""
        self._numbers += 1
        store, owner = self._node.generation.store, OwnerId(f"disk-{self._numbers}/restoring")
        try:
            return await self.bring_for(owner, keys, stored, ignore_progress, namespace)
        finally:
            store.release(owner, wanted=True)

    async def bring_for(
        self, owner: OwnerId, keys: Sequence[BlockKey], stored: int, came: ProgressCallback, namespace: Namespace = NO_NAMESPACE
    ) -> int:
        """Restore like :meth:`bring`, but report progress to ``came`` and leave the blocks held by ``owner``."""
        known = self._blocks is None or keys[stored] in self._blocks.index
        if self._is_disabled or self._is_stalled or not known:
            return stored
        loop = asyncio.get_running_loop()

        def on_progress(held: int, num_ready: int) -> None:
            self._progress_at = loop.time()
            came(held, num_ready)

        async def restore(blocks: DiskBlocks) -> int:
            if self._store is None or not self._node.serves(self._store):  # The worker has left, or another owns the arena.
                return stored
            return await blocks.restore(keys, stored, owner, on_progress, namespace)

        try:
            return stored if (restored := await self._submit(restore)) is None else restored
        except asyncio.CancelledError:
            # Cancellation alone does not imply a stall: the caller may have had a short deadline.
            self._is_stalled = self._is_stalled or loop.time() - self._progress_at >= _STALL_SECONDS
            raise

    async def run(self) -> None:
        """Process operations until cancelled."""
        loop, pause = asyncio.get_running_loop(), 0.0
        while True:
            started = loop.time()
            try:
                while True:
                    await self._step()
            except (OSError, ConfigError) as error:
                if not self._failure:
                    log.error("disk tier disabled after an I/O error: %s", logs.shown(folder=self._path, why=error))
                self._failure = f"{getattr(error, 'strerror', None) or error}. It resumes once the disk is freed or repaired."
            finally:
                self._is_disabled = True
                while self._queue:
                    _resolve(self._queue.popleft()[1], None)
            has_recurred = loop.time() - started < _MAX_RETRY_SECONDS
            pause = min(max(2 * pause * has_recurred, _MIN_RETRY_SECONDS), _MAX_RETRY_SECONDS)
            await asyncio.sleep(pause)
            await self._discard_blocks()  # The index in memory may describe writes that failed.

    async def close(self) -> None:
        """Wait for pending I/O and close the files. Call this after :meth:`run` has ended.

        If I/O hangs, the files stay open: the stuck thread could otherwise write to a reused descriptor.
        """
        if not await asyncio.to_thread(self._threads.is_quiet, _STALL_SECONDS):
            log.error("the disk is not responding; leaving its files open: %s", logs.shown(folder=self._path))
            return
        if self._files is not None:
            self._files.close()
        self._folder_lock.close()

    async def _submit(self, operation: _Operation, *, is_urgent: bool = False) -> int | None:
        """Queue an operation and return its result, or None if the disk fails or the tier stops first."""
        done: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        self._queue.insert(0 if is_urgent else len(self._queue), (operation, done))
        self._wakeup.set()
        return await done

    async def _step(self) -> None:
        """Run the next operation, or write a batch and sleep briefly."""
        self._wakeup.clear()
        blocks = await self._current()
        loop = asyncio.get_running_loop()
        self._is_stalled, self._progress_at = False, loop.time()
        if self._queue:
            operation, done = self._queue.popleft()
            try:
                if blocks is not None and not done.done():
                    _resolve(done, await operation(blocks))
            except KvferryError as error:
                if not done.done():
                    done.set_exception(error)
            finally:
                _resolve(done, None)
            return
        started = loop.time()
        written = await blocks.write() if blocks is not None else 0
        if blocks is not None and self._failure:
            log.info("disk tier is back in service: %s", logs.shown(folder=self._path))
            self._failure = ""
        await wait_for_event(self._wakeup, loop.time() - started if written else _POLL_SECONDS)

    async def _discard_blocks(self) -> None:
        before, self._blocks, self._store = self._blocks, None, None
        if before is not None:
            await before.buffers_free()  # Pending reads use descriptors that are about to be closed.

    async def _current(self) -> DiskBlocks | None:
        """Return the disk state of the current pool generation, opening it if needed. None before the first worker."""
        while (store := self._node.store_or_none) is not None and store is not self._store:  # It may change during the await.
            await self._discard_blocks()
            self._blocks = await asyncio.get_running_loop().run_in_executor(self._threads, self._open, store)
            self._store, self._is_disabled = store, False
            for key, level in self._kept.items() if self._kept_in is store else ():
                self._blocks.index.keep(key, level)
        return self._blocks

    def _open(self, store: Store) -> DiskBlocks:
        """Open the files for the layout and fingerprint of ``store``."""
        before, self._files = self._files, None
        if before is not None:
            before.close()
        if self._is_disabled:  # A repair may have removed or replaced the directory.
            self._folder_lock.close()
            self._folder_lock.callback(DiskFolder(self._path).close)
        layout = store.layout
        files = self._files = DiskFiles(self._path, describe(layout, store.fingerprint), layout.block_bytes, self._nbytes)
        limits = store.ask(lambda pool, _: pool.quotas.most)  # A namespace gets the same fraction of the disk as of memory.
        quotas = {tenant_of(namespace): blocks * files.slots // layout.blocks for namespace, blocks in limits.items()}
        index = DiskIndex(files.slots, files.records(), quotas)
        files.forget(index.keep_to_quotas())
        fields = logs.shown(folder=self._path, room=files.slots, found=len(index), direct=files.direct)
        if files.slots:
            log.info("disk tier opened: %s", fields)
        else:
            log.warning("the disk tier cannot hold a single block: %s. Increase --disk-bytes.", fields)
        return DiskBlocks(store, self._arena, files, index, self._threads, lambda: self._node.store_or_none is store, self._write)


def _resolve(done: asyncio.Future[int | None], result: int | None) -> None:
    if not done.done():
        done.set_result(result)
