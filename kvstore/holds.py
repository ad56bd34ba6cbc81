"""Records each pool block's state and the blocks that each owner, such as a request, holds, and checks that they agree."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from itertools import count
from operator import attrgetter
from typing import Any

from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.hold_steps import HoldState
from kvferry.types import BlockId, BlockState, OwnerId, Pin


@dataclass(slots=True, eq=False)
class Block:
    """Ownership and cache metadata of one block.

    Attributes:
        writer: The owner (such as a request) that allocated the block, or None once that owner has released it.
        holders: Number of owners that hold the block.
        quarantined: Number of those owners that have ended, but keep the block reserved because a peer may still access it.
        parent: Key of the preceding block. None for the first block of a prefix, or if the preceding block had no key yet when
            this one was stored.
        uses: Number of cache hits, capped at 3. The eviction policy may change it.
        hits: Number of cache hits since the block was stored.
        place: Index of the block within its prefix.
        let_go: A sequence number of when the block last returned to the cache. Higher is more recent.
        stored_at: Time at which the block was published in the prefix cache.
        used_at: Time at which its last holder released the block.
        retained_until: Time until which the block is protected from eviction, or 0.
        acquired_at: When the block was last taken out of the eviction queues, for example by a request, or 0 if it never was. The
            adaptive eviction policy sets it from its own clock.
    """

    id: BlockId
    state: BlockState = BlockState.FREE
    writer: OwnerId | None = None
    holders: int = 0
    quarantined: int = 0
    key: BlockKey | None = None
    parent: BlockKey | None = None
    pin: Pin | None = None
    uses: int = 0
    place: int = 0
    let_go: int = 0
    namespace: Namespace = NO_NAMESPACE
    stored_at: float = 0.0
    used_at: float = 0.0
    hits: int = 0
    retained_until: float = 0.0
    acquired_at: float = 0.0

    @staticmethod
    def read_column(blocks: Sequence[Block], field: str) -> list[Any]:
        """Return the value of ``field`` for each of ``blocks``. The native core's subclass reads them faster."""
        return list(map(attrgetter(field), blocks))

    def is_unused(self, now: float, seconds: float, limited: Container[Namespace]) -> bool:
        """Return whether the block may be evicted to make room for another node's blocks.

        It must have been unused for ``seconds``, and must not be protected from eviction. Blocks of the tenants in ``limited``,
        which have a quota, never qualify.
        """
        return (
            self.key is not None
            and self.state is BlockState.FREE
            and self.pin is None
            and not self.retained_until
            and now - self.used_at >= seconds
            and get_tenant(self.namespace) not in limited
        )


@dataclass(slots=True, eq=False)
class Hold:
    """The pool blocks that one owner, such as a request or a transfer, is using.

    Attributes:
        since: Time of acquisition.
        shared: Number of leading blocks that came from the prefix cache and are read-only.
        blocks: Block IDs in token order.
        places: Index in ``blocks`` of each block that is not shared.
        keys: Key of each block, or None until the block is published in the prefix cache (sealed).
        after: Parent key of the first block, if the hold does not start at the first token.
        retention_seconds: How long the stored blocks are protected from eviction after their release.
        is_joint: Several owners write parts of the unsealed blocks. Only the one that allocated them may seal them.
        starts: The index in ``blocks`` at which each chain begins. A batch of values has one chain for each value.
    """

    since: float
    shared: int
    blocks: list[BlockId]
    places: dict[BlockId, int]
    keys: list[BlockKey | None]
    state: HoldState
    namespace: Namespace = NO_NAMESPACE
    after: BlockKey | None = None
    retention_seconds: float = 0.0
    is_joint: bool = False
    starts: Sequence[int] = (0,)

    def append(self, blocks: Sequence[BlockId]) -> None:
        """Add newly allocated blocks to those that the request holds. They get their keys only when they enter the cache."""
        self.places.update(zip(blocks, count(len(self.blocks))))
        self.blocks += blocks
        self.keys += [None] * len(blocks)

    def index_blocks(self) -> dict[BlockId, int]:
        """Map the ID of each block of this request or transfer, including prefix cache hits, to its index in ``blocks``."""
        return dict(zip(self.blocks, count()))

    def parent(self, place: int) -> BlockKey | None:
        """Return the key of the block before ``blocks[place]`` in its prefix, or None if there is none or it has no key."""
        return self.keys[place - 1] if place else self.after


def check_hold(owner: OwnerId, hold: Hold) -> None:
    """Raise AssertionError if ``hold``, the list of blocks that one request or transfer is using, is inconsistent.

    Each block must appear once and have one entry in ``hold.keys``. ``hold.places`` must give the list index of each block that
    was not a prefix cache hit.
    """
    places = dict(zip(hold.blocks[hold.shared :], count(hold.shared)))
    if not len(set(hold.blocks)) == len(hold.blocks) == len(hold.keys) >= hold.shared or hold.places != places:
        raise AssertionError(f"{owner}: the hold's blocks, places and keys disagree: {hold}")


def check_invariant(condition: bool, what: str) -> None:
    """Raise AssertionError with the message ``what`` unless ``condition`` is true, even under ``python -O``."""
    if not condition:
        raise AssertionError(what)
