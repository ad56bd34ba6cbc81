"""Protects pinned and retained prefixes from disk eviction, and saves the pins in a file to restore them after a restart.

An operator *pins* a prefix: a hard pin forbids its eviction from memory, and a soft pin has it evicted last. A request can ask to
*retain* its prefix for a limited time.

A saved pin lasts until it is unpinned or its last block is neither in memory nor on disk. So a soft pin that was evicted from
memory applies again once a request has restored its prefix. Each directory of the tier has a copy of the file, so that it
outlives a drive.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

from kvferry.common import logs
from kvferry.common.supervisor import restarting
from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError, OutOfBlocksError
from kvferry.keys import NO_NAMESPACE, BlockKey, get_tenant
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.disk.index import DiskIndex, Keep
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.files import replace_file
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.pin_file import SavedPin, format_pins, parse_pins
from kvferry.kvstore.pool.retention import MAX_RETAINED_FRACTION, RetainedPrefixes
from kvferry.types import OwnerId, Pin

log = logging.getLogger(__name__)

_FILE = "pins"
_POLL_SECONDS = 1.0
_SETTLE_SECONDS = 2.0
# Requests can ask to have their blocks protected from disk eviction. This limits the total number of such blocks while the disk's
# capacity is unknown, because the disk has failed or is still being opened.
_MAX_WAITING_BLOCKS = 1 << 20


class Keeper:
    """Saves a pool's pins to a file, and protects prefixes from eviction on ``disk``. Event loop only.

    It protects those that an operator has pinned, and those that a request has asked to retain for some time.
    """

    def __init__(self, disk: DiskTier, *, state: PoolState) -> None:
        self._state = state
        self._disk = disk
        # The block store whose saved pins have been loaded. The pool replaces its store when the model or layout changes, so a
        # different store means that another pin file must be loaded.
        self._store: Store | None = None
        self._pins: dict[BlockKey, SavedPin] = {}
        # The pinned prefixes that are saved on disk to survive a restart, or None if the file's contents are unknown.
        self._written: dict[BlockKey, SavedPin] | None = None
        # The disk tier's index object when the pins were last updated. A different object means that the tier was reopened,
        # possibly with other directories, so the file of pinned prefixes must be written again.
        self._index: DiskIndex | None = None
        self._unrestored: list[BlockKey] = []
        self._retained = RetainedPrefixes()
        self._pinned_on_disk: set[BlockKey] = set()
        self._wakeup = asyncio.Event()
        # Set when the next write of the file of pinned prefixes has finished. Each write installs a fresh event as it starts, so
        # that a caller who changes a pin during a write waits for the following one, which includes that change.
        self._synced = asyncio.Event()
        self._has_failed = False

    @restarting("the saving of pins")
    async def run(self) -> None:
        """Keep saving to a file which prefixes are pinned against eviction, and restore the pins from before a restart.

        This runs until it is cancelled.
        """
        async with asyncio.TaskGroup() as group:
            restoring = None
            while True:
                self._wakeup.clear()
                synced = self._synced
                self._synced = asyncio.Event()
                try:
                    await self._sync()
                    self._has_failed = False
                except OSError as error:
                    if not self._has_failed:
                        log.error("pins will not survive a restart while their file is inaccessible: %s", error)
                    self._has_failed = True
                finally:
                    synced.set()
                if self._unrestored and (restoring is None or restoring.done()):
                    restoring = group.create_task(self._restore_all())
                await wait_for_event(self._wakeup, _POLL_SECONDS)

    def wake(self) -> None:
        self._wakeup.set()

    async def settle(self) -> Collection[BlockKey]:
        """Wait, with a short timeout, until the pins have been loaded from their file and all changes are saved to it.

        Return the last block key of each pinned prefix.
        """
        self.wake()
        await wait_for_event(self._synced, _SETTLE_SECONDS)
        return self._pins.keys()

    def forget(self, key: BlockKey) -> bool:
        """Remove the prefix that ends at ``key`` from the pins saved across restarts, and return whether it was there."""
        return self._pins.pop(key, None) is not None

    def retain(self, owner: OwnerId) -> None:
        """Protect a request's blocks from disk eviction for the retention time that it has asked for, if any.

        Call this just before the request releases its blocks.
        """
        if (store := self._state.store_or_none) and (seconds := store.ask(lambda pool, _: pool.retention_of(owner))):
            tenant = get_tenant(store.namespace_of(owner))
            deadline = self._state.clock.now() + seconds
            for keys in store.ask(lambda pool, _: pool.chains_of(owner)):
                self._retained.add(keys, tenant, deadline)

    async def _sync(self) -> None:
        if (store := self._state.store_or_none) is None:
            return
        if self._disk.index() is None:
            tenants = store.ask(lambda pool, _: pool.quotas.limits)
            self._retained.drop_excess(self._state.clock.now(), _MAX_WAITING_BLOCKS, dict.fromkeys(tenants, _MAX_WAITING_BLOCKS))
        if store is not self._store:
            await self._load(store)
        if store is not self._store or store is not self._state.store_or_none or (index := self._disk.index()) is None:
            self._written = None
            return
        if index is not self._index:
            self._index = index
            self._written = None
        store.ask(lambda pool, _: self._follow(pool, index))
        self._set_levels(store, index)
        if self._pins != self._written and (paths := await self._find_files(store)):
            pins = dict(self._pins)
            await in_own_thread(partial(_replace_all, self._disk, paths, format_pins(pins)))
            self._written = pins

    async def _find_files(self, store: Store) -> list[Path]:
        folders = await self._disk.find_format_dirs()
        return [folder / _FILE for folder in folders] if store is self._state.store_or_none else []

    async def _load(self, store: Store) -> None:
        self._pins = {}
        self._pinned_on_disk = set()
        self._unrestored = []
        if not (paths := await self._find_files(store)):
            return
        pins: dict[BlockKey, SavedPin] = {}
        for path in paths:
            found, corrupt = parse_pins(await in_own_thread(partial(self._disk.run_on_drive, path, _read)))
            if corrupt:
                fields = logs.shown(path=path, lines=len(corrupt), first=corrupt[0])
                log.warning("ignoring corrupt lines of the pin file: %s", fields)
            pins = found | pins
        self._store = store
        self._pins = pins
        self._unrestored = sorted(pins, key=lambda key: pins[key].pin is not Pin.HARD)

    def _follow(self, pool: BlockPool, index: DiskIndex) -> None:
        """Reconcile the list of pins that is saved across restarts with the prefixes that are pinned in the pool's memory.

        A listed prefix that has returned to memory is pinned again, and one that is neither in memory nor on disk is dropped from
        the list. Newly pinned prefixes are added to it.
        """
        for key in self._pins.keys() - pool.pinned:
            if key in pool.stored():
                self._pin(pool, key)
            elif key not in index and self._disk.is_whole:
                log.warning("dropping a pin whose prefix is neither in memory nor on disk: %s", logs.shown(key=key.hex()))
                del self._pins[key]
        for key in pool.pinned:
            saved = self._pins.get(key, SavedPin(Pin.SOFT))
            pin = Pin.HARD if pool.stored()[key].pin is Pin.HARD else saved.pin
            self._pins[key] = SavedPin(pin, tuple(dict.fromkeys((*saved.tail, *pool.tree.tails.get(key, ())))))

    def _pin(self, pool: BlockPool, key: BlockKey) -> None:
        # Do nothing if an operator unpinned the prefix while it was being read from disk.
        if (saved := self._pins.get(key)) is None:
            return
        pool.add_tail(key, saved.tail)
        try:
            pool.pin((key,), saved.pin)
        except OutOfBlocksError as error:
            # The limit of hard pins rises as the store grows. It evicts nothing until then, and the next pass tries again.
            if self._store is not None and self._store.is_growing:
                return
            log.warning("restoring a hard pin as a soft one: %s", logs.shown(key=key.hex(), why=error.why))
            pool.pin((key,), Pin.SOFT)

    def _set_levels(self, store: Store, index: DiskIndex) -> None:
        room = len(index.slots)
        quotas = {tenant: blocks * room // store.layout.blocks for tenant, blocks in store.quotas.items()}
        self._retained.drop_excess(self._state.clock.now(), int(room * MAX_RETAINED_FRACTION), quotas)
        pinned = {each for key, saved in self._pins.items() for each in (key, *saved.tail)}
        newly_pinned = pinned - self._pinned_on_disk
        changed = (self._retained.take_changed() | self._pinned_on_disk) - pinned
        self._disk.keep([key for key in changed if key not in self._retained], Keep.NORMAL)
        self._disk.keep(newly_pinned, Keep.PINNED)
        self._disk.keep([key for key in changed if key in self._retained], Keep.RETAINED)
        self._pinned_on_disk = pinned

    async def _restore_all(self) -> None:
        """Read the prefixes that were pinned before a restart from disk into memory, and pin them again.

        Those that must never be evicted (hard pins) go first, and are tried again later if they find no room.
        """
        store = self._store
        pending = self._unrestored
        for key in list(pending):
            if store is None or not self._state.serves(store) or (index := self._disk.index()) is None:
                return
            keys = await Catalog(store.allocator, index).find_chain(key.hex())
            saved = self._pins.get(key)
            if keys and saved:
                must_retry = saved.pin is Pin.HARD or store.is_growing
                # Loading this pinned prefix from disk into memory fails if the engine has detached from the pool. Ignore the
                # error, because the load is then retried later.
                with contextlib.suppress(KvferryError):
                    await self._restore(store, index, keys, saved)
                if store.count_prefix(keys) < len(keys) and (must_retry or not self._state.serves(store)):
                    continue
            pending.remove(key)

    async def _restore(self, store: Store, index: DiskIndex, keys: Sequence[BlockKey], saved: SavedPin) -> None:
        limits, room = store.ask(lambda pool, _: (pool.quotas.limits, pool.num_unprotected))
        if saved.pin is Pin.SOFT and len(keys) + len(saved.tail) - store.count_prefix(keys) > room:
            return
        # Find the tenant whose quota the restored blocks count against. The disk stores only a hash of its name, so compare that
        # with each tenant that has a quota. Without a match, the blocks have no tenant until a request uses them.
        record = index.get(keys[0])
        namespace = next((tenant for tenant in limits if record and tenant_of(tenant) == record.tenant), NO_NAMESPACE)
        for part in (saved.tail, keys):
            if (num_stored := store.count_prefix(part)) < len(part):
                await self._disk.bring(part, num_stored, namespace)
        store.ask(lambda pool, _: self._pin(pool, keys[-1]))


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _replace_all(disk: DiskTier, paths: Sequence[Path], data: bytes) -> None:
    """Write ``data`` to each copy of the file of pinned prefixes. An error is raised only after all ``paths`` were tried."""
    with contextlib.ExitStack() as stack:
        for path in paths:
            stack.callback(disk.run_on_drive, path, partial(_replace, data=data))


def _replace(path: Path, data: bytes) -> None:
    """Atomically replace the contents of the file ``path`` with ``data``, or delete the file if ``data`` is empty."""
    if data:
        replace_file(path, [data], lambda: None)
    else:
        path.unlink(missing_ok=True)
