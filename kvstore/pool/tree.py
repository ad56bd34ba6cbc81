"""The prefix tree of a pool's stored blocks, with links in both directions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.native_pool import Table
from kvferry.kvstore.pool.journal import Journal, Removal
from kvferry.kvstore.pool.views import REMOVALS, BlockView, Slots
from kvferry.types import BlockId

K = TypeVar("K")
V = TypeVar("V")

SCAN_BLOCKS = 2048
"""The number of blocks that a scan of the pool visits in one step."""


class Tree:
    """A view of the native core's prefix tree, with a log of its changes. A block's parent (its predecessor) need not be stored.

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

    def __init__(self, slots: Slots) -> None:
        self.tails: dict[BlockKey, tuple[BlockKey, ...]] = {}
        self.anchors: dict[BlockKey, BlockKey] = {}
        # Maps the last key of each tail to the key of its boundary.
        self._boundaries: dict[BlockKey, BlockKey] = {}
        core = slots.core
        self._slots = slots
        self._core = core
        self.journal: Journal = _JournalView(core)
        self.stored = cast("dict[BlockKey, Block]", _Stored(slots))
        leaves = _Computed(
            lambda: slots.view(core.list_leaves(0, core.size)), lambda block: core.list_leaves(block.id, 1), lambda _: None
        )
        self.leaves = cast("dict[Block, None]", leaves)
        forks = _Computed(
            lambda: core.list_parents(0, core.size, only_forks=True),
            lambda key: core.count_children(key) > 1,
            lambda key: dict.fromkeys(slots.view_children(key)),
        )
        self.forks = cast("dict[BlockKey, dict[Block, None]]", forks)
        self.num_children: Mapping[BlockKey, int] = _Computed(
            lambda: core.list_parents(0, core.size, only_forks=False),
            core.count_children,
            core.count_children,
        )

    @property
    def core(self) -> Table:
        return self._core

    def get_children(self, key: BlockKey) -> Collection[Block]:
        return self._slots.view_children(key)

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Record that the blocks ``keys`` hold the sliding window or recurrent state that is needed to reuse a prefix.

        ``boundary`` is the key of the prefix's last block. The record lasts until the last of ``keys`` is evicted.
        """
        found = {key: self.stored[key] for key in (*self.tails.get(boundary, ()), *keys) if key in self.stored}
        if not found:
            return
        last = next(reversed(found))
        for key, block in found.items():
            if block.parent is None:
                self._core.store([block.id], [key], [boundary], [0], self.anchors, block.stored_at)
        self.tails.pop(self._boundaries.get(last, boundary), None)
        self.tails[boundary] = tuple(found)
        self._boundaries[last] = boundary
        self._core.watch([last])

    def forget_tails(self, removed: Iterable[BlockKey]) -> None:
        """Drop a prefix's reference to its sliding-window or recurrent-state blocks if the last of them is in ``removed``."""
        for key in filter(self._boundaries.__contains__, removed):
            self.tails.pop(self._boundaries.pop(key), None)

    def find_descendants(self, keys: Iterable[BlockKey]) -> dict[BlockKey, Block]:
        """Return the stored blocks among ``keys`` and their descendants, parents before children. O(blocks found)."""
        found = self._core.find_descendants(keys)
        return dict(zip(self._core.get_keys(found), self._slots.view(found), strict=True))

    def list_links(self, keys: Iterable[BlockKey]) -> Iterable[tuple[BlockKey, BlockKey | None]]:
        """Return the key and parent of the stored blocks among ``keys`` and of their ancestors, parents before children."""
        found = self._core.find_ancestors(keys, only_whole=False)
        return zip(self._core.get_keys(found), map(self._core.get_parent, found), strict=True)

    def scan_branches(self) -> Iterator[list[BlockKey]]:
        """Yield the keys of the blocks that have siblings, in batches between which the tree may change."""
        for start in range(0, self._core.size, SCAN_BLOCKS):
            yield self._core.list_branches(start, SCAN_BLOCKS)

    def scan_ends(self, *, with_forks: bool) -> Iterator[list[BlockKey]]:
        """Yield the keys of the blocks without children and, if ``with_forks`` is set, of those with several.

        The keys come in short batches, between which the tree may change.
        """
        yield from map(self._core.get_keys, self.scan_leaves())
        if with_forks:
            yield from self.scan_forks()

    def scan_leaves(self) -> Iterator[list[BlockId]]:
        """Yield the blocks without children, in batches between which the tree may change."""
        for start in range(0, self._core.size, SCAN_BLOCKS):
            yield self._core.list_leaves(start, SCAN_BLOCKS)

    def scan_forks(self) -> Iterator[list[BlockKey]]:
        """Yield the keys that have several children, in batches between which the tree may change."""
        for start in range(0, self._core.size, SCAN_BLOCKS):
            yield self._core.list_parents(start, SCAN_BLOCKS, only_forks=True)


class _Stored(Mapping[BlockKey, Block]):
    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._core = slots.core

    def __len__(self) -> int:
        return self._core.num_stored

    def __iter__(self) -> Iterator[BlockKey]:
        for start in range(0, self._core.size, SCAN_BLOCKS):
            yield from self._core.list_keys(start, SCAN_BLOCKS)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self._core.find(key) is not None

    def __getitem__(self, key: BlockKey) -> Block:
        block: Block | None = self.get(key)
        if block is None:
            raise KeyError(key)
        return block

    def get(self, key: object, default: Any = None) -> Any:
        block = self._core.find(key) if isinstance(key, bytes) else None
        return default if block is None else BlockView(self._slots, block)


class _Computed(Mapping[K, V]):
    """A read-only mapping that stores nothing: ``has(key)`` tests membership, and ``compute(key)`` gives the value.

    Iteration and ``len`` call ``list_keys``, which scans the whole pool.
    """

    def __init__(self, list_keys: Callable[[], list[K]], has: Callable[[K], object], compute: Callable[[K], V]) -> None:
        self._list_keys = list_keys
        self._has = has
        self._compute = compute

    def __len__(self) -> int:
        return len(self._list_keys())

    def __iter__(self) -> Iterator[K]:
        return iter(self._list_keys())

    def __contains__(self, key: object) -> bool:
        return bool(self._has(cast("K", key)))

    def __getitem__(self, key: K) -> V:
        if not self._has(key):
            raise KeyError(key)
        return self._compute(key)


class _JournalView(Journal):
    def __init__(self, core: Table) -> None:
        self._core = core

    def read_columns(self, position: int, max_events: int) -> tuple[list[BlockKey], list[BlockKey | Removal | None]] | None:
        return self._core.read_journal(position, max_events, REMOVALS) if position >= 0 else None

    @property
    def position(self) -> int:
        return self._core.position
