"""Collects the anchors, starts, branches and ends of the prefixes in a pool and on its disk, in steps of bounded cost.

A *branch* is a block with siblings. It tells the holder of a short document from the many nodes that share its system prompt.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.directory.anchors import is_anchor, is_start, select_candidates
from kvferry.kvstore.directory.contents import Pool
from kvferry.kvstore.directory.inventory import Inventory
from kvferry.kvstore.directory.selection import Selection
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.rows import PARENT, has_parent, list_keys
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removal, Removed, Stored
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.types import NodeAddress

# A step reads this many events from each journal, and adds or withdraws about this many keys. Each part takes up to 3 ms.
_KEYS_PER_STEP = 1024
# A step of a listing scans at most this many batches, each of about _SLOTS_PER_BATCH blocks.
_BATCHES_PER_STEP = 8
_SLOTS_PER_BATCH = 2048
# A listing does not tell which blocks are new, so a resync also reads this many past events. A full directory keeps their keys.
_NUM_REPLAYED_EVENTS = 4096
# A block becomes a branch when it gets its first sibling. Listing more siblings than this for each new one would cost too much.
_MAX_REVISITED_SIBLINGS = 16

# Keys, and whether they are the ends of prefixes.
_Batch = tuple[list[BlockKey], bool]


class SparseContents:
    """Does the job of :class:`~.contents.Contents` for about one key in 16. For a full resync, create a new instance.

    Args:
        pool: Gives access to ``blocks`` under their lock.
        blocks: Is only scanned, which needs no lock.
    """

    is_in_doubt = False  # A report never disturbs this class's check for missed evictions.

    def __init__(self, address: NodeAddress, pool: Pool, blocks: BlockPool, disk: DiskIndex | None) -> None:
        self._pool = pool
        self._blocks = blocks
        self._disk = disk
        self.inventory = Inventory(address, is_sparse=True)
        self.selection = Selection(self.inventory)
        # The keys that are selected only because they end a prefix. One is dropped when its prefix grows.
        self._ends = create_key_map()
        self._pool_position = -1
        self._disk_position = -1
        self._listing: Iterator[_Batch] | None = None
        self._num_doubtful: list[int] = []
        if disk is not None:
            disk.reported.clear()  # Only a report of every key uses it.
        self._start_listing()
        self._pool_position = max(0, self._pool_position - _NUM_REPLAYED_EVENTS)

    @property
    def has_work(self) -> bool:
        if self._pool_position != self._pool.position or any(self._num_doubtful) or self.selection.is_withdrawing:
            return True
        if self._disk is not None and self._disk_position != self._disk.journal.position:
            return True
        return self._has_short_queue and (self.is_listing or self.selection.can_restore)

    @property
    def is_listing(self) -> bool:
        return self._listing is not None

    def step(self) -> None:
        """Apply one batch of the pool's and the disk's changes, and one batch of any work on all blocks."""
        self._follow_pool()
        if self._disk is not None:
            self._follow_disk(self._disk)
        if any(self._num_doubtful):
            self._drop_missing(self.selection.rotate(self._num_doubtful, _KEYS_PER_STEP))
        elif self.selection.is_withdrawing:
            self.selection.withdraw(_KEYS_PER_STEP)
        elif self._has_short_queue and self._listing is not None:
            self._list_more(self._listing)
        elif self._has_short_queue and self.selection.can_restore:
            self.selection.restore(_KEYS_PER_STEP)

    def expect(self, keys: Sequence[BlockKey], parent: BlockKey | None) -> None:
        """Report the blocks that are about to be stored after ``parent``. Call :meth:`verify` once their write has ended."""
        self._select(list(map(Stored, keys, (parent, *keys))))

    def verify(self, keys: Sequence[BlockKey]) -> None:
        """Withdraw those of the expected ``keys`` that were not stored."""
        self._drop_missing([key for key in keys if key in self.selection])

    @property
    def _has_short_queue(self) -> bool:
        """Whether to queue more old blocks. New ones are reported after those."""
        return self.inventory.num_unreported < _KEYS_PER_STEP

    def _start_listing(self) -> None:
        """Skip the journals' events so far. Instead, check the selected keys and list all blocks."""
        self._pool_position = self._pool.position
        self._disk_position = -1 if self._disk is None else self._disk.journal.position
        self._num_doubtful = self.selection.count_rotations()
        self._listing = self._list_all()

    def _follow_pool(self) -> None:
        changes = self._pool.read_changes(self._pool_position, _KEYS_PER_STEP)
        if changes.is_snapshot:
            self._start_listing()
            return
        self._pool_position = changes.position
        touched = [event.key for event in changes.events if isinstance(event, Removed) and event.key in self.selection]
        touched += self._select([event for event in changes.events if isinstance(event, Stored)])
        self._drop_missing(touched)

    def _select(self, stored: Sequence[Stored]) -> list[BlockKey]:
        """Select the keys by which readers find the new blocks ``stored``, and return them."""
        continued = {event.parent for event in stored if not is_start(event.key, event.parent)}
        touched = []
        forks = self._find_forks(stored)
        for event in stored:
            key = event.key
            if is_anchor(key) or is_start(key, event.parent) or event.parent in forks:
                self._ends.pop(key)
            elif key in continued:
                continue
            elif key not in self.selection:
                self._ends.put(key)
            self.selection.add_recent(key)
            touched.append(key)
        for key in self._list_earlier_branches(forks):
            self._ends.pop(key)
            self.selection.add_older(key)
            touched.append(key)
        for parent in continued:
            if parent is not None and parent in self._ends:
                self._drop(parent)
        return touched

    def _find_forks(self, stored: Sequence[Stored]) -> set[BlockKey]:
        """Return the parents of new blocks that have several children."""
        forks = self._blocks.tree.forks
        return {event.parent for event in stored if event.parent is not None and event.parent in forks}

    def _list_earlier_branches(self, forks: set[BlockKey]) -> Iterator[BlockKey]:
        tree = self._blocks.tree
        for fork in sorted(forks):
            if tree.num_children.get(fork, 0) <= _MAX_REVISITED_SIBLINGS:
                yield from (key for child in list(tree.get_children(fork)) if (key := child.key))

    def _follow_disk(self, disk: DiskIndex) -> None:
        entries = disk.journal.read(self._disk_position, _KEYS_PER_STEP)
        if entries is None:
            self._start_listing()
            return
        touched = []
        for key, detail in entries:
            self._disk_position += 1
            if not isinstance(detail, Removal) and _is_reported_from_disk(disk, key, detail):
                self.selection.add_older(key)
            if key in self.selection:
                touched.append(key)
        self._drop_missing(touched)

    def _list_more(self, listing: Iterator[_Batch]) -> None:
        found: list[BlockKey] = []
        for _ in range(_BATCHES_PER_STEP):
            if (batch := next(listing, None)) is None:
                self._listing = None
                break
            keys, are_ends = batch
            for key in keys:
                if not are_ends:
                    self._ends.pop(key)
                elif not is_anchor(key) and key not in self.selection:
                    self._ends.put(key)
                self.selection.add_older(key)
            found += keys
            if len(found) >= _KEYS_PER_STEP:
                break
        self._drop_missing(found)

    def _list_all(self) -> Iterator[_Batch]:
        if self._blocks.stored():
            yield from _list_pool(self._blocks)
        if self._disk is not None and len(self._disk):
            yield from _list_disk(self._disk)

    def _drop_missing(self, keys: Sequence[BlockKey]) -> None:
        for key, block in zip(keys, self._pool.find(keys), strict=True):
            if block is None and (self._disk is None or key not in self._disk):
                self._drop(key)

    def _drop(self, key: BlockKey) -> None:
        self._ends.pop(key)
        self.selection.discard(key)


def _is_reported_from_disk(disk: DiskIndex, key: BlockKey, parent: BlockKey | None) -> bool:
    is_branch = parent is not None and disk.num_children.get(parent, 0) > 1
    return is_branch or is_anchor(key) or is_start(key, parent)


def _list_pool(pool: BlockPool) -> Iterator[_Batch]:
    stored = pool.stored()
    for keys in pool.scan_roots():
        yield keys, False
    for keys in pool.scan_keys():
        rows = np.frombuffer(b"".join(keys), "<u8").reshape(-1, 2)
        selected = []
        for index in np.flatnonzero(select_candidates(rows)).tolist():
            key = keys[index]
            if is_anchor(key) or ((block := stored.get(key)) is not None and is_start(key, block.parent)):
                selected.append(key)
        yield selected, False
    for keys in pool.tree.scan_branches():
        yield keys, False
    for keys in pool.tree.scan_ends(with_forks=False):
        yield keys, True


def _list_disk(disk: DiskIndex) -> Iterator[_Batch]:
    table = disk.slots
    for start in range(0, len(table), _SLOTS_PER_BATCH):
        rows = table.rows[table.list_used(start, _SLOTS_PER_BATCH)]
        is_child = has_parent(rows)
        candidates = rows[is_child & select_candidates(rows)]
        links = zip(list_keys(candidates), list_keys(candidates, PARENT), strict=True)
        selected = [key for key, parent in links if is_anchor(key) or is_start(key, parent)]
        yield list_keys(rows[~is_child]) + selected, False
        branches = disk.select_branches(table.list_used(start, _SLOTS_PER_BATCH))
        yield list_keys(table.rows[branches]), False
        leaves = disk.select_leaves(table.list_used(start, _SLOTS_PER_BATCH))
        yield list_keys(table.rows[leaves]), True
