"""Tracks which disk directories may hold a client's stored value, including directories that are offline.

A value is identified by its first block, called its *root*. If a client replaced the value while a directory was offline, that
directory could later serve the old value, even after a sidecar restart. So before a value is replaced, its old root is removed
from every directory that may have it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container, Mapping
from functools import partial
from pathlib import Path

from kvferry.common.waiting import ignore_outcome
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.disk.records import describe
from kvferry.kvstore.disk.roots import erase_records, is_blank
from kvferry.kvstore.disk.stripes import Drive, StripedFiles

_CHECK_SECONDS = 1.0


class DiskRoots:
    """Tracks which disk directories may hold a KV prefix or a client's byte string, by the key of its first block.

    It covers only the model and KV layout of ``store``. A directory whose index has never been read is assumed to hold every key.
    Use it only on the event loop.
    """

    def __init__(self, store: Store, drives: Mapping[Path, Drive]) -> None:
        self.store = store
        self._drives = drives
        self._may_have: dict[Path, Callable[[BlockKey, int], bool]] = dict.fromkeys(drives, lambda _, __: True)
        self._opened: set[Path] = set()
        self._blank_checks: dict[Path, asyncio.Future[bool]] = {}

    def find_directories(self, key: BlockKey, min_stamp: int = 0) -> list[Path]:
        """Return the disk directories that may hold a copy of the block ``key``.

        A deleted copy counts until the deletion is synced, because a crash could bring it back. A copy that is known to predate
        the timestamp ``min_stamp`` does not count.
        """
        return [directory for directory, may_have in self._may_have.items() if may_have(key, min_stamp)]

    def follow(self, files: StripedFiles, blocks: DiskBlocks) -> None:
        """Start using the live disk index in ``blocks`` to look up which directories may hold a root of the prefix tree.

        Call this once the disk tier has opened ``files``. The index is still consulted for a directory that fails later.
        """

        def may_have(directory: Path, key: BlockKey, min_stamp: int) -> bool:
            return directory in map(files.find_directory, blocks.list_slots(key, min_stamp))

        self._may_have.update({directory: partial(may_have, directory) for directory in files.directories})
        self._opened.update(files.directories)

    async def is_blank(self, directory: Path) -> bool | None:
        """Return whether a directory that the tier could never open, as on a small drive, has no blocks.

        Return None if the tier has opened it, or if its drive fails or hangs.
        """
        if directory in self._opened:
            return None
        check = self._blank_checks.get(directory)
        if check is None or (check.done() and check.exception()):
            description = describe(self.store.stored_layout, self.store.fingerprint)
            check = in_own_thread(partial(self._drives[directory].run, partial(is_blank, directory, description)))
            check.add_done_callback(ignore_outcome)
            self._blank_checks[directory] = check
        await asyncio.wait([check], timeout=_CHECK_SECONDS)
        is_known = check.done() and not check.exception() and directory not in self._opened
        return check.result() if is_known else None

    def has_opened(self, directory: Path) -> bool:
        return directory in self._opened

    def erase(
        self, directory: Path, keys: Collection[BlockKey], wait_for_io: Callable[[], object]
    ) -> asyncio.Future[Container[BlockKey]]:
        """Start a thread that deletes the blocks ``keys`` from a disk directory that is out of service.

        Otherwise the directory would serve the outdated block once it is back. The thread first calls ``wait_for_io``, which
        blocks until earlier disk I/O has finished.
        """

        def erase() -> Container[BlockKey]:
            wait_for_io()
            description = describe(self.store.stored_layout, self.store.fingerprint)
            return self._drives[directory].run(partial(erase_records, directory, description, keys), is_slow=True)

        def record(done: asyncio.Future[Container[BlockKey]]) -> None:
            if done.exception() is None:
                remaining = done.result()
                self._may_have[directory] = lambda root, _: root in remaining

        erasing = in_own_thread(erase)
        erasing.add_done_callback(record)
        return erasing
