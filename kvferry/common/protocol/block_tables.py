"""Converts a block table to a bit mask or an array, and caches the result for the table's other users. Pure.

A hand-off checks, claims and plans the same table several times, and the ranks of a request usually have equal tables.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from kvferry.types import BlockId

_CACHE_SIZE = 8  # A small cache suffices, because equal block tables are used within milliseconds of each other.
_MAX_BLOCKS_WITHOUT_NUMPY = 8


def to_mask(blocks: Sequence[BlockId], num_blocks: int) -> int | None:
    """Return an integer with one bit set per distinct block, or None if one is outside a pool of ``num_blocks``."""
    return _to_mask(tuple(blocks), num_blocks)


def to_array(blocks: Sequence[BlockId], num_blocks: int) -> npt.NDArray[np.int64] | None:
    """Return block IDs as a read-only array, or None if one is outside a pool of ``num_blocks``."""
    return _to_array(tuple(blocks), num_blocks)


@lru_cache(_CACHE_SIZE)
def _to_mask(blocks: tuple[BlockId, ...], num_blocks: int) -> int | None:
    if len(blocks) <= _MAX_BLOCKS_WITHOUT_NUMPY:
        mask = 0
        for block in blocks:
            if not 0 <= block < num_blocks:
                return None
            mask |= 1 << int(block)
        return mask
    if (table := _to_array(blocks, num_blocks)) is None:
        return None
    lowest = min(blocks)
    bits = np.zeros(max(blocks) - lowest + 1, np.bool_)
    bits[table - lowest] = True
    return int.from_bytes(np.packbits(bits, bitorder="little").tobytes(), "little") << int(lowest)


@lru_cache(_CACHE_SIZE)
def _to_array(blocks: tuple[BlockId, ...], num_blocks: int) -> npt.NDArray[np.int64] | None:
    if blocks and max(blocks) >= num_blocks:
        return None
    try:
        # Converting through ``array`` takes half the time of np.array().
        return np.frombuffer(array("Q", blocks).tobytes(), np.int64)
    except OverflowError:
        return None
