"""Knows which directories may have a *root*, a block without a parent, even while they are out of service.

The first block of a value that a client has stored is a root. If a disk directory kept that block while the value was replaced,
it would serve the old value when it returns, perhaps to a later sidecar. So before a pool replaces a value, it asks this module
which directories may have the old root, and removes it from them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Mapping
from functools import partial
from pathlib import Path

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.disk.records import describe
from kvferry.kvstore.disk.roots import erase_root
from kvferry.kvstore.disk.stripes import Drive, StripedFiles

__all__ = ["DiskRoots"]


class DiskRoots:
    """Tracks which disk directories may hold a given prefix or client's value, identified by the key of its first block.

    It covers the model and layout of ``store``. A directory whose index has never been read is assumed to hold every key. Event
    loop only.
    """

    def __init__(self, store: Store, drives: Mapping[Path, Drive]) -> None:
        self.store = store
        self._drives = drives
        self._may_have: dict[Path, Callable[[BlockKey, int], bool]] = dict.fromkeys(drives, lambda _, __: True)

    def find_directories(self, key: BlockKey, min_stamp: int = 0) -> list[Path]:
        """Return the disk directories that may hold the block ``key``, including those where a crash could undo its removal.

        A directory is left out if its copy is known to have been written before the timestamp ``min_stamp``.
        """
        return [directory for directory, may_have in self._may_have.items() if may_have(key, min_stamp)]

    def follow(self, files: StripedFiles, blocks: DiskBlocks) -> None:
        """From now on, use the disk index in ``blocks`` to answer which directories of ``files`` may hold a prefix or value.

        Call this when the files have been opened. The index stays in use for a directory that fails later.
        """

        def may_have(directory: Path, key: BlockKey, min_stamp: int) -> bool:
            return directory in map(files.find_directory, blocks.list_slots(key, min_stamp))

        self._may_have.update({directory: partial(may_have, directory) for directory in files.directories})

    def erase(self, directory: Path, key: BlockKey, wait_for_io: Callable[[], object]) -> asyncio.Future[Container[BlockKey]]:
        """Start a thread that removes the block ``key`` from a disk directory whose files the tier does not have open.

        The thread first calls ``wait_for_io``, which blocks until earlier disk I/O has finished.
        """

        def erase() -> Container[BlockKey]:
            wait_for_io()
            description = describe(self.store.stored_layout, self.store.fingerprint)
            return self._drives[directory].run(partial(erase_root, directory, description, key), is_slow=True)

        def record(done: asyncio.Future[Container[BlockKey]]) -> None:
            if done.exception() is None:
                remaining = done.result()
                self._may_have[directory] = lambda root, _: root in remaining

        erasing = in_own_thread(erase)
        erasing.add_done_callback(record)
        return erasing
