"""Schedules the disk tier's writes, restores and evictions.

Restores run concurrently, and no write starts during one. An eviction waits for the restores before it and runs alone. A failed,
hung or full disk causes cache misses and is reopened with backoff. The tier's directories on other drives serve meanwhile. A
request gets an error only if it must remove a block from the failed disk.

While a thread loads the index, restores use the part that it has read, and all other operations wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

from kvferry.common import logs
from kvferry.common.backoff import Backoff
from kvferry.common.pacing import pace
from kvferry.common.supervisor import restarting
from kvferry.common.waiting import ignore_outcome, shield, wait_for_event
from kvferry.errors import PeerUnavailableError, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.slots import ProgressCallback, ignore_progress
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.eraser import Eraser, wait_while_advancing
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk_blocks import THREADS, DiskBlocks, IndexState
from kvferry.kvstore.daemon.tiers.disk_floors import DiskFloors
from kvferry.kvstore.daemon.tiers.disk_queue import OperationQueue
from kvferry.kvstore.daemon.tiers.disk_roots import DiskRoots
from kvferry.kvstore.daemon.tiers.disk_setup import create_index, open_files
from kvferry.kvstore.daemon.tiers.disk_sweep import OpenSweep
from kvferry.kvstore.daemon.tiers.disk_threads import DiskThreads
from kvferry.kvstore.daemon.tiers.drives import Drives
from kvferry.kvstore.disk.closed_formats import Tally, sweep_formats
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.disk.files import DiskFolder
from kvferry.kvstore.disk.index import DiskIndex, Keep
from kvferry.kvstore.disk.loading import prepare_changes, read_keys
from kvferry.kvstore.disk.stripes import DirectoryError, StripedFiles
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.node import DiskUse
from kvferry.transfer.regions import Bytes
from kvferry.types import DiskWrite, OwnerId

log = logging.getLogger(__name__)

T = TypeVar("T")

# The intervals at which the tier looks for newly cached blocks to write. The shorter one applies while a worker holds blocks that
# it may soon add to the cache.
_POLL_SECONDS = 0.1
_BUSY_POLL_SECONDS = 0.01
_MAX_THREADS = 16
_KEPT_PER_STEP = 256  # A reopened disk learns of this many pinned or retained prefixes at a time.
# A disk on which one batch takes this long is considered stalled.
_STALL_SECONDS = 1.0
_EVICTION_SECONDS = 2.0
_MAX_UNAPPLIED = 2048  # Applying this many of the pool's changes takes a few milliseconds.
_CATCH_UP_POLL_SECONDS = 0.001
_CLOSE_SECONDS = 3.0
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 60.0
# How long clients' reads wait for the disk tier to open its files and load its index. After that, they get cache misses.
_MAX_OPEN_SECONDS = 20.0
# For this long after the tier has begun to load its index, a restore waits for index entries that have not been read yet, instead
# of missing.
_MAX_READ_KEYS_SECONDS = 10.0


class DiskTier:
    """Writes one pool's cached blocks to disk, and restores them on a cache miss. Event loop only.

    Args:
        folder: The first working disk directory, or None if every drive hangs. The caller has locked it, and the tier takes over
            the lock.
        nbytes: The disk space to use in each directory.
        more_folders: The other working directories, likewise locked.
        failed: The error message for each directory that could not be locked.

    Attributes:
        directories: The paths of all directories, including the failed ones.
    """

    def __init__(
        self,
        arena: Bytes,
        folder: DiskFolder | None,
        nbytes: int,
        write: DiskWrite = DiskWrite.THROUGH,
        more_folders: Sequence[DiskFolder] = (),
        failed: Mapping[Path, str] = MappingProxyType({}),
        *,
        state: PoolState,
        gate: Gate,
    ) -> None:
        self._state = state
        self._gate = gate
        self._arena = arena
        self._drives = Drives([folder, *more_folders] if folder else [], failed)
        self.directories = self._drives.directories
        self._shown = ",".join(map(str, self.directories))
        self._nbytes = nbytes
        self._write = write
        self._num_threads = min(THREADS * len(self.directories), _MAX_THREADS)
        self._threads = DiskThreads(self._num_threads)
        self._files: StripedFiles | None = None
        self._blocks: DiskBlocks | None = None
        # The disk cache while its index is still being loaded, or None at other times. Its blocks can already be read back into
        # memory.
        self._loading: DiskBlocks | None = None
        self._kept: dict[BlockKey, Keep] = {}
        self._kept_in: Store | None = None
        self._wakeup = asyncio.Event()
        self._queue = OperationQueue(self._wakeup)
        self._roots: DiskRoots | None = None
        # This lock keeps the tier from opening its files while erase() modifies those in an unopened directory, such as a failed
        # drive's.
        self._opening = asyncio.Lock()
        self._opening_since: float | None = None
        self._is_flushing = False
        self._is_idle = asyncio.Event()
        self._numbers = count(1)
        self._has_timed_out = False  # Set if a restore has timed out and the disk has not responded since.
        self._is_disabled = False
        # Why the disk tier has failed, or "". After the files are reopened, it is cleared only once a write has succeeded or no
        # work is left.
        self._failure = ""
        self._eraser = Eraser("disk", gate.order, self._sweep, self.describe_failure)

    def describe_failure(self) -> str:
        """Return why the tier or a part of it is out of service, or "" if it works."""
        if self._files is not None and not self._files.slots:
            return "it cannot hold a single block. Increase --disk-bytes."
        return self._failure or ("the disk is not responding" if self._is_stalled else self._drives.describe_failure())

    @property
    def is_whole(self) -> bool:
        """Whether the tier is open and all of its disk directories are in service."""
        return self.index() is not None and self._files is not None and self._files.directories == self.directories

    def use(self) -> DiskUse | None:
        """Return the disk's used and total slots, and its counts of written, restored and corrupt blocks.

        Return None during a disk failure, and while the tier is opening unless it has already served a restore.
        """
        if self._loading is not None and ((use := self._loading.use()).restored or use.damaged):
            return use
        return None if self._blocks is None or self._is_disabled else self._blocks.use()

    def stored(self) -> Store | Tiers | None:
        """Return a view of the blocks that peers can read: those in memory and, if the disk is healthy, those on disk.

        Return None if the pool has no block store, as before the first engine worker has attached.
        """
        store = self._state.store_or_none
        return store if self._blocks is None or self._is_disabled or store is not self._blocks.store else self._blocks.stored

    def index(self) -> DiskIndex | None:
        """Return the index of the blocks on disk, or None if no engine worker has attached yet or the disk has failed."""
        return None if self._is_disabled or self._blocks is None else self._blocks.index

    async def catch_up(self) -> None:
        """Wait while the tier is far behind the pool's changes. A read from disk would otherwise apply them all at once."""
        while self._blocks is not None and not self._is_disabled and self._blocks.num_unapplied > _MAX_UNAPPLIED:
            self._wakeup.set()
            await asyncio.sleep(_CATCH_UP_POLL_SECONDS)

    async def find_format_dirs(self) -> tuple[Path, ...]:
        """Wait until the current model's cache files are open, and return their directories on the working drives."""

        async def do_nothing(_: DiskBlocks) -> int:
            return 0

        is_open = not self._is_disabled and not self._is_stalled and await self._queue.submit(do_nothing) is not None
        return self._files.paths if is_open and self._files is not None else ()

    def run_on_drive(self, path: Path, work: Callable[[Path], T]) -> T:
        """Run the I/O function ``work(path)`` on a disk cache file, and wait for its result.

        Raises TimeoutError if the file's drive hangs.
        """
        return self._drives.find_drive(path).run(partial(work, path))

    def wake(self) -> None:
        """Make the disk writer look for new blocks now, instead of at its next poll.

        A burst of puts could otherwise evict blocks from memory before they have been written.
        """
        self._wakeup.set()

    def keep(self, keys: Collection[BlockKey], level: Keep) -> None:
        """Set how strongly the prefixes that end at ``keys`` are protected from disk eviction.

        The setting lasts until the pool's model or layout changes.
        """
        if self._kept_in is not (store := self._state.store_or_none):
            self._kept = {}
            self._kept_in = store
        for key in keys:
            if level:
                self._kept[key] = level
            else:
                self._kept.pop(key, None)
            if self._blocks is not None and self._blocks.store is store:
                self._blocks.keep(key, level)

    async def delete(self, keys: Collection[BlockKey]) -> int | None:
        """Remove the blocks ``keys`` and their descendants from disk, except those that are still cached in memory.

        Return the number removed, or None if a disk directory is out of service and may therefore still have some.
        """
        if self._drives.is_only_drive_hung or (self._is_stalled and self._blocks is not None):
            return None
        return await self._remove(keys)

    def may_have(self, root: BlockKey, min_stamp: int = 0) -> bool:
        """Return whether the disk tier may still have the block ``root``, which starts a prompt prefix or a stored byte string.

        A copy also counts if it could reappear, after a failed drive is repaired or a crash undoes an unsynced removal. It does
        not count if it is known to have been written before the timestamp ``min_stamp``.
        """
        return bool(self._get_roots().find_directories(root, min_stamp))

    async def erase(self, root: BlockKey) -> None:
        """Durably remove the block with the key ``root``, and all blocks that extend it, from disk.

        Evict the blocks from memory first, because the open disk directories keep any block that is still there.

        Each call cleans all open directories, but at most one that is not open, such as a failed drive's. Repeat it until
        :meth:`may_have` returns False.

        Raises PeerUnavailableError if a directory that may have the block cannot be written.
        """
        if not self._is_disabled:
            await self._queue.submit(lambda blocks: blocks.delete((root,)), is_exclusive=True)
        await self._opening.acquire()
        roots = self._get_roots()
        is_open = self.index() is not None
        in_service = self._files.directories if is_open and self._files is not None else ()
        if (directory := next((each for each in roots.find_directories(root) if each not in in_service), None)) is None:
            self._opening.release()
            return
        erasing = roots.erase(directory, (root,), lambda: is_open or self._threads.is_quiet(None))
        erasing.add_done_callback(lambda _: self._opening.release())
        try:
            await shield(erasing)
        except OSError as error:
            raise PeerUnavailableError(
                "the value cannot be stored while a failed drive may have an earlier one",
                where=Where(peer=str(self._state.address)),
                why=f"{directory}: {error.strerror or error}",
                hint="Retry once the drive is repaired.",
            ) from error

    def can_restore_soon(self, key: BlockKey) -> bool:
        """Return whether the block ``key`` is on a responsive disk, or might be because the disk's index is still loading."""
        if self._blocks is not None and not self._is_disabled and self._blocks.store is self._state.store_or_none:
            return key in self._blocks.index and not self._is_stalled
        if (loading := self._loading) and loading.store is self._state.store_or_none and loading.state is IndexState.LINKING:
            return key in loading.index and not self._is_stalled
        return not self._failure and not self._drives.is_only_drive_hung and self._measure_opening() < _MAX_OPEN_SECONDS

    async def flush(self) -> None:
        """Wait until the pool's blocks are on disk, whatever the write policy, or until the disk has failed."""
        store = self._state.store_or_none
        if store is not None and store.ask(lambda pool, _: len(pool.stored())) and not (self._is_disabled and self._failure):
            self._is_flushing = True
            self._is_idle.clear()
            self._wakeup.set()
            await self._is_idle.wait()

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        """Restore the prefix ``keys`` from disk, except for its first ``stored`` blocks, which are already in memory.

        Return how many of its leading blocks are in memory afterwards.
        """
        store = self._state.generation.store
        owner = OwnerId(f"disk-{next(self._numbers)}/restoring")
        try:
            return await self.bring_for(owner, keys, stored, ignore_progress, namespace)
        finally:
            store.release(owner, wanted=True)

    async def bring_for(
        self, owner: OwnerId, keys: Sequence[BlockKey], stored: int, came: ProgressCallback, namespace: Namespace = NO_NAMESPACE
    ) -> int:
        """Extend a prefix in memory with blocks from disk, and return its new length in blocks.

        Args:
            owner: The ID under which the restored blocks stay protected from eviction. The caller must not release its blocks
                until this call has ended.
            keys: The prompt's block keys.
            stored: The number of leading blocks that are already in memory.
            came: A progress callback, called at the start and after each batch of blocks.
        """
        is_absent = self._blocks and self._blocks.store is self._state.store_or_none and keys[stored] not in self._blocks.index
        if (self._is_disabled and self._loading is None) or self._is_stalled or is_absent:
            return stored
        is_final = True
        awaited: BlockKey | None = None

        async def restore(blocks: DiskBlocks) -> int:
            nonlocal is_final
            # Restore nothing if the worker has detached, or if the pool's memory now belongs to another model or layout.
            if not self._state.serves(blocks.store):
                return stored
            self._state.session.on_end(self._abort_restores)
            is_final = blocks.state is not IndexState.READING
            return await blocks.restore(keys, stored, owner, came, namespace)

        try:
            # A restore that starts before the disk index is fully read may have to release its blocks and start over. A caller
            # with a progress callback may already be using those blocks, so its restore waits for the whole index.
            is_early = came is ignore_progress
            if self._blocks is not None:
                await self._blocks.catch_up()  # The restore would otherwise apply a burst of evictions without a pause.
            stored = await self._queue.submit(restore, needs=IndexState.READING if is_early else IndexState.LINKING) or stored
            while not is_final and stored < len(keys) and self._measure_opening() < _MAX_READ_KEYS_SECONDS:
                self._state.last_generation.store.release(owner, wanted=True)
                # The read from disk stopped at a block whose index entry may not be loaded yet, so wait for that entry and retry.
                # If the read stops at the same block again, wait for the whole index. That block is either corrupt, or cannot be
                # served while the rest of the index might hold a newer version of it.
                is_final = True
                awaited = None if awaited == keys[stored] else keys[stored]
                stored = await self._queue.submit(restore, needs=IndexState.LINKING, or_key=awaited) or stored
            if stored < len(keys) and (blocks := self._blocks or self._loading) and blocks.damaged:
                await self._queue.submit(DiskBlocks.drop_damaged)
            return stored
        except asyncio.CancelledError:
            # Mark the disk as stalled only if one of its operations has been running for long. The restore may also have been
            # cancelled just because its caller had a short deadline.
            self._has_timed_out = self._threads.measure_longest_wait() >= _STALL_SECONDS
            raise
        finally:
            self._abort_restores(owner)

    async def run(self) -> None:
        """Serve the disk tier's restores, writes and erases, until cancelled."""
        readmitting = asyncio.create_task(self._drives.readmit(self._check, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._eraser.run())
                await self._keep_serving()
        finally:
            readmitting.cancel()

    @restarting("the disk tier")
    async def _keep_serving(self) -> None:
        backoff = Backoff()
        while True:
            try:
                while True:
                    await self._serve(await self._open_current())
            except OSError as error:
                why = error.strerror or str(error)
                if isinstance(error, DirectoryError) and self._drives.exclude(error.directory, why):
                    continue
                if not self._failure:
                    log.error("disk tier disabled after an I/O error: %s", logs.shown(folder=self._shown, why=error))
                self._failure = f"{why}. It resumes once the disk is freed or repaired."
            except Exception:
                self._is_idle.set()  # A flush must not wait for the restart.
                raise
            finally:
                self._is_disabled = True
                self._queue.drop_all()
            self._is_idle.set()
            await asyncio.sleep(backoff.choose_pause(asyncio.get_running_loop().time(), _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS))

    async def close(self) -> None:
        """Wait for pending I/O and close the files. Call this after :meth:`run` has ended.

        If I/O hangs, the files stay open: the stuck thread could otherwise write to a reused descriptor.
        """
        self._threads.shutdown(wait=False)
        if await asyncio.to_thread(self._threads.is_quiet, _STALL_SECONDS):
            await asyncio.wait([closing := in_own_thread(self._close_all)], timeout=_CLOSE_SECONDS)
            closing.cancel()
        elif not self._threads.measure_longest_wait():
            log.info("stopping while the disk's index is being loaded: %s", logs.shown(folder=self._shown))
        else:
            log.error("the disk is not responding; leaving its files open: %s", logs.shown(folder=self._shown))

    @property
    def _is_stalled(self) -> bool:
        return self._has_timed_out or self._drives.is_only_drive_hung

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        """Carry out the erase requests ``cutoffs`` on disk, in the cache files of every model and KV layout.

        Raises OSError if the drive of any cache directory has failed.
        """

        async def sweep_open(blocks: DiskBlocks) -> int:
            assert self._files is not None  # noqa: S101 - the tier is serving
            floors = DiskFloors(self._gate, blocks.store, self._eraser)
            sweep = OpenSweep(blocks, floors, self._files, self._drives.by_directory, self._threads, cutoffs)
            self._eraser.record(await sweep.run())
            return 0

        def sweep_closed(directories: Sequence[Path]) -> Tally:
            self._threads.is_quiet(None)
            self._drives.lock(directories, afresh=False)
            drives = {directory: self._drives.by_directory[directory] for directory in directories}
            return sweep_formats(drives, (), cutoffs, is_whole=directories == self.directories)

        # If a client has deleted all its values (remove_all), wait for them to leave memory before erasing them from disk. A
        # value that is still in memory keeps its disk space, and could be written to disk again.
        removals = [floor for floor in cutoffs if floor.scope.marker]
        await wait_while_advancing(self._gate.order, "memory", removals, _EVICTION_SECONDS)
        is_swept = False
        while not is_swept:
            async with self._opening:
                stays_closed = self._is_disabled or self._state.store_or_none is None
                if stays_closed and self.index() is None:
                    self._eraser.record(await in_own_thread(partial(sweep_closed, self._drives.usable)))
                    break
            is_swept = await self._queue.submit(sweep_open, is_background=True) is not None
        if why := self._drives.describe_failure():
            raise OSError(f"the disk has failed {why}")

    def _get_roots(self) -> DiskRoots:
        store = self._state.last_generation.store
        if self._roots is None or self._roots.store is not store:
            self._roots = DiskRoots(store, self._drives.by_directory)
        return self._roots

    def _measure_opening(self) -> float:
        """Return the seconds since the disk tier began to open its files and load its index, or 0 if it is not doing that now."""
        return 0.0 if self._opening_since is None else asyncio.get_running_loop().time() - self._opening_since

    def _abort_restores(self, owner: OwnerId | None = None) -> None:
        if (blocks := self._blocks or self._loading) is not None:
            blocks.abort(owner)

    async def _remove(self, keys: Collection[BlockKey]) -> int | None:
        """Evict blocks from disk, while no other disk operation runs.

        Return the number of evicted blocks, or None if a disk directory was out of service and so may still hold some.
        """
        missed = set(self.directories)

        async def remove(blocks: DiskBlocks) -> int:
            in_service = self._files.directories if self.index() is not None and self._files is not None else ()
            num_removed = await blocks.delete(keys)
            missed.difference_update(in_service)
            return num_removed

        num_removed = 0 if self._is_disabled else await self._queue.submit(remove, is_exclusive=True)
        if num_removed is None and not self._failure:
            return None
        for directory in self.directories:
            if directory in missed and not await self._remove_unopened(directory, keys):
                return None
        return num_removed or 0

    async def _remove_unopened(self, directory: Path, keys: Collection[BlockKey]) -> bool:
        """Remove blocks from a directory that the tier has never opened, as on a drive that is too small for it.

        Return whether the directory is now without them.
        """
        if (store := self._state.store_or_none) is None:
            return False
        roots = self._get_roots()
        is_blank = await roots.is_blank(directory)
        if is_blank is None:
            return False
        if is_blank:
            return True
        # A value starts at a root, and after one scan the roots are known.
        if store.has_only_values and not any(directory in roots.find_directories(key) for key in keys):
            return True
        await self._opening.acquire()
        if roots.has_opened(directory) or roots is not self._get_roots():
            self._opening.release()
            return False
        erasing = roots.erase(directory, keys, lambda: None)
        erasing.add_done_callback(lambda _: self._opening.release())
        try:
            await shield(erasing)
        except OSError:
            return False
        return True

    async def _restore_while(self, blocks: DiskBlocks, work: Callable[[], None]) -> None:
        """Run one stage of loading the disk index on a thread, and meanwhile serve the restores that the loaded part allows.

        An error in the loading or a disk error in a restore is raised, and cancels the other restores.
        """
        step = asyncio.get_running_loop().run_in_executor(self._threads, self._threads.run_untimed, work)
        step.add_done_callback(lambda _: self._wakeup.set())
        step.add_done_callback(ignore_outcome)
        try:
            while self._queue.running or not step.done():
                self._begin_round()
                if not step.done() and self._state.store_or_none is blocks.store:
                    self._queue.start_while_loading(blocks)
                if self._queue.running or not step.done():
                    await wait_for_event(self._wakeup, _POLL_SECONDS)
            step.result()
        finally:
            self._queue.abandon(blocks)

    def _begin_round(self) -> None:
        self._wakeup.clear()
        self._queue.reap()
        self._has_timed_out &= self._threads.measure_longest_wait() >= _STALL_SECONDS

    async def _serve(self, blocks: DiskBlocks) -> None:
        """Run the disk tier's reads, writes and evictions until its files have to be reopened.

        That happens when the pool's model or layout changes, or when a failed disk directory recovers. If an operation hits a
        disk error, the others are cancelled and the error is raised.
        """
        try:
            while (store := self._state.store_or_none) in (None, blocks.store):
                self._begin_round()
                in_service = self._drives.usable if self._files is None else self._files.directories
                self._drives.require_responsive(in_service)
                if in_service == self._drives.usable:
                    self._queue.start_in_order(blocks)
                elif not self._queue.running:
                    return
                if self._is_flushing:
                    blocks.write_back_all()
                num_writes = min(blocks.count_writes(), self._num_threads)
                for _ in range(num_writes - self._queue.num_writers):
                    self._queue.start(self._keep_writing(blocks))
                if not self._queue.num_writers and not self._queue.running:
                    self._is_idle.set()
                    self._clear_failure()
                is_busy = store is not None and store.counts().owned
                await wait_for_event(self._wakeup, _BUSY_POLL_SECONDS if is_busy else _POLL_SECONDS)
        finally:
            self._queue.abandon(blocks)

    async def _keep_writing(self, blocks: DiskBlocks) -> None:
        while blocks.count_writes():
            if await blocks.write():
                self._clear_failure()

    def _clear_failure(self) -> None:
        if self._failure:
            log.info("disk tier is back in service: %s", logs.shown(folder=self._shown))
            self._failure = ""

    async def _open_current(self) -> DiskBlocks:
        """Wait until the pool is set up to cache blocks, then open its disk files and load their index.

        Files that are already open are opened and indexed again, because a disk failure may have lost writes.
        """
        self._blocks = None
        while True:
            if (store := self._state.store_or_none) is None:
                self._queue.drop_all()
                self._wakeup.clear()
                await wait_for_event(self._wakeup, _POLL_SECONDS)
                continue
            loop = asyncio.get_running_loop()
            self._opening_since = self._opening_since or loop.time()
            async with self._opening:
                # Wait for pending I/O, because it uses descriptors that are about to be closed.
                await in_own_thread(lambda: self._threads.is_quiet(None))
                files, blocks = await loop.run_in_executor(self._threads, self._open, store, self._drives.usable)
                if (storage := self._gate.order.storage) is not None:
                    await storage.reopen(files.directories, self._nbytes)
                self._gate.update_disk_gaps(store)
                await self._load(files, blocks)
            if store is self._state.store_or_none and blocks.state is IndexState.OPEN:
                self._blocks = blocks
                self._is_disabled = False
                self._opening_since = None
                self._get_roots().follow(files, blocks)
                self._gate.order.clock.observe(blocks.index.last_turn)
                self._eraser.repeat()
                async for key in pace(list(self._kept), _KEPT_PER_STEP):
                    if self._kept_in is store:
                        blocks.keep(key, self._kept.get(key, Keep.NORMAL))
                return blocks

    async def _load(self, files: StripedFiles, blocks: DiskBlocks) -> None:
        """Load the disk's index from its files, unless the pool changes to another layout or model first."""
        blocks.state = IndexState.READING
        self._loading = blocks
        is_wanted = True

        def check_wanted() -> bool:
            nonlocal is_wanted
            is_wanted &= self._loading is blocks and self._state.store_or_none is blocks.store
            return is_wanted

        try:
            await self._restore_while(blocks, lambda: read_keys(files, blocks.index, check_wanted))
            if not check_wanted():
                return
            blocks.state = IndexState.LINKING
            await self._restore_while(blocks, lambda: prepare_changes(files, blocks.index))
            blocks.state = IndexState.OPEN
        finally:
            self._loading = None
        weights = blocks.store.weights
        fields = logs.shown(folder=self._shown, room=files.slots, found=len(blocks.index), direct=files.direct, weights=weights)
        if files.slots:
            log.info("disk tier opened: %s", fields)
        else:
            log.warning("the disk tier cannot hold a single block: %s. Increase --disk-bytes.", fields)

    def _open(self, store: Store, directories: Sequence[Path]) -> tuple[StripedFiles, DiskBlocks]:
        """Open the files for the layout and fingerprint of ``store``, with an empty index."""
        self._close_files()
        # After a failure, lock the directories again, because a repair may have removed or replaced one.
        self._drives.lock(directories, afresh=self._is_disabled)
        files = open_files(store, self._drives, directories, self._nbytes)
        self._files = files
        index = create_index(store, files.slots)

        def has_arena() -> bool:
            return self._state.store_or_none is store

        floors = DiskFloors(self._gate, store, self._eraser)
        blocks = DiskBlocks(store, self._arena, files, index, self._threads, has_arena, self._write, self._num_threads, floors)
        return files, blocks

    def _check(self, directory: Path) -> None:
        """Test whether a failed disk directory works again, and raise OSError if not. The caller must have locked it."""
        if (store := self._state.store_or_none) is not None:
            with contextlib.closing(open_files(store, self._drives, [directory], self._nbytes)) as files:
                files.check()

    def _close_all(self) -> None:
        self._close_files()
        self._drives.unlock()
        self._drives.shutdown()

    def _close_files(self) -> None:
        files = self._files
        self._files = None
        if files is not None:
            files.close()
