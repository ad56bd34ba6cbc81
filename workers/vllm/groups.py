"""Selects and orders the blocks to transfer for models with several KV cache groups. Pure (no I/O).

vLLM groups layers by attention type. A prompt has separate blocks in each group, and a group with local attention or a recurrent
state keeps only the last ones.

A transfer between sidecars takes one block list, and can skip only a prefix of it. The groups are therefore merged into one list,
with the blocks that the decode instance has cached first, and those that it lacks after them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

from kvferry.types import BlockId


@dataclass(frozen=True, slots=True)
class Group:
    """One KV cache group.

    A token attends to the last ``window`` tokens including itself, or to the tokens of its ``chunk``. If neither is set, it
    attends to all earlier tokens.

    Attributes:
        is_ring: Whether a request has one block, whose rows are reused in turn.
        is_cached: Whether a prefix cache hit includes the group's blocks.
        is_transferred: False if vLLM fills its blocks from another group.
        is_state: Whether a block is the recurrent state after one token.
    """

    block_tokens: int
    window: int | None = None
    chunk: int | None = None
    is_ring: bool = False
    is_cached: bool = True
    is_transferred: bool = True
    is_state: bool = False

    @property
    def has_all_tokens(self) -> bool:
        """Whether the group keeps the KV of every token, as full attention does. Its blocks are then final once they are full."""
        return not (self.window or self.chunk or self.is_ring)

    def find_needed(self, num_tokens: int) -> range:
        """Return the positions in the block table of the blocks that attention still reads after ``num_tokens`` tokens."""
        if self.is_ring or not self.is_transferred:
            return range(self.is_transferred and num_tokens > 0)
        first = max(0, num_tokens + 1 - self.window) if self.window else 0
        if self.chunk:
            first = num_tokens - num_tokens % self.chunk
        return range(first // self.block_tokens, -(-num_tokens // self.block_tokens))


@dataclass(frozen=True, slots=True)
class Groups:
    """The engine's KV cache groups.

    Attributes:
        block_tokens: The smallest block size, not counting circular buffers.
        windows: How many tokens each group looks back at most, or None for full attention.
        members: The groups. If omitted, there is one for each entry of ``windows``, with the block size ``block_tokens``.
        num_held_back: Number of trailing prompt tokens that a prefill instance must not compute.
        lookahead: Number of later tokens on which a token's KV depends, as that of an EAGLE or MTP drafter does.
    """

    block_tokens: int
    windows: tuple[int | None, ...] = (None,)
    members: tuple[Group, ...] = ()
    num_held_back: int = 0
    lookahead: int = 0

    def __post_init__(self) -> None:
        if not self.members:
            object.__setattr__(self, "members", tuple(Group(self.block_tokens, window) for window in self.windows))

    @staticmethod
    def of(members: Sequence[Group], num_held_back: int = 0) -> Groups:
        windows = tuple(group.block_tokens if group.is_ring else group.window or group.chunk for group in members)
        sizes = [group.block_tokens for group in members if not group.is_ring] or [members[0].block_tokens]
        return Groups(min(sizes), windows, tuple(members), num_held_back)

    @property
    def has_all_tokens(self) -> bool:
        """Whether the model has only one KV cache group, and that group keeps the KV of every token, as full attention does."""
        return self.windows == (None,)

    @property
    def transfers_last_token(self) -> bool:
        """Whether a hand-off has the KV of a prompt's last token, so that the decode instance need not compute any of it."""
        return self.tokens(1) == 1 and self.lookahead <= 1

    @property
    def lags_only_in_states(self) -> bool:
        """Whether the model has recurrent states, one full-attention group, and no sliding windows or chunked attention.

        A prefix whose full-attention blocks are cached can then lack only its recurrent states.
        """
        others = [group for group in self.members if not (group.is_state or group.is_ring)]
        return any(group.is_state for group in self.members) and len(others) == 1 and not (others[0].window or others[0].chunk)

    def tokens(self, prompt_tokens: int) -> int:
        """Return how many of a prompt's tokens have their KV handed off. The decode instance computes the rest.

        With sliding windows, the last token is always left out. If vLLM got the whole prompt, it would still recompute that token
        for its logits, but would lack the oldest token that it attends to, which has left the window by then.
        """
        return max(0, prompt_tokens - max(self.num_held_back, any(self.windows)))

    def count_provisional(self) -> int:
        """Return how many of a hand-off's last tokens the decode instance must recompute.

        The draft model's KV for these tokens depends on later tokens, which the prefill instance could only guess.

        This happens only with multi-token prediction (MTP) that has several draft modules. vLLM then keeps enough extra tokens in
        its sliding windows for the recomputation. The result is 0 for models with recurrent states, circular buffers or chunked
        attention, which cannot go back to an earlier token.
        """
        if self.lookahead <= 1:
            return 0
        if any(group.is_state or group.is_ring or group.chunk or not group.is_cached for group in self.members):
            return 0
        return self.num_held_back if any(self.windows) else self.lookahead

    def blocks(self, held: Sequence[Sequence[int]], prompt_tokens: int) -> tuple[tuple[BlockId, ...], ...]:
        """Return each group's blocks to transfer, given all blocks that the request holds."""
        needed = (group.find_needed(self.tokens(prompt_tokens)) for group in self.members)
        tables = cast("Sequence[Sequence[BlockId]]", held)
        return tuple(tuple(blocks[span.start : span.stop]) for blocks, span in zip(tables, needed, strict=True))

    def count_blocks(self, prompt_tokens: int) -> tuple[int, ...]:
        """Return the number of blocks that each KV cache group transfers for a prompt."""
        return tuple(len(group.find_needed(self.tokens(prompt_tokens))) for group in self.members)

    def count_missing(self, prompt_tokens: int, num_cached: int) -> tuple[int, ...]:
        """Return how many blocks of each KV cache group a receiver needs if it has the prompt's first ``num_cached`` tokens."""
        needed = (group.find_needed(self.tokens(prompt_tokens)) for group in self.members)
        present = (num_cached // group.block_tokens if group.is_cached else 0 for group in self.members)
        return tuple(max(0, span.stop - max(span.start, count)) for span, count in zip(needed, present, strict=True))

    def count_window_blocks(self, num_tokens: int) -> int:
        """Return an upper bound on the new blocks that local attention needs for ``num_tokens`` more tokens.

        It covers all sliding-window and chunked-attention groups, with one extra block each for draft tokens.
        """
        windows = [group for group in self.members if (group.window or group.chunk) and not (group.is_state or group.is_ring)]
        return sum(-(-num_tokens // group.block_tokens) + 1 for group in windows)

    def find_ends(self, prompt_tokens: int) -> tuple[int, ...]:
        """Return, for each group, the position in its block table just after the last block that is transferred."""
        return tuple(group.find_needed(self.tokens(prompt_tokens)).stop for group in self.members)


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


def order_blocks(groups: Sequence[Sequence[BlockId]], last: int | Sequence[int]) -> TransferOrder:
    """Order a prompt's blocks for transfer: first those that the receiver has cached, then those that it lacks.

    ``last`` is the number of blocks that it lacks at the end of each KV cache group, as one number for all groups or one per
    group.
    """
    limits = [last] * len(groups) if isinstance(last, int) else last
    counts = [min(limit, len(blocks)) for limit, blocks in zip(limits, groups, strict=True)]
    there: list[BlockId] = []
    rest: list[BlockId] = []
    for blocks, count in zip(groups, counts, strict=True):
        there += blocks[: len(blocks) - count]
        rest += blocks[len(blocks) - count :]
    spans = tuple((len(there) + sum(counts[:group]), count) for group, count in enumerate(counts))
    return TransferOrder((*there, *rest), len(there), spans)
