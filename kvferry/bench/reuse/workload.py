"""Draws agent sessions: a shared system prompt, then turns that each append the last response and a tool result."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from random import Random

from kvferry.bench.reuse.config import BenchReuseConfig

__all__ = ["VOCAB_SIZE", "Turn", "Workload", "draw_workload"]

VOCAB_SIZE = 200
"""Token IDs below this value exist in every vocabulary."""

_LENGTH_SIGMA = 0.7  # Tool results are log-normal: most are short, and one in twenty is over three times the median.


@dataclass(frozen=True, slots=True)
class Turn:
    """One request. Its prompt is the session's previous prompt and response, followed by ``tool_result``."""

    session: int
    number: int
    tool_result: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Workload:
    """The turns of all sessions, in the order of their requests."""

    system_prompt: tuple[int, ...]
    turns: tuple[Turn, ...]
    output_tokens: int

    @property
    def num_tokens(self) -> int:
        """The working set: the tokens of all finished sessions, with the system prompt counted once."""
        return len(self.system_prompt) + self._count_tokens_by_session().total()

    @property
    def max_context(self) -> int:
        return len(self.system_prompt) + max(self._count_tokens_by_session().values())

    def _count_tokens_by_session(self) -> Counter[int]:
        counts: Counter[int] = Counter()
        for turn in self.turns:
            counts[turn.session] += len(turn.tool_result) + self.output_tokens
        return counts


def draw_workload(config: BenchReuseConfig) -> Workload:
    """Draw sessions of equal final length. Every session takes one turn per round, and each round has a new order."""
    rng = Random(f"sessions {config.seed}")

    def draw_tokens(count: int) -> tuple[int, ...]:
        return tuple(rng.choices(range(VOCAB_SIZE), k=count))

    def draw_lengths() -> list[int]:
        weights = [rng.lognormvariate(0, _LENGTH_SIGMA) for _ in range(config.turns)]
        scale = config.turns * config.tool_tokens / sum(weights)
        return [max(1, round(weight * scale)) for weight in weights]

    lengths = [draw_lengths() for _ in range(config.sessions)]
    turns = tuple(
        Turn(session, number, draw_tokens(lengths[session][number]))
        for number in range(config.turns)
        for session in rng.sample(range(config.sessions), config.sessions)
    )
    return Workload(draw_tokens(config.system_tokens), turns, config.output_tokens)
