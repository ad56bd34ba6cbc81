"""What happened to each request, and the statistics of a run. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from kvferry.sim.model.engine import Gap
from kvferry.sim.model.spec import Request

_WARMUP_FRACTION = 0.2


@dataclass(frozen=True, slots=True)
class Objectives:
    """Latency limits. As in the router, that of TTFT grows in proportion for prompts beyond ``ttft_tokens``."""

    ttft: float
    ttft_tokens: int
    tpot: float

    def scale_ttft(self, num_prompt_tokens: int) -> float:
        return self.ttft * max(1.0, num_prompt_tokens / self.ttft_tokens)


@dataclass(frozen=True, slots=True)
class Outcome:
    """A served request. ``is_local`` means that its decode instance ran the prefill."""

    request: Request
    ttft: float
    latency: float
    num_cached_tokens: int
    is_local: bool

    @property
    def tpot(self) -> float:
        return (self.latency - self.ttft) / max(1, self.request.num_output_tokens - 1)


@dataclass(frozen=True, slots=True)
class Summary:
    """The statistics of a run after its warm-up. Latencies cover the served requests, and are None if there were none.

    Attributes:
        goodput: Fraction of all requests that met both objectives.
        unserved: Fraction that was refused or never finished.
        local: Fraction that a decode instance prefilled.
        hit_ratio: Fraction of the served prompt tokens that came from a cache or a store.
        gap_p99: Of the time between two consecutive tokens of a response. A mean TPOT hides stalls.
    """

    goodput: float = 0.0
    unserved: float = 1.0
    local: float = 0.0
    hit_ratio: float = 0.0
    ttft_mean: float | None = None
    ttft_p50: float | None = None
    ttft_p99: float | None = None
    tpot_p50: float | None = None
    tpot_p99: float | None = None
    latency_mean: float | None = None
    gap_p99: float | None = None


def count_warmup(num_requests: int) -> int:
    return int(_WARMUP_FRACTION * num_requests)


def summarize(outcomes: Sequence[Outcome | None], objectives: Objectives, gaps: Sequence[Gap] = ()) -> Summary:
    """Summarize requests in arrival order, where None is an unserved one. The first fifth only warms caches and estimates."""
    measured = outcomes[count_warmup(len(outcomes)) :]
    if not (served := [each for each in measured if each]):
        return Summary()
    ttfts = [each.ttft for each in served]
    tpots = [each.tpot for each in served if each.request.num_output_tokens > 1] or [0.0]
    timely = [each for each in served if each.ttft <= objectives.scale_ttft(each.request.num_prompt_tokens)]
    return Summary(
        goodput=sum(each.tpot <= objectives.tpot for each in timely) / len(measured),
        unserved=1 - len(served) / len(measured),
        local=sum(each.is_local for each in served) / len(measured),
        hit_ratio=sum(each.num_cached_tokens for each in served) / sum(each.request.num_prompt_tokens for each in served),
        ttft_mean=fmean(ttfts),
        ttft_p50=float(np.median(ttfts)),
        ttft_p99=float(np.percentile(ttfts, 99)),
        tpot_p50=float(np.median(tpots)),
        tpot_p99=float(np.percentile(tpots, 99)),
        latency_mean=fmean(each.latency for each in served),
        gap_p99=_find_gap_p99([each for each in gaps if each.ended_at >= served[0].request.seconds]),
    )


def _find_gap_p99(gaps: Sequence[Gap]) -> float | None:
    num_above = 0.01 * sum(each.num_tokens for each in gaps)
    for gap in sorted(gaps, key=lambda each: each.seconds, reverse=True):
        num_above -= gap.num_tokens
        if num_above < 0:
            return gap.seconds
    return None
