"""Reads and writes the paged KV cache with torch."""

from __future__ import annotations

from collections.abc import Sequence

import torch


class KvCache:
    """The cache in ``pages``, which is ``[layers, 2, num_blocks, block_tokens, heads, head_dim]`` with K before V."""

    def __init__(self, pages: torch.Tensor) -> None:
        self._pages = pages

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

    def slots(self, blocks: Sequence[int], first: int, tokens: int) -> torch.Tensor:
        """Map positions [first, first + tokens) to int64 cache slots, using ``blocks`` as the block table."""
        positions = torch.arange(first, first + tokens)
        table = torch.tensor(blocks, dtype=torch.int64)
        size = self._pages.shape[3]
        return table[positions // size] * size + positions % size
