"""Finds values among a pool's stored blocks. ``kvstore.value_heads`` describes their format.

The C++ extension does the same without a Python step for each key, and has its own class for the result.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.order.changes import ChangeLog
from kvferry.kvstore.value_batches import DEFERRED, MISSING
from kvferry.kvstore.value_heads import count_blocks, read_keys
from kvferry.types import BlockId


class ValueQuery(NamedTuple):
    """Asks which of the values with the distinct ``heads`` are in a pool's ``memory``.

    Attributes:
        max_blocks: The search takes no further value once it has this many blocks, but it takes at least one.
        min_stamp: A value with an earlier stamp is a suspect.
        logs: A value is also a suspect if one of these has a later change to it.
        skipped: The heads of values that must not be served.
    """

    heads: Sequence[BlockKey]
    memory: memoryview
    block_bytes: int
    max_blocks: int
    min_stamp: int
    logs: Sequence[ChangeLog]
    skipped: Collection[BlockKey]


@dataclass(slots=True)
class FoundValues:
    """The result of a :class:`ValueQuery`. Nothing holds the blocks, so any later call may evict them.

    Attributes:
        sizes: For each head, the size in bytes of a whole value, MISSING if the head is not in memory, and otherwise DEFERRED.
        whole: The keys of each value that has all of its blocks in memory.
        num_blocks: The number of those keys.
        absent: The heads that are not in memory.
        partial: The heads of the values that lack other blocks.
        suspects: The heads of the whole and partial values that may be stale. All others are certainly not.
    """

    sizes: list[int] = field(default_factory=list)
    whole: list[tuple[BlockKey, ...]] = field(default_factory=list)
    num_blocks: int = 0
    absent: list[BlockKey] = field(default_factory=list)
    partial: list[BlockKey] = field(default_factory=list)
    suspects: list[BlockKey] = field(default_factory=list)


_MayRestore = Callable[[list[BlockKey]], bool]
_Respond = Callable[[bytes], None]

LookupQuery = tuple[object, memoryview, int, int, int, Sequence[ChangeLog], float, _MayRestore, _Respond, Namespace]
"""A request of ``native_pool.read_lookup``, followed by the fields of a :class:`ValueQuery` from ``memory`` to ``logs``, the
longest retention in seconds, a function that says whether another tier may have any of some absent heads, one that sends the
encoded response without using the pool, and the tenant.

It is a plain tuple, because a class would cost each lookup a call.
"""

LookupAnswer = tuple[int, list[BlockKey]]
"""The number of blocks that a lookup has found, and the heads that it has reported as missing."""

CommitDelete = Callable[[bytes, list[BlockKey]], None]
"""Gets the encoded response to a delete and its heads. It records the delete and responds, without using the pool."""


def find_values(
    query: ValueQuery, find: Callable[[Sequence[BlockKey]], Sequence[BlockId | None]], pool_blocks: int
) -> FoundValues:
    """Answer ``query`` with every value as a suspect. Raises ProtocolError if a head is another kind of block."""
    found = FoundValues()
    num_taken = 0
    for head, block in zip(query.heads, find(query.heads), strict=True):
        if block is None:
            found.sizes.append(MISSING)
            found.absent.append(head)
            continue
        found.sizes.append(DEFERRED)
        if num_taken > query.max_blocks or head in query.skipped:
            continue
        nbytes, keys = read_keys(query.memory, head, block, query.block_bytes, pool_blocks)
        is_first = not num_taken
        num_taken += count_blocks(nbytes, query.block_bytes)
        if not is_first and num_taken > query.max_blocks:
            continue
        found.suspects.append(head)
        if not keys or None in find(keys):
            found.partial.append(head)
            continue
        found.sizes[-1] = nbytes
        found.whole.append(keys)
        found.num_blocks += len(keys)
    return found
