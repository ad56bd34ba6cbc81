"""Converts a block table once for everything that uses it. Pure.

A hand-off checks, claims and plans the same table several times, and the ranks of a request usually have equal tables.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from kvferry.types import BlockId

__all__ = ["BlockSet", "to_array", "to_set"]

_CACHE_SIZE = 8  # Equal tables are used within a few milliseconds of each other.


class BlockSet(frozenset[BlockId]):
    """Distinct block IDs, all of which are in ``span``."""

    __slots__ = ("span",)
    span: range

    def fits(self, num_blocks: int) -> bool:
        """Return whether all blocks are in a pool of ``num_blocks``."""
        return self.span.start >= 0 and self.span.stop <= num_blocks


def to_set(blocks: Sequence[BlockId]) -> BlockSet:
    return _to_set(tuple(blocks))


def to_array(blocks: Sequence[BlockId], num_blocks: int) -> npt.NDArray[np.int64] | None:
    """Return block IDs as a read-only array, or None if one is outside a pool of ``num_blocks``."""
    return _to_array(tuple(blocks), num_blocks)


@lru_cache(_CACHE_SIZE)
def _to_set(blocks: tuple[BlockId, ...]) -> BlockSet:
    distinct, ordered = BlockSet(blocks), sorted(blocks)  # Blocks come in runs, for which this is faster than min() and max().
    distinct.span = range(ordered[0], ordered[-1] + 1) if ordered else range(0)
    return distinct


@lru_cache(_CACHE_SIZE)
def _to_array(blocks: tuple[BlockId, ...], num_blocks: int) -> npt.NDArray[np.int64] | None:
    if blocks and max(blocks) >= num_blocks:
        return None
    try:
        return np.frombuffer(array("Q", blocks).tobytes(), np.int64)  # This takes half the time of np.array().
    except OverflowError:
        return None
