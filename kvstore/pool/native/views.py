"""Live, read-only views of the pool state in the C++ extension, with the interfaces of Block, Tree, Journal and Quotas."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast, overload

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.holds import Block, Hold
from kvferry.kvstore.native_pool import Table
from kvferry.kvstore.pool.journal import Journal, Removal
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.tree import SCAN_BLOCKS, Tree
from kvferry.types import BlockId, BlockState, OwnerId, Pin

K = TypeVar("K")
V = TypeVar("V")

# These tuples list the enum members in the order in which the native core numbers them.
STATES = (BlockState.FREE, BlockState.OWNED, BlockState.LEASED, BlockState.QUARANTINED)
PINS = (None, Pin.SOFT, Pin.HARD)
REMOVALS = (Removal.NEEDED, Removal.EXPIRED, Removal.ASKED, Removal.QUOTA)


def _view_field(name: str, members: Sequence[object] = ()) -> Any:
    get: Any = getattr(Table, f"get_{name}", None)
    if members:
        return property(lambda view: members[get(view.slots.core, view.id)])
    return property(lambda view: get(view.slots.core, view.id))


class BlockView(Block):
    """A live view of one block in the native core. Views of the same block are equal."""

    __slots__ = ("slots",)

    state = _view_field("state", STATES)
    pin = _view_field("pin", PINS)
    holders = _view_field("holders")
    quarantined = _view_field("quarantined")
    key = _view_field("key")
    parent = _view_field("parent")
    uses = _view_field("uses")
    place = _view_field("place")
    let_go = _view_field("let_go")
    namespace = _view_field("namespace")
    stored_at = _view_field("stored_at")
    used_at = _view_field("used_at")
    hits = _view_field("hits")
    retained_until = _view_field("retained_until")
    may_be_sampled = _view_field("may_be_sampled")
    acquired_at = _view_field("acquired_at")
    writer = cast("Any", property(lambda view: view.slots.find_writer(view.id)))

    def __init__(self, slots: Slots, block: BlockId) -> None:
        self.slots = slots
        self.id = block

    @staticmethod
    def read_column(blocks: Sequence[Block], field: str) -> list[Any]:
        get = getattr(cast("BlockView", blocks[0]).slots.core, f"get_{field}")
        values = [get(block.id) for block in blocks]
        members: Sequence[object] = STATES if field == "state" else PINS if field == "pin" else ()
        return [members[value] for value in values] if members else values

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BlockView) and other.id == self.id and other.slots is self.slots

    def __hash__(self) -> int:
        return self.id


class Slots(Sequence[Block]):
    """A read-only sequence of views of the usable blocks in the native core's table, indexed by block ID."""

    def __init__(self, core: Table, holds: Mapping[OwnerId, Hold]) -> None:
        self.core = core
        self._holds = holds

    def __len__(self) -> int:
        return self.core.size

    @overload
    def __getitem__(self, index: int) -> Block: ...
    @overload
    def __getitem__(self, index: slice) -> list[Block]: ...
    def __getitem__(self, index: int | slice) -> Block | list[Block]:
        ids = cast("Sequence[BlockId]", range(self.core.size))
        return self.view(ids[index]) if isinstance(index, slice) else BlockView(self, ids[index])

    def view(self, blocks: Iterable[BlockId]) -> list[Block]:
        return [BlockView(self, block) for block in blocks]

    def view_children(self, key: BlockKey) -> list[Block]:
        return self.view(self.core.list_children(key))

    def find_writer(self, block: BlockId) -> OwnerId | None:
        return next((owner for owner, hold in list(self._holds.items()) if block in hold.places), None)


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


class TreeView(Tree):
    """A view of the native core's prefix tree.

    The links from prefixes to hybrid models' sliding windows and recurrent states stay in Python.
    """

    def __init__(self, slots: Slots) -> None:
        super().__init__()
        core = slots.core
        self._slots = slots
        self._core = core
        self.journal = _JournalView(core)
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
        self.num_children = _Computed(
            lambda: core.list_parents(0, core.size, only_forks=False),
            core.count_children,
            core.count_children,
        )

    def get_children(self, key: BlockKey) -> Collection[Block]:
        return self._slots.view_children(key)

    def add(self, entries: Iterable[tuple[Block, BlockKey, BlockKey | None, int]]) -> None:
        for block, key, parent, place in entries:
            self._core.store([block.id], [key], [parent], [place], self.anchors, block.stored_at)

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        super().add_tail(boundary, keys)
        self._core.watch(self.tails.get(boundary, ())[-1:])

    def find_descendants(self, keys: Iterable[BlockKey]) -> dict[BlockKey, Block]:
        found = self._core.find_descendants(keys)
        return dict(zip(self._core.get_keys(found), self._slots.view(found), strict=True))

    def list_links(self, keys: Iterable[BlockKey]) -> Iterable[tuple[BlockKey, BlockKey | None]]:
        found = self._core.find_ancestors(keys, only_whole=False)
        return zip(self._core.get_keys(found), map(self._core.get_parent, found), strict=True)

    def scan_branches(self) -> Iterator[list[BlockKey]]:
        for start in range(0, self._core.size, SCAN_BLOCKS):
            yield self._core.list_branches(start, SCAN_BLOCKS)

    def scan_ends(self, *, with_forks: bool) -> Iterator[list[BlockKey]]:
        core = self._core
        for start in range(0, core.size, SCAN_BLOCKS):
            forks = core.list_parents(start, SCAN_BLOCKS, only_forks=True) if with_forks else []
            yield core.get_keys(core.list_leaves(start, SCAN_BLOCKS)) + forks


class _JournalView(Journal):
    def __init__(self, core: Table) -> None:
        self._core = core

    def read_columns(self, position: int, max_events: int) -> tuple[list[BlockKey], list[BlockKey | Removal | None]] | None:
        return self._core.read_journal(position, max_events, REMOVALS) if position >= 0 else None

    @property
    def position(self) -> int:
        return self._core.position


class QuotasView(Quotas):
    """Per-tenant block quotas whose usage is counted by the C++ extension. ``most`` maps each tenant to its limit."""

    def __init__(self, core: Table, most: Mapping[Namespace, int]) -> None:
        super().__init__(most)
        self._core = core

    def blocks(self, namespace: Namespace) -> int:
        return self._core.count_charged(namespace)
