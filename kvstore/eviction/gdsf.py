"""GreedyDual-Size-Frequency eviction, which keeps blocks that are used often and are expensive to recompute.

Based on L. Cherkasova, "Improving WWW proxies performance with Greedy-Dual-Size-Frequency caching policy" (HP Laboratories,
HPL-98-69R1, 1998). A block's priority is clock + uses * cost / size, and the lowest is evicted first. The clock then advances to
that priority, which ages out unused blocks. All blocks of a pool are equally large, so size is omitted.

Unlike in the paper, a block's priority is at least that of its descendants, which are useless without it.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import count

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.holds import Block

__all__ = ["Gdsf"]

# The context length at which attention costs as much per token as the rest of the model: 2 * weights / (4 * layers * hidden size).
# This is for 8B weights, 32 layers and a hidden size of 4,096. A 70B model gives 53,000.
_EVEN_TOKENS = 30_000


class Gdsf(Policy):
    """GDSF policy in which a block's recomputation cost grows with its position in the prefix."""

    def __init__(self, block_tokens: int) -> None:
        self._dearer = block_tokens / _EVEN_TOKENS  # Relative to the first block, which costs 1.
        self._turns: dict[Block, int] = {}
        self._turn = count()
        self._least: list[tuple[float, int, Block]] = []  # An entry with an outdated sequence number is stale.
        self._clock = 0.0
        # Highest child priority by parent key, since a parent may be released later. Entries below the clock are obsolete.
        self._continued: dict[BlockKey | None, float] = {}
        self._most_continued = 64

    def add(self, blocks: Iterable[Block], now: float) -> None:
        worth = 0.0  # Carries over from child to parent.
        for block in blocks:
            cost = 1 + block.place * self._dearer
            worth = max(worth, self._continued.get(block.key, 0.0), self._clock + (1 + block.uses) * cost)
            if block.parent is not None:
                self._continued[block.parent] = max(worth, self._continued.get(block.parent, 0.0))
            turn = self._turns[block] = next(self._turn)
            heapq.heappush(self._least, (worth, turn, block))
        if len(self._least) > 2 * len(self._turns) + 64:
            self._least = [entry for entry in self._least if self._turns.get(entry[2]) == entry[1]]
            heapq.heapify(self._least)
        if len(self._continued) > self._most_continued:
            self._continued = {key: worth for key, worth in self._continued.items() if worth > self._clock}
            self._most_continued = 2 * len(self._continued) + 64

    def remove(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            del self._turns[block]

    def evict(self, count: int) -> list[Block]:
        gone: list[Block] = []
        while len(gone) < count and self._turns:
            worth, turn, block = heapq.heappop(self._least)
            if self._turns.get(block) == turn:
                del self._turns[block]
                self._clock = worth
                gone.append(block)
        return gone

    def __len__(self) -> int:
        return len(self._turns)
