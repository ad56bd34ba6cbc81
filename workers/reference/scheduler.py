"""Allocates the reference engine's blocks, and chooses the tokens of each step. Pure.

Sequences get their blocks in order of arrival. Those that generate are scheduled first, one token each, to keep the time between
tokens low. The rest of a step goes to prompts, first come first served.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from kvferry.common.protocol.generation import SamplingParams

PAGE_TOKENS = 16
"""The tokens in a block of the engine's own cache. Both sides of a hand-off need the same number, so it is not a setting."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The tokens of one sequence that a step computes.

    Attributes:
        first: The position of the first of them in the sequence.
        blocks: The sequence's block table.
        sampling: How to sample the token that follows them, or None if none is wanted.
    """

    token_ids: list[int]
    first: int
    blocks: tuple[int, ...]
    sampling: SamplingParams | None


@dataclass(slots=True, eq=False)
class Sequence:
    """The tokens, blocks and progress of one request.

    Attributes:
        token_ids: The prompt followed by the generated tokens.
        sampling: How it generates, or None if only the KV of its tokens is wanted.
        blocks: Its block table. It is empty while the sequence waits for room.
        num_computed: The number of leading tokens whose KV is in those blocks.
    """

    token_ids: list[int]
    sampling: SamplingParams | None = None
    blocks: list[int] = field(default_factory=list)
    num_computed: int = 0

    @property
    def num_pending(self) -> int:
        return len(self.token_ids) - self.num_computed

    @property
    def num_missing_blocks(self) -> int:
        return -(-len(self.token_ids) // PAGE_TOKENS) - len(self.blocks)


class Scheduler:
    """Divides ``num_blocks`` among at most ``max_sequences``. No sequence may need more than all of the blocks.

    Attributes:
        waiting: The sequences that have no blocks yet, or have been preempted.
        running: The sequences that want steps, oldest first. Their owners add and remove them.
    """

    def __init__(self, num_blocks: int, max_sequences: int, chunk_tokens: int) -> None:
        self.num_blocks = num_blocks
        self.max_sequences = max_sequences
        self.waiting: deque[Sequence] = deque()
        self.running: list[Sequence] = []
        self.num_admitted = 0
        self._chunk_tokens = chunk_tokens
        self._free = list(reversed(range(num_blocks)))  # A stack, so that unused memory stays untouched.

    @property
    def usage(self) -> float:
        return 1 - len(self._free) / self.num_blocks

    def add(self, sequence: Sequence) -> None:
        self.waiting.append(sequence)
        self._admit()

    def remove(self, sequence: Sequence) -> None:
        """Free the blocks of a sequence that nothing accesses any more."""
        if sequence.blocks:
            self._release(sequence)
        else:
            self.waiting.remove(sequence)
        self._admit()

    def plan_step(self) -> dict[Sequence, Chunk]:
        """Return the next batch. This may preempt sequences, so no step may be in progress."""
        for sequence in self.running:
            self._grow(sequence)
        self._admit()
        runnable = [each for each in self.running if each.blocks]
        batch = {}
        budget = self._chunk_tokens
        for sequence in sorted(runnable, key=lambda each: each.num_pending > 1):
            num_tokens = min(sequence.num_pending, budget)
            if not num_tokens:
                break
            first = sequence.num_computed
            sampling = sequence.sampling if num_tokens == sequence.num_pending else None
            batch[sequence] = Chunk(sequence.token_ids[first : first + num_tokens], first, tuple(sequence.blocks), sampling)
            budget -= num_tokens
        return batch

    def _admit(self) -> None:
        while self.waiting and self.num_admitted < self.max_sequences:
            if self.waiting[0].num_missing_blocks > len(self._free):
                return
            self._allocate(self.waiting.popleft())
            self.num_admitted += 1

    def _grow(self, sequence: Sequence) -> None:
        """Make room for a sequence's latest token. If there is none, the newest generating sequence loses the least work."""
        while sequence.blocks and sequence.num_missing_blocks > len(self._free):
            victim = next(each for each in reversed(self.running) if each.blocks and each.sampling)
            self._release(victim)
            self.waiting.appendleft(victim)
        if sequence.blocks:
            self._allocate(sequence)

    def _allocate(self, sequence: Sequence) -> None:
        sequence.blocks += [self._free.pop() for _ in range(sequence.num_missing_blocks)]

    def _release(self, sequence: Sequence) -> None:
        self._free += reversed(sequence.blocks)
        self.num_admitted -= 1
        sequence.blocks = []
        sequence.num_computed = 0
