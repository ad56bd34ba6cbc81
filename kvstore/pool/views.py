"""Live, read-only views of the blocks in the native core."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast, overload

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block, Hold
from kvferry.kvstore.native_pool import Table
from kvferry.kvstore.pool.journal import Removal
from kvferry.types import BlockId, BlockState, OwnerId, Pin

# These tuples list the enum members in the order in which the native core numbers them.
STATES = (BlockState.FREE, BlockState.OWNED, BlockState.LEASED, BlockState.QUARANTINED)
PINS = (None, Pin.SOFT, Pin.HARD)
REMOVALS = (Removal.NEEDED, Removal.EXPIRED, Removal.ASKED, Removal.QUOTA)


def _view_field(name: str, members: Sequence[object] = ()) -> Any:
    get: Any = getattr(Table, f"get_{name}")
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
