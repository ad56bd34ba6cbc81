"""Batching, admission and preemption policy of the reference engine. Pure.

All functions take sequences in arrival order. Decoding sequences are scheduled first, one token each, to keep inter-token latency
low. The remaining token budget goes to chunked prefill, first come first served.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvferry.errors import Stage
from kvferry.workers.reference.sequence import Sequence, State


@dataclass(frozen=True, slots=True)
class Slice:
    """A sequence and the number of its pending tokens to compute in one step."""

    sequence: Sequence
    tokens: int


def plan_step(sequences: Iterable[Sequence], chunk_tokens: int, max_sequences: int) -> list[Slice]:
    """Select a batch within the ``chunk_tokens`` and ``max_sequences`` limits. It is empty only if no sequence is running."""
    running = _running(sequences)
    slices: list[Slice] = []
    left = chunk_tokens
    for sequence in sorted(running, key=lambda one: not one.generating):  # The stable sort keeps arrival order within each group.
        if left == 0 or len(slices) == max_sequences:
            break
        tokens = min(sequence.pending, left)
        slices.append(Slice(sequence, tokens))
        left -= tokens
    return slices


def has_room(sequences: Iterable[Sequence], chunk_tokens: int, max_sequences: int) -> bool:
    """Return whether the next batch has room for another sequence. Until it does, waiting sequences need no blocks."""
    running = _running(sequences)
    return len(running) < max_sequences and sum(sequence.pending for sequence in running) < chunk_tokens


def next_to_ask(sequences: Iterable[Sequence]) -> Sequence | None:
    """Return the next waiting sequence to allocate blocks for, if any.

    It may overtake sequences whose allocation is in flight, since those can be waiting on a slow read. To prevent starvation, it
    never overtakes a sequence that is retrying a failed allocation.
    """
    for sequence in sequences:
        if sequence.state is State.WAITING:
            return sequence
        if sequence.state is State.ASKING and sequence.refused:
            return None
    return None


def victim(sequences: Iterable[Sequence]) -> Sequence | None:
    """Return the sequence to preempt, if any: the newest running decode sequence, which loses the least work."""
    decoding = [sequence for sequence in _running(sequences) if sequence.stage is Stage.DECODE]
    return decoding[-1] if decoding else None


def _running(sequences: Iterable[Sequence]) -> list[Sequence]:
    return [sequence for sequence in sequences if sequence.state is State.RUNNING]
