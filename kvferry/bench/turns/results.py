"""Summarizes turns, and compares the setups turn by turn. Pure; all times are in seconds."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import mean, median

from kvferry.bench.turns.config import Api, DecodeCache, Setup
from kvferry.bench.turns.counters import Counters
from kvferry.bench.vllm.pairs import Estimate, estimate_median

# These may queue up behind the first token, and then arrive together. vLLM 0.32 delays up to 25 while it decodes a long prompt.
_UNSTEADY_TOKENS = 40


@dataclass(frozen=True, slots=True)
class Case:
    cached_tokens: int
    api: Api
    decode_cache: DecodeCache

    def __str__(self) -> str:
        return f"{self.cached_tokens:,} {self.api.value} {self.decode_cache.value}"


@dataclass(frozen=True, slots=True)
class Pause:
    """The time between two turns of a setup, and the CPU time that each part spent in it on periodic and postponed work."""

    seconds: float
    cpu_seconds: Counters


@dataclass(frozen=True, slots=True)
class Turn:
    """One request to one setup.

    Attributes:
        flaw: Why the turn does not count, or "".
        cpu_seconds: The CPU time of each part, from the request until the setup was idle again.
        prefill: The increases of the prefill instance's counters. ``decode`` has those of the decode instance.
    """

    text: str
    token_seconds: Sequence[float]
    flaw: str
    cpu_seconds: Counters
    pause_before: Pause
    stage_seconds: Counters
    prefill: Counters
    decode: Counters

    @property
    def ttft(self) -> float:
        return self.token_seconds[0]

    @property
    def tpot(self) -> float:
        """The mean time per token once the stream is steady, or 0 if the output is too short."""
        steady = self.token_seconds[_UNSTEADY_TOKENS:]
        return (steady[-1] - steady[0]) / (len(steady) - 1) if len(steady) > 1 else 0.0


Turns = Mapping[Setup, Sequence[Turn]]
"""Each setup's turns. Those at the same index had the same request."""


@dataclass(frozen=True, slots=True)
class Row:
    """One setup's turns that count in one case. Token times are medians. Stages and CPU times are means, so that they add up.

    Attributes:
        flaws: The number of turns that were left out, by reason.
        num_different: The number of turns whose text differs from that of the first setup.
        ttft_ratio: The TTFT divided by the single engine's. ``added_ttft`` is their difference.
    """

    setup: Setup
    num_turns: int
    flaws: Mapping[str, int]
    num_different: int
    first_token: float | None
    second_token: float | None
    tpot: float | None
    ttft_ratio: Estimate | None
    added_ttft: Estimate | None
    stage_seconds: Counters
    cpu_seconds: Counters


@dataclass(frozen=True, slots=True)
class CaseResult:
    """A case's rows. ``tpot_ratio`` is kvferry's TPOT divided by the peer's, and ``added_tpot`` their difference."""

    case: Case
    rows: Sequence[Row]
    tpot_ratio: Estimate | None
    added_tpot: Estimate | None
    turns: Turns


def summarize_case(case: Case, turns: Turns) -> CaseResult:
    pairs = [(ours, peer) for ours, peer in _pair(turns, Setup.KVFERRY, Setup.PEER) if ours.tpot and peer.tpot]
    return CaseResult(
        case=case,
        rows=[_summarize_setup(setup, turns) for setup in turns],
        tpot_ratio=_estimate(pairs, lambda ours, peer: ours.tpot / peer.tpot),
        added_tpot=_estimate(pairs, lambda ours, peer: ours.tpot - peer.tpot),
        turns=turns,
    )


def compare_simultaneous(ours: Sequence[float], peer: Sequence[float]) -> float | None:
    """Return the ratio of two streams' TPOT while both were steady, or None if they hardly overlapped.

    The arguments are the arrival times of the tokens, on the same clock.
    """
    if min(len(ours), len(peer)) <= _UNSTEADY_TOKENS:
        return None
    start = max(ours[_UNSTEADY_TOKENS], peer[_UNSTEADY_TOKENS])
    end = min(ours[-1], peer[-1])
    tpots = []
    for stream in (ours, peer):
        arrivals = [seconds for seconds in stream if start <= seconds <= end]
        if len(set(arrivals)) < 2:
            return None
        tpots.append((arrivals[-1] - arrivals[0]) / (len(arrivals) - 1))
    return tpots[0] / tpots[1]


def compute_idle_load(results: Sequence[CaseResult], setup: Setup) -> dict[str, float]:
    """Return each part's CPU seconds per second between a setup's turns."""
    pauses = [turn.pause_before for result in results for turn in result.turns[setup]]
    mean_seconds = mean(pause.seconds for pause in pauses)
    mean_cpu = _average([pause.cpu_seconds for pause in pauses])
    return {part: seconds / mean_seconds for part, seconds in mean_cpu.items()}


def _summarize_setup(setup: Setup, turns: Turns) -> Row:
    counted = [turn for turn in turns[setup] if not turn.flaw]
    tpots = [turn.tpot for turn in counted if turn.tpot]
    with_single = _pair(turns, setup, Setup.SINGLE)
    with_first = _pair(turns, setup, next(iter(turns)))
    return Row(
        setup=setup,
        num_turns=len(counted),
        flaws=dict(Counter(turn.flaw for turn in turns[setup] if turn.flaw)),
        num_different=sum(turn.text != first.text for turn, first in with_first),
        first_token=median(turn.ttft for turn in counted) if counted else None,
        second_token=median(turn.token_seconds[1] for turn in counted) if counted else None,
        tpot=median(tpots) if tpots else None,
        ttft_ratio=_estimate(with_single, lambda turn, single: turn.ttft / single.ttft),
        added_ttft=_estimate(with_single, lambda turn, single: turn.ttft - single.ttft),
        stage_seconds=_average([turn.stage_seconds for turn in counted]),
        cpu_seconds=_average([turn.cpu_seconds for turn in counted]),
    )


def _pair(turns: Turns, setup: Setup, other: Setup) -> list[tuple[Turn, Turn]]:
    """Return the turns that count for both of two setups."""
    if setup is other or setup not in turns or other not in turns:
        return []
    return [(left, right) for left, right in zip(turns[setup], turns[other], strict=True) if not left.flaw and not right.flaw]


def _estimate(pairs: Sequence[tuple[Turn, Turn]], compare: Callable[[Turn, Turn], float]) -> Estimate | None:
    return estimate_median(compare(*pair) for pair in pairs) if pairs else None


def _average(samples: Sequence[Counters]) -> dict[str, float]:
    means: dict[str, float] = defaultdict(float)
    for sample in samples:
        for name, value in sample.items():
            means[name] += value / len(samples)
    return dict(means)
