"""Summarizes each setup's responses. All setups received the same prompts in the same order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from kvferry.bench.reuse.config import ReuseSetup
from kvferry.bench.reuse.workload import Workload

_NUM_RESAMPLES = 2000


@dataclass(frozen=True, slots=True)
class Response:
    """One request's TTFT in seconds, its prompt's length, how much of that the engine did not compute, and its output."""

    ttft: float
    num_prompt_tokens: int
    num_cached_tokens: int
    tokens: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Measurement:
    """A setup's response to each turn, and the CPU time of all its processes during the replay."""

    responses: Sequence[Response]
    cpu_seconds: float


@dataclass(frozen=True, slots=True)
class Ratio:
    """A ratio of mean TTFTs, with its 95% confidence interval from a bootstrap over the pairs of requests."""

    value: float
    interval: tuple[float, float]


@dataclass(frozen=True, slots=True)
class Summary:
    """One setup's results. Times are in seconds.

    Attributes:
        ttft_by_turn: The mean TTFT of the sessions' first turns, of their second turns, and so on.
        ttft_ratio: kvferry's mean TTFT divided by this setup's. It is None for kvferry, and in a run without it.
        hit_ratio: The fraction of prompt tokens that came from the engine's cache or from the store.
        cpu: CPU time per request.
        num_different: Responses whose tokens differ from those without a store.
    """

    setup: str
    ttft_mean: float
    ttft_p50: float
    ttft_p90: float
    ttft_p99: float
    ttft_by_turn: tuple[float, ...]
    ttft_ratio: Ratio | None
    hit_ratio: float
    cpu: float
    num_different: int


def summarize(workload: Workload, measured: Mapping[str, Measurement]) -> list[Summary]:
    """Summarize the measurements, which must include the setup without a store."""
    ttfts = {name: [response.ttft for response in each.responses] for name, each in measured.items()}
    ours = ttfts.get(ReuseSetup.KVFERRY.value)
    expected = measured[ReuseSetup.NONE.value].responses
    numbers = [turn.number for turn in workload.turns]
    summaries = []
    for name, measurement in measured.items():
        responses = measurement.responses
        p50, p90, p99 = np.percentile(ttfts[name], (50, 90, 99)).tolist()
        summaries.append(
            Summary(
                setup=name,
                ttft_mean=float(np.mean(ttfts[name])),
                ttft_p50=p50,
                ttft_p90=p90,
                ttft_p99=p99,
                ttft_by_turn=tuple((np.bincount(numbers, ttfts[name]) / np.bincount(numbers)).tolist()),
                ttft_ratio=_divide_means(ours, ttfts[name]) if ours and name != ReuseSetup.KVFERRY.value else None,
                hit_ratio=sum(each.num_cached_tokens for each in responses) / sum(each.num_prompt_tokens for each in responses),
                cpu=measurement.cpu_seconds / len(responses),
                num_different=sum(each.tokens != other.tokens for each, other in zip(responses, expected, strict=True)),
            )
        )
    return summaries


def _divide_means(numerators: Sequence[float], denominators: Sequence[float]) -> Ratio:
    samples = np.random.default_rng(0).integers(len(numerators), size=(_NUM_RESAMPLES, len(numerators)))
    ratios = np.take(numerators, samples).sum(axis=1) / np.take(denominators, samples).sum(axis=1)
    low, high = np.percentile(ratios, (2.5, 97.5)).tolist()
    return Ratio(sum(numerators) / sum(denominators), (low, high))
