"""GreedyDual-Size-Frequency eviction, which keeps blocks that are used often and are expensive to recompute.

Based on L. Cherkasova, "Improving WWW proxies performance with Greedy-Dual-Size-Frequency caching policy" (HP Laboratories,
HPL-98-69R1, 1998). A block's priority is clock + uses * cost / size, and the lowest is evicted first. The clock then advances to
that priority, which ages out unused blocks. All blocks of a pool are equally large, so size is omitted.

Unlike in the paper, a block's priority is at least that of its descendants, which are useless without it.
"""

from __future__ import annotations

from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.native_pool import Table

# Context length at which attention costs as much per token as the rest of the model: 2 * weights / (4 * layers * hidden size).
# This is for 8B weights, 32 layers and a hidden size of 4,096. A 70B model gives 53,000.
_BREAK_EVEN_TOKENS = 30_000


class Gdsf(Policy):
    """GDSF policy in which a block's recomputation cost grows with its position in the prefix."""

    def __init__(self, block_tokens: int) -> None:
        # The extra recomputation cost per position in the prefix, relative to the first block, which costs 1.
        self._cost_per_position = block_tokens / _BREAK_EVEN_TOKENS

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_gdsf(self._cost_per_position)
