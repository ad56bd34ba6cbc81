"""Selects and orders the blocks to transfer for models with several KV cache groups. Pure.

vLLM groups layers by attention type. A prompt has separate blocks in each group, and a sliding-window group keeps only the last
ones. The receiver lacks the same number of trailing blocks in every group, or all of a shorter group. Both engines list the
cached blocks of all groups first and the missing ones after them, so the sidecars see one contiguous token range.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.types import BlockId

__all__ = ["Groups", "TransferOrder", "order_blocks"]


@dataclass(frozen=True, slots=True)
class Groups:
    """The engine's KV cache groups. ``windows`` has each group's sliding window in tokens, or None for full attention."""

    block_tokens: int
    windows: tuple[int | None, ...] = (None,)

    def tokens(self, prompt_tokens: int) -> int:
        """Return the number of prompt tokens to transfer.

        With sliding windows the last token is left out. vLLM recomputes it after a full hit, but would keep only the window of
        the following token, which is one token short.
        """
        return prompt_tokens - any(self.windows)

    def blocks(self, held: Sequence[Sequence[int]], prompt_tokens: int) -> tuple[tuple[BlockId, ...], ...]:
        """Return each group's blocks to transfer, given all blocks that the request holds."""
        tokens = self.tokens(prompt_tokens)
        end = -(-tokens // self.block_tokens)
        firsts = (0 if window is None else max(0, tokens + 1 - window) // self.block_tokens for window in self.windows)
        return tuple(tuple(map(BlockId, blocks[first:end])) for blocks, first in zip(held, firsts, strict=True))


@dataclass(frozen=True, slots=True)
class TransferOrder:
    """A prompt's blocks in transfer order.

    Attributes:
        there: Number of leading blocks that the receiver has cached.
        spans: For each group, the index of its first missing block and the number missing.
    """

    blocks: tuple[BlockId, ...]
    there: int
    spans: tuple[tuple[int, int], ...]


def order_blocks(groups: Sequence[Sequence[BlockId]], last: int) -> TransferOrder:
    """Order the blocks for a receiver that lacks the ``last`` trailing blocks of each group."""
    counts = [min(last, len(blocks)) for blocks in groups]
    there = [block for blocks, count in zip(groups, counts, strict=True) for block in blocks[: len(blocks) - count]]
    rest = [block for blocks, count in zip(groups, counts, strict=True) for block in blocks[len(blocks) - count :]]
    spans = tuple((len(there) + sum(counts[:group]), count) for group, count in enumerate(counts))
    return TransferOrder((*there, *rest), len(there), spans)
