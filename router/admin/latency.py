"""Totals of TTFT, its stages and TPOT that can be merged, and the advice that follows from them. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import accumulate
from typing import TypeVar

from msgspec import Struct, field

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.request.ttft import TtftStage

# The ratio between bins, which admin.proto documents. Quantiles are therefore within 2.5%.
_BIN_RATIO = 1.05
# Tokenizing dominates if enough requests spend this long on it, and together this share of TTFT.
_MIN_TOKENIZE_SHARE = 0.3
_MIN_TOKENIZE_SECONDS = 0.05
_MIN_SLOW_REQUESTS = 5


_Key = TypeVar("_Key")
_Number = TypeVar("_Number", int, float)


def add_totals(totals: dict[_Key, _Number], added: Mapping[_Key, _Number]) -> None:
    for key, value in added.items():
        totals[key] = totals.get(key, 0) + value


class Histogram(Struct):
    bins: dict[int, int] = {}
    sum_seconds: float = 0.0

    @property
    def count(self) -> int:
        return sum(self.bins.values())

    def add(self, seconds: float | None) -> None:
        if seconds is not None:
            index = round(math.log(max(seconds, 1e-6), _BIN_RATIO))
            self.bins[index] = self.bins.get(index, 0) + 1
            self.sum_seconds += seconds

    def merge(self, other: Histogram) -> None:
        add_totals(self.bins, other.bins)
        self.sum_seconds += other.sum_seconds

    def find_quantile(self, quantile: float) -> float | None:
        ordered = sorted(self.bins)
        rank = quantile * self.count
        counts = accumulate(self.bins[each] for each in ordered)
        return next((_BIN_RATIO**each for each, count in zip(ordered, counts, strict=True) if count >= rank), None)

    def describe(self) -> pb.LatencyHistogram:
        return pb.LatencyHistogram(count=self.count, sum_seconds=self.sum_seconds, buckets=self.bins)


class Latency(Struct):
    ttft: Histogram = field(default_factory=Histogram)
    tpot: Histogram = field(default_factory=Histogram)
    stages: dict[str, float] = {}
    slow_tokenizing: Histogram = field(default_factory=Histogram)  # Only where fastokens could have helped.

    def add(self, request: FinishedRequest) -> None:
        self.ttft.add(request.ttft)
        self.tpot.add(request.tpot)
        for stage, seconds in request.ttft_stages.items():
            name = stage.value
            self.stages[name] = self.stages.get(name, 0.0) + seconds
        tokenize_seconds = request.ttft_stages.get(TtftStage.TOKENIZE, 0.0)
        if request.timeline.lacks_fastokens and tokenize_seconds >= _MIN_TOKENIZE_SECONDS:
            self.slow_tokenizing.add(tokenize_seconds)

    def merge(self, other: Latency) -> None:
        self.ttft.merge(other.ttft)
        self.tpot.merge(other.tpot)
        self.slow_tokenizing.merge(other.slow_tokenizing)
        add_totals(self.stages, other.stages)

    def describe(self) -> pb.LatencyTotals:
        return pb.LatencyTotals(ttft=self.ttft.describe(), tpot=self.tpot.describe(), ttft_stage_seconds=self.stages)

    def list_advice(self) -> list[str]:
        slow = self.slow_tokenizing
        if slow.count < _MIN_SLOW_REQUESTS or slow.sum_seconds < _MIN_TOKENIZE_SHARE * self.ttft.sum_seconds:
            return []
        advice = (
            f"Tokenizing without fastokens takes {slow.sum_seconds / self.ttft.sum_seconds:.0%} of TTFT. If the prompts are long "
            "texts, check the model with scripts/compare_fastokens.py, and set the chart value model.fastokens=true, "
            "vLLM's VLLM_USE_FASTOKENS=1 or SGLang's --tokenizer-backend=fastokens on all instances."
        )
        return [advice]
