"""Draws agent sessions: a shared system prompt, then turns that each append the last response and a tool result."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
from random import Random
from statistics import mean

from kvferry.bench.reuse.config import BenchReuseConfig

VOCAB_SIZE = 200
"""Token IDs below this value exist in every vocabulary."""

_LENGTH_SIGMA = 0.7  # Tool results are log-normal: most are short, and one in twenty is over three times the median.
# These follow WEKA's coding-agent trace, whose pauses have quartiles of 10, 16 and 35 s. One in ten exceeds 100 s.
_MIN_PAUSE_SECONDS = 7.0
_MEDIAN_EXTRA_SECONDS = 9.0
_MAX_PAUSE_SECONDS = 1800.0
# of the log-normal extra, between sessions and within one
_SESSION_SIGMA = 0.9
_PAUSE_SIGMA = 1.6
_START_SPREAD = 2.3  # Sessions start within this multiple of their mean duration.


@dataclass(frozen=True, slots=True)
class Turn:
    """One request, due after ``seconds``. Its prompt is the session's previous prompt and response, then ``tool_result``."""

    session: int
    number: int
    tool_result: tuple[int, ...]
    seconds: float = 0.0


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
    def max_open_tokens(self) -> int:
        """The most tokens at any time in sessions that have not ended, with the system prompt counted once."""
        last = {turn.session: turn for turn in self.turns}
        totals = self._count_tokens_by_session()
        changes: list[int] = []
        for turn in self.turns:
            changes += len(turn.tool_result) + self.output_tokens, -totals[turn.session] if turn is last[turn.session] else 0
        return max(accumulate(changes, initial=len(self.system_prompt)))

    @property
    def max_context(self) -> int:
        return len(self.system_prompt) + max(self._count_tokens_by_session().values())

    def _count_tokens_by_session(self) -> Counter[int]:
        counts: Counter[int] = Counter()
        for turn in self.turns:
            counts[turn.session] += len(turn.tool_result) + self.output_tokens
        return counts


def draw_workload(config: BenchReuseConfig) -> Workload:
    """Draw the sessions. Without pressure, they have equal final lengths and take turns in rounds, each in a new order."""
    rng = Random(f"sessions {config.seed}")

    def draw_tokens(count: int) -> tuple[int, ...]:
        return tuple(rng.choices(range(VOCAB_SIZE), k=count))

    def draw_lengths() -> list[int]:
        num_turns = rng.randrange(1, 2 * config.turns) if config.pressure else config.turns
        weights = [rng.lognormvariate(0, _LENGTH_SIGMA) for _ in range(num_turns)]
        scale = num_turns * config.tool_tokens / sum(weights)
        return [max(1, round(weight * scale)) for weight in weights]

    lengths = [draw_lengths() for _ in range(config.sessions)]
    sessions = range(config.sessions)
    rounds = ((0.0, session, number) for number in range(config.turns) for session in rng.sample(sessions, len(sessions)))
    order = _draw_arrivals(rng, list(map(len, lengths))) if config.pressure else rounds
    turns = tuple(Turn(session, number, draw_tokens(lengths[session][number]), at) for at, session, number in order)
    return Workload(draw_tokens(config.system_tokens), turns, config.output_tokens)


def _draw_arrivals(rng: Random, turn_counts: list[int]) -> list[tuple[float, int, int]]:
    """Return the time, session and number of each turn, in order of arrival."""
    timelines = []
    for num_turns in turn_counts:
        median = _MEDIAN_EXTRA_SECONDS * rng.lognormvariate(0, _SESSION_SIGMA)
        pauses = (_MIN_PAUSE_SECONDS + median * rng.lognormvariate(0, _PAUSE_SIGMA) for _ in range(num_turns - 1))
        timelines.append(list(accumulate((min(pause, _MAX_PAUSE_SECONDS) for pause in pauses), initial=0.0)))
    spread = _START_SPREAD * mean(times[-1] for times in timelines)
    starts = [rng.uniform(0, spread) for _ in timelines]
    return sorted(
        (starts[session] + at, session, number) for session, times in enumerate(timelines) for number, at in enumerate(times)
    )
