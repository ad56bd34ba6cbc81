"""The queue of stored blocks that have not been written to disk yet.

The disk writer copies blocks without taking a reference to them, so it neither withholds memory from requests nor counts as a
cache hit. It must check the pool's change log (journal) after each copy, because a block that was evicted meanwhile may have been
overwritten.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.pool.journal import Changes, Removal, Removed, Stored
from kvferry.kvstore.pool.key_map import create_key_map


class Backlog:
    """A FIFO queue of the blocks to write to disk. Blocks evicted from memory leave it, so it never outgrows the pool.

    Args:
        spared: How many of the newest blocks to hold back. A write-back disk tier uses this to write only blocks that are close
            to eviction from memory.
        find_parent: Returns the key of the previous block in a block's prompt. If it is given, the queue saves memory by not
            storing those keys.
    """

    def __init__(self, spared: int = 0, find_parent: Callable[[BlockKey], BlockKey | None] | None = None) -> None:
        self._find_parent = find_parent
        self._spared = spared
        self._may_hold_back = True
        self.position = -1
        """The position in the pool's change log (journal) of the first event that this write queue has not processed."""
        self.missed = 0
        """Number of blocks that were evicted before they could be written."""
        self._waiting = create_key_map(0 if find_parent else KEY_BYTES)
        # The queued blocks that next() has handed to the disk writer, and that are not yet written or evicted.
        self._offered: dict[BlockKey, Stored] = {}
        self._urgent: dict[BlockKey, Stored] = {}

    def __len__(self) -> int:
        return len(self._waiting) + len(self._urgent)

    @property
    def num_due(self) -> int:
        """The number of queued blocks that should be written now, which excludes those that write-back caching delays."""
        return len(self._urgent) + max(0, len(self._waiting) - self._spared)

    def hurry(self, blocks: Iterable[Stored]) -> None:
        """Move blocks to the front of the disk's write queue, and exempt them from the delay of write-back caching."""
        for block in blocks:
            self._waiting.pop(block.key)
            self._urgent[block.key] = self._offered.pop(block.key, block)

    def hold_back_none(self) -> None:
        """Turn off write-back caching, so that every queued block is written at once from now on."""
        self._spared = 0
        self._may_hold_back = False

    def hold_back(self, num_blocks: int) -> None:
        """Change how many of the newest blocks are held back, unless write-back caching has been turned off."""
        if self._may_hold_back:
            self._spared = num_blocks

    def follow(self, changes: Changes, written: Callable[[BlockKey], bool]) -> None:
        """Update the queue of disk writes: add the blocks that the memory pool has stored, and drop those that it has evicted.

        ``changes`` has the next events of the pool's log, and must start at :attr:`position`, where the previous call stopped.
        ``written`` returns whether a key is already on disk, and so need not be queued.
        """
        self.position = changes.position
        if changes.is_snapshot:
            self._waiting = create_key_map(0 if self._find_parent else KEY_BYTES)
            self._offered.clear()
        for event in changes.events:
            key = event.key
            if isinstance(event, Removed):
                self._offered.pop(key, None)
                was_waiting = self._waiting.pop(key) is not None or self._urgent.pop(key, None) is not None
                self.missed += was_waiting and event.why not in (Removal.ASKED, Removal.EXPIRED)
            elif not written(key) and key not in self._urgent:
                self._waiting.put(key, b"" if self._find_parent else event.parent or b"")

    def next(self, most: int) -> tuple[Stored, ...]:
        """Return up to ``most`` blocks to write to disk: urgent ones first, and then the oldest.

        They stay queued until :meth:`done` is called.
        """
        num_blocks = max(0, min(most, self.num_due))
        blocks = list(islice(self._urgent.values(), num_blocks))
        for key in self._waiting.list_oldest(num_blocks - len(blocks)):
            parent = self._find_parent(key) if self._find_parent else self._waiting.get(key)
            blocks.append(self._offered.setdefault(key, Stored(key, BlockKey(parent) if parent else None)))
        return tuple(blocks)

    def done(self, block: Stored) -> None:
        """Remove a block from the queue, after the disk writer has written it or decided not to."""
        self._waiting.pop(block.key)
        self._offered.pop(block.key, None)
        self._urgent.pop(block.key, None)
