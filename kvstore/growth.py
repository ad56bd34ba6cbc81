"""Decides which bytes of a sparse arena get memory next, and when a store must stop growing. Pure (no I/O).

A pool uses its blocks from 0 upwards as they get memory. Unless the block axis is outermost, a block's pages are spread over the
arena: each layer or head has its own *stripe*, with one part of every block. The store then grows in all stripes at once, and its
progress is the offset at which the memory of each stripe ends.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvferry.layout import Axis, Layout

Ends = tuple[int, ...]
"""For each stripe, the page-aligned offset in the arena up to which it has memory."""

# A worker's attach waits for this much, which takes well under a tenth of a second.
_FIRST_STEP_BYTES = 64 << 20
# Free memory is read once per step, so a step must end before other processes can have taken much of it.
_MAX_STEP_BYTES = 1 << 30
_MIN_STEP_BYTES = 2 << 20
# The most that one stripe adds in one registration with the NICs. This much is reserved but not usable yet.
_MAX_REGISTRATION_BYTES = 2 << 30


@dataclass(frozen=True, slots=True)
class Limit:
    """A bound on memory: that of the host, a cgroup, the process or a mount. All sizes are in bytes.

    Attributes:
        free: What can still be taken without being killed.
        stored: What all stores under this bound have taken, as far as they can be told from other shared memory.
    """

    name: str
    total: int
    free: int
    stored: int


class Room(NamedTuple):
    """The bytes that a store may still take, and what keeps it from more. ``is_share`` says that it is no lack of memory."""

    nbytes: int
    why: str = ""
    is_share: bool = False


def count_room(limits: Sequence[Limit], capacity: int, num_reserved: int, *, is_auto: bool) -> Room:
    """Return how much more a store may take that has ``num_reserved`` of its ``capacity`` bytes.

    A store of a given size takes that size if it fits, and otherwise leaves an eighth of what it could have.

    Stores of automatic size stop when they have half of a limit together, and take little of the last quarter, which the engines
    need. One that starts after the others have taken their half still gets a thirty-second of its capacity.
    """
    rooms = [Room(sys.maxsize)]
    for limit in limits:
        attainable = limit.free + num_reserved
        if is_auto:
            allowed = max(attainable - limit.total // 4, attainable // 16)
            share = max(limit.total // 2 - limit.stored, capacity // 32 - num_reserved)
            rooms.append(Room(share, f"stores and other shared memory have half of {limit.name}", is_share=True))
        else:
            allowed = attainable if attainable >= capacity else attainable - attainable // 8
        rooms.append(Room(allowed - num_reserved, f"too little is left of {limit.name}"))
    least = min(rooms)
    return least._replace(nbytes=max(0, least.nbytes))


class Stripes:
    """Maps a number of blocks to the bytes that they need, in an arena of ``size`` bytes with pages of ``page_bytes``.

    Without a ``layout``, each page counts as a block.

    Attributes:
        empty: The ends of a store without memory. A page in which a stripe starts belongs to that stripe.
        full: The ends of a store that has the whole arena.
    """

    def __init__(self, layout: Layout | None, size: int, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        self._num_blocks = layout.blocks if layout else size // page_bytes
        self._block_bytes = layout.block_bytes if layout else page_bytes
        self._stripes = _locate_stripes(layout) if layout else [(0, page_bytes)]
        self.empty: Ends = tuple(start - start % page_bytes for start, _ in self._stripes)
        self.full: Ends = (*self.empty[1:], size)

    def matches(self, other: Stripes) -> bool:
        """Return whether each block has the same bytes in both."""
        return self._stripes == other._stripes

    def find_ends(self, num_blocks: int) -> Ends:
        """Return the ends that the first ``num_blocks`` blocks need, of which there must be at least one."""
        if num_blocks >= self._num_blocks:
            return self.full
        ends = []
        for (start, stride), max_end in zip(self._stripes, self.full, strict=True):
            end = start + num_blocks * stride
            ends.append(min(end + -end % self._page_bytes, max_end))
        return tuple(ends)

    def count_blocks(self, ends: Ends) -> int:
        """Return how many leading blocks have memory for all their pages."""
        if ends == self.full:
            return self._num_blocks
        num_blocks = self._num_blocks - 1  # The last block comes with the arena's unused tail.
        for (start, stride), end, max_end in zip(self._stripes, ends, self.full, strict=True):
            if end < max_end:
                num_blocks = min(num_blocks, max(0, end - start) // stride)
        return num_blocks

    def count_bytes(self, ends: Ends) -> int:
        return sum(ends) - sum(self.empty)

    def plan_step(self, reserved: Ends, room: int) -> Ends | None:
        """Return the ends after the next step of growth, or None if ``room`` bytes do not suffice for another block.

        A step takes at most an eighth of the room, so that eight stores that grow at once do not exceed it together.
        """
        num_reserved = self.count_bytes(reserved)
        wanted = min(max(_FIRST_STEP_BYTES, num_reserved // 8), _MAX_STEP_BYTES, max(room // 8, _MIN_STEP_BYTES))
        num_new = -(-wanted // self._block_bytes)
        while num_new:
            needed = self.find_ends(self.count_blocks(reserved) + num_new)
            ends = tuple(map(max, needed, reserved))
            if self.count_bytes(ends) - num_reserved <= room:
                return ends
            num_new //= 2
        return None

    def should_register(self, registered: Ends, reserved: Ends, *, is_wanted: bool) -> bool:
        """Return whether the reserved memory should be registered with the NICs now, which makes its blocks usable.

        Each registration has a cost for every stripe, so it waits until it doubles the store. If an allocation has been refused
        (``is_wanted``), an eighth of that is enough.
        """
        num_registered = self.count_bytes(registered)
        num_pending = self.count_bytes(reserved) - num_registered
        step_bytes = min(num_registered, len(self._stripes) * _MAX_REGISTRATION_BYTES)
        return reserved == self.full or num_pending >= (step_bytes // 8 if is_wanted else step_bytes)


def list_ranges(before: Ends, after: Ends) -> list[range]:
    """Return the byte ranges that a store gains between two states, with adjacent ones joined."""
    ranges: list[range] = []
    for start, stop in zip(before, after, strict=True):
        if start >= stop:
            continue
        if ranges and ranges[-1].stop == start:
            ranges[-1] = range(ranges[-1].start, stop)
        else:
            ranges.append(range(start, stop))
    return ranges


def _locate_stripes(layout: Layout) -> list[tuple[int, int]]:
    """Return each stripe's offset and its bytes per block, in the order of their addresses."""
    if layout.layer_dims:
        return sorted((offset, stride) for offset, stride, _ in layout.locate_pages())
    outer_axes = layout.order[: layout.order.index(Axis.BLOCK)]
    num_stripes = math.prod(map(layout.size, outer_axes))
    stride = layout.strides[Axis.BLOCK]
    return [(number * layout.blocks * stride, stride) for number in range(num_stripes)]
