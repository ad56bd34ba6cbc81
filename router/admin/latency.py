"""Totals of TTFT, its stages and TPOT that can be merged, and the advice that follows from them. Pure."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from itertools import accumulate

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.request.ttft import TtftStage

# The ratio between bins, which admin.proto documents. Quantiles are therefore within 2.5%.
_BIN_RATIO = 1.05
# Tokenizing dominates if enough requests spend this long on it, and together this share of TTFT.
_MIN_TOKENIZE_SHARE = 0.3
_MIN_TOKENIZE_SECONDS = 0.05
_MIN_SLOW_REQUESTS = 5


class Histogram:
    def __init__(self) -> None:
        self.bins = Counter[int]()
        self.sum_seconds = 0.0

    def add(self, seconds: float | None) -> None:
        if seconds is not None:
            self.bins[round(math.log(max(seconds, 1e-6), _BIN_RATIO))] += 1
            self.sum_seconds += seconds

    def merge(self, other: Histogram) -> None:
        self.bins.update(other.bins)
        self.sum_seconds += other.sum_seconds

    def find_quantile(self, quantile: float) -> float | None:
        ordered = sorted(self.bins)
        rank = quantile * self.bins.total()
        counts = accumulate(self.bins[each] for each in ordered)
        return next((_BIN_RATIO**each for each, count in zip(ordered, counts, strict=True) if count >= rank), None)

    def describe(self) -> pb.LatencyHistogram:
        return pb.LatencyHistogram(count=self.bins.total(), sum_seconds=self.sum_seconds, buckets=self.bins)


class Latency:
    def __init__(self) -> None:
        self.ttft = Histogram()
        self.tpot = Histogram()
        self._stages = defaultdict[TtftStage, float](float)
        self._slow_tokenizing = Histogram()  # Only where fastokens could have helped.

    def add(self, request: FinishedRequest) -> None:
        self.ttft.add(request.ttft)
        self.tpot.add(request.tpot)
        for stage, seconds in request.ttft_stages.items():
            self._stages[stage] += seconds
        tokenize_seconds = request.ttft_stages.get(TtftStage.TOKENIZE, 0.0)
        if request.timeline.lacks_fastokens and tokenize_seconds >= _MIN_TOKENIZE_SECONDS:
            self._slow_tokenizing.add(tokenize_seconds)

    def merge(self, other: Latency) -> None:
        self.ttft.merge(other.ttft)
        self.tpot.merge(other.tpot)
        self._slow_tokenizing.merge(other._slow_tokenizing)
        for stage, seconds in other._stages.items():
            self._stages[stage] += seconds

    def describe(self) -> pb.LatencyTotals:
        stages = {stage.value: seconds for stage, seconds in self._stages.items()}
        return pb.LatencyTotals(ttft=self.ttft.describe(), tpot=self.tpot.describe(), ttft_stage_seconds=stages)

    def list_advice(self) -> list[str]:
        slow = self._slow_tokenizing
        if slow.bins.total() < _MIN_SLOW_REQUESTS or slow.sum_seconds < _MIN_TOKENIZE_SHARE * self.ttft.sum_seconds:
            return []
        advice = (
            f"Tokenizing without fastokens takes {slow.sum_seconds / self.ttft.sum_seconds:.0%} of TTFT. If the prompts are long "
            "texts, check the model with scripts/compare_fastokens.py, and set the chart value model.fastokens=true, "
            "vLLM's VLLM_USE_FASTOKENS=1 or SGLang's --tokenizer-backend=fastokens on all instances."
        )
        return [advice]
