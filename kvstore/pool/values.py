"""The queries with which the native core finds values in a pool. ``kvstore.value_heads`` describes their format."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.order.changes import ChangeLog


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


class FoundValues(Protocol):
    """The result of a :class:`ValueQuery`. Nothing holds the blocks, so any later call may evict them.

    Attributes:
        sizes: For each head, the size in bytes of a whole value, MISSING if the head is not in memory, and otherwise DEFERRED.
        whole: The keys of each value that has all of its blocks in memory.
        num_blocks: The number of those keys.
        absent: The heads that are not in memory.
        partial: The heads of the values that lack other blocks.
        suspects: The heads of the whole and partial values that may be stale. All others are certainly not.
    """

    sizes: list[int]
    whole: list[tuple[BlockKey, ...]]
    num_blocks: int
    absent: list[BlockKey]
    partial: list[BlockKey]
    suspects: list[BlockKey]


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
