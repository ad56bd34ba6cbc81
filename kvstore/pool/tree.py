"""The prefix tree of a pool's stored blocks, with links in both directions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.policy import GetChildren
from kvferry.kvstore.holds import Block, check_invariant
from kvferry.kvstore.pool import chains
from kvferry.kvstore.pool.journal import Journal, Removal

__all__ = ["Tree"]

SCAN_BLOCKS = 2048
"""The number of blocks that a scan of the pool visits in one step."""


class Tree:
    """The prefix tree of stored blocks, with a log of its changes. A block's parent (its predecessor) need not be stored.

    To continue from a prefix, a hybrid model also needs the sliding-window KV and recurrent states at the prefix's end. These are
    stored in a few extra blocks, called a *tail*. A tail is attached below the prefix's last block, its *boundary*, but adds no
    tokens. Tails of nearby boundaries may share blocks. A block's key shows whether it is in a tail
    (:mod:`kvferry.common.protocol.tail_keys`).

    Callers may modify ``anchors``, and must treat the other attributes as read-only.

    Attributes:
        leaves: The blocks without children.
        forks: The children of each key that has several.
        tails: Maps a boundary's key to the keys of its tail.
        anchors: Maps a tail's first key to its boundary's key while the tail is loaded from another storage tier. The tail
            arrives without a parent key, so this says where to attach it.
        num_children: A live view of the number of children of each key that has any.
    """

    def __init__(self, on_stored: Callable[[Sequence[BlockKey], GetChildren], None] = lambda *_: None) -> None:
        """``on_stored`` receives the keys that each :meth:`add` has newly stored, and :meth:`get_children`."""
        self._on_stored = on_stored
        self.stored: dict[BlockKey, Block] = {}
        self.leaves: dict[Block, None] = {}
        self.forks: dict[BlockKey, dict[Block, None]] = {}
        self.tails: dict[BlockKey, tuple[BlockKey, ...]] = {}
        self.anchors: dict[BlockKey, BlockKey] = {}
        self.journal = Journal()
        # Maps a block's key to one block that directly follows it in a prefix. If several do, which is rare, self.forks lists
        # them all.
        self._child: dict[BlockKey, Block] = {}
        # A hybrid model stores sliding-window KV or recurrent state for a prefix in extra blocks. This maps the key of the last
        # such block to the key of the prefix's last block.
        self._boundaries: dict[BlockKey, BlockKey] = {}
        self.num_children: Mapping[BlockKey, int] = _ChildCounts(self._child, self.forks)

    def get_children(self, key: BlockKey) -> Collection[Block]:
        return self.forks.get(key) or ((child,) if (child := self._child.get(key)) else ())

    def add(self, entries: Iterable[tuple[Block, BlockKey, BlockKey | None, int]]) -> None:
        """Add blocks to the prefix tree. Each entry is (block, key, parent's key, position in its request's block table).

        An entry is skipped if a different block is already stored under its key, or if its block already has a parent.
        """
        stored = self.stored
        leaves = self.leaves
        child = self._child
        keys: list[BlockKey] = []
        parents: list[BlockKey | None] = []
        for block, key, sealed_after, place in entries:
            if stored.setdefault(key, block) is not block or block.parent is not None:
                continue
            parent = sealed_after or self.anchors.get(key)
            if block.key is None:
                block.key = key
                keys.append(key)
                parents.append(parent)
                if key not in child:
                    leaves[block] = None
            block.place = place
            if parent is None:
                continue
            block.parent = parent
            if (before := stored.get(parent)) is not None:
                leaves.pop(before, None)
                if before.place >= place:
                    block.place = before.place + 1
            if (sibling := child.setdefault(parent, block)) is not block:
                self.forks.setdefault(parent, {sibling: None})[block] = None
        self.journal.extend(keys, parents)
        self._on_stored(keys, self.get_children)

    def remove(self, blocks: Iterable[Block], why: Removal) -> list[BlockKey]:
        """Remove blocks from the prefix tree and log their eviction with the cause ``why``. Clear their keys and return those."""
        stored = self.stored
        leaves = self.leaves
        child = self._child
        forks = self.forks
        keys: list[BlockKey] = []
        for block in blocks:
            key = block.key
            parent = block.parent
            assert key is not None  # noqa: S101 - the block is stored
            keys.append(key)
            del stored[key]
            leaves.pop(block, None)
            block.key = None
            block.parent = None
            if parent is None:
                continue
            if parent in forks:
                siblings = forks[parent]
                del siblings[block]
                # Pick any remaining child. Unlike next(iter()), popitem() does not rescan a dictionary's deleted entries.
                child[parent] = siblings.popitem()[0]
                siblings[child[parent]] = None
                if len(siblings) == 1:
                    del forks[parent]
            else:
                del child[parent]
                if parent in stored:
                    leaves[stored[parent]] = None
        self.forget_tails(keys)
        self.journal.extend(keys, [why] * len(keys))
        return keys

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Record that the blocks ``keys`` hold the sliding window or recurrent state that is needed to reuse a prefix.

        ``boundary`` is the key of the prefix's last block. The record lasts until the last of ``keys`` is evicted.
        """
        found = {key: self.stored[key] for key in (*self.tails.get(boundary, ()), *keys) if key in self.stored}
        if not found:
            return
        last = next(reversed(found))
        self.add((block, key, boundary, 0) for key, block in found.items() if block.parent is None)
        self.tails.pop(self._boundaries.get(last, boundary), None)
        self.tails[boundary] = tuple(found)
        self._boundaries[last] = boundary

    def forget_tails(self, removed: Iterable[BlockKey]) -> None:
        """Drop a prefix's reference to its sliding-window or recurrent-state blocks if the last of them is in ``removed``."""
        for key in filter(self._boundaries.__contains__, removed):
            self.tails.pop(self._boundaries.pop(key), None)

    def list_links(self, keys: Iterable[BlockKey]) -> Iterable[tuple[BlockKey, BlockKey | None]]:
        """Return the key and parent of the stored blocks among ``keys`` and of their ancestors, parents before children."""
        return [(key, block.parent) for key, block in chains.find_with_ancestors(self.stored, keys).items()]

    def scan_branches(self) -> Iterator[list[BlockKey]]:
        """Yield the keys of the blocks that have siblings, in batches between which the tree may change."""
        for children in list(self.forks.values()):
            yield [key for block in list(children) if (key := block.key)]

    def scan_ends(self, *, with_forks: bool) -> Iterator[list[BlockKey]]:
        """Yield the keys of the blocks without children and, if ``with_forks`` is set, of those with several.

        The keys come in short batches, between which the tree may change.
        """
        # list() copies the dictionary's keys atomically, so no lock is needed.
        keys = [key for block in list(self.leaves) if (key := block.key)]
        keys += self.forks if with_forks else ()
        for first in range(0, len(keys), SCAN_BLOCKS):
            yield keys[first : first + SCAN_BLOCKS]

    def find_descendants(self, keys: Iterable[BlockKey]) -> dict[BlockKey, Block]:
        """Return the stored blocks among ``keys`` and their descendants, parents before children. O(blocks found)."""
        found: dict[BlockKey, Block] = {}  # Blocks are collected children first, and reversed at the end.
        for first in keys:
            walked: dict[BlockKey, Block] = {}
            pending = [self.stored[first]] if first in self.stored else list(self.get_children(first))
            while pending:
                block = pending.pop()
                if (key := block.key) is not None and key not in found and key not in walked:
                    walked[key] = block
                    pending += self.get_children(key)
            found.update(reversed(walked.items()))
        return dict(reversed(found.items()))

    def check_invariants(self, keyed: Sequence[Block]) -> None:
        """Raise AssertionError unless the tree's links agree with ``keyed``, all of the pool's blocks that have a key."""
        check_invariant(self.stored == {block.key: block for block in keyed}, "each key must map to its block")
        parents = Counter([block.parent for block in keyed if block.parent is not None])
        forks = {key: len(children) for key, children in self.forks.items()}
        check_invariant(dict.fromkeys(self._child, 1) | forks == parents, "child counts must match the parent links")
        links = [*self._child.items(), *((key, block) for key, children in self.forks.items() for block in children)]
        check_invariant(not [key for key, block in links if block.parent != key], "child links must match the parent links")
        check_invariant(
            self.leaves.keys() == {block for block in keyed if block.key not in parents}, "leaves must have no children"
        )
        check_invariant(all(keys[-1] in self.stored for keys in self.tails.values()), "each tail must end in a stored block")


class _ChildCounts(Mapping[BlockKey, int]):
    def __init__(self, child: Mapping[BlockKey, Block], forks: Mapping[BlockKey, Collection[Block]]) -> None:
        self._child = child
        self._forks = forks

    def __getitem__(self, key: BlockKey) -> int:
        return len(self._forks.get(key) or (self._child[key],))

    def __iter__(self) -> Iterator[BlockKey]:
        return iter(self._child)

    def __len__(self) -> int:
        return len(self._child)
