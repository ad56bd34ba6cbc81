"""Recognizes the first block of a value, its *head*. It is the only kind of block whose content changes under the same key."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from kvferry.layout import CROSS_LAYER, Layout
from kvferry.types import BlockId

__all__ = ["HEAD_MAGIC", "is_head"]

HEAD_MAGIC = b"kvfval01"


def is_head(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> bool:
    """Return whether a block of a pool begins like a head. Only clients store values, and their blocks are contiguous."""
    start = block * layout.block_bytes
    return layout.order == CROSS_LAYER and arena[start : start + len(HEAD_MAGIC)].tobytes() == HEAD_MAGIC
