"""The paged KV cache, as zero-copy torch views of the daemon's shared memory.

The daemon accesses the same arena to send and receive pages. Block ownership determines which process may access a block.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch

from kvferry.errors import LayoutMismatchError, ModelFilesError, Stage, Where
from kvferry.layout import NHD, DType, Layout, shown_order

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from kvferry.types import BlockId
    from kvferry.workers.reference.loader import LoadedModel


class KvCache:
    """Reads and writes the KV pages of one pool.

    Args:
        layout: The pool's layout, including its block count.
        arena: Writable memory whose first ``layout.pool_bytes`` bytes hold the pool.

    Raises:
        ValueError: The arena is too small or read-only.
        LayoutMismatchError: The pool's axis order is not NHD.
    """

    def __init__(self, layout: Layout, arena: memoryview | NDArray[np.uint8]) -> None:
        if layout.order != NHD:
            raise LayoutMismatchError(
                "the reference engine cannot use this pool",
                where=Where(stage=Stage.ATTACH),
                why=f"its axis order is {shown_order(layout.order)}, but the engine requires {shown_order(NHD)}",
            )
        pool = np.frombuffer(arena, np.uint8)
        if pool.nbytes < layout.pool_bytes or layout.blocks < 1:
            raise ValueError(f"an arena of {pool.nbytes} bytes does not hold a pool of {layout.pool_bytes} bytes")
        if not pool.flags.writeable:
            raise ValueError("the arena is read-only")
        self.layout = layout
        self._pages = torch.from_numpy(pool[: layout.pool_bytes]).view(getattr(torch, layout.dtype.value)).view(layout.pool_shape)

    def close(self) -> None:
        """Drop the view of the arena so that it can be unmapped. The cache is unusable afterwards."""
        self._pages = torch.empty(0)

    def pages(self, layer: int) -> torch.Tensor:
        """Return a layer's pages as ``[tensors, blocks, block_tokens, heads, head_dim]``. Tensor 0 is K and tensor 1 is V."""
        return self._pages[layer]

    def write(self, layer: int, slots: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> None:
        """Write one layer's ``key`` and ``value``, each ``[tokens, heads, head_dim]``, to the cache.

        ``slots`` is int64 ``[tokens]`` and gives each token's destination as ``block * block_tokens + offset``.
        """
        for pages, tokens in zip(self._pages[layer], (key, value), strict=True):
            pages.flatten(0, 1).index_copy_(0, slots, tokens)

    def read(self, layer: int, blocks: torch.Tensor, tokens: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Gather one layer's K and V, each ``[tokens, heads, head_dim]``, for the first ``tokens`` tokens of a sequence.

        ``blocks`` is the sequence's block table: int64 block IDs in token order.
        """
        key, value = (pages.index_select(0, blocks).flatten(0, 1)[:tokens] for pages in self._pages[layer])
        return key, value

    def slots(self, blocks: Sequence[BlockId], first: int, tokens: int) -> torch.Tensor:
        """Map positions [first, first + tokens) to int64 cache slots, using ``blocks`` as the block table."""
        positions = torch.arange(first, first + tokens)
        table = torch.tensor(blocks, dtype=torch.int64)
        size = self.layout.block_tokens
        return table[positions // size] * size + positions % size


def layout_of(model: LoadedModel, block_tokens: int) -> Layout:
    """Return the model's KV layout without a block count. Raises ModelFilesError if its dtype is unsupported."""
    try:
        dtype = DType(str(model.model.dtype).removeprefix("torch."))
    except ValueError:
        why = f"its dtype is {model.model.dtype}"
        hint = "Pass --dtype float32, float16 or bfloat16"
        raise ModelFilesError(f"cannot serve the model {model.name}", why=why, hint=hint) from None
    return Layout(
        layers=model.layers,
        tensors=2,
        heads=model.kv_heads,
        head_dim=model.head_dim,
        dtype=dtype,
        block_tokens=block_tokens,
    )
