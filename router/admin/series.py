"""One hour of request rates and latencies, so that the dashboard's charts need no Prometheus."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from itertools import accumulate

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.requests import FinishedRequest

__all__ = ["TimeSeries"]

_BUCKET_SECONDS = 5
_DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS = 300, 3600
_MAX_SAMPLES = 60
# The ratio between latency bins. Quantiles are therefore within 2.5%.
_BIN_RATIO = 1.05
_RATES = ("requests", "errors", "prompt_tokens", "output_tokens", "transfer_bytes")


@dataclass(slots=True)
class _Bucket:
    totals: Counter[str] = field(default_factory=Counter)
    ttft: Counter[int] = field(default_factory=Counter)
    tpot: Counter[int] = field(default_factory=Counter)


class TimeSeries:
    """Counts each request at the time it finishes. Times are Unix seconds."""

    def __init__(self, started: float) -> None:
        self._started = started
        self._buckets: dict[int, _Bucket] = {}

    def add(self, request: FinishedRequest) -> None:
        index = int((request.time + request.seconds) // _BUCKET_SECONDS)
        if (bucket := self._buckets.get(index)) is None:
            bucket = self._buckets[index] = _Bucket()
            if len(self._buckets) > _MAX_WINDOW_SECONDS // _BUCKET_SECONDS:
                del self._buckets[next(iter(self._buckets))]
        totals = bucket.totals
        totals["requests"] += 1
        totals["errors"] += request.outcome not in ("ok", "cancelled")
        totals["prompt_tokens"] += request.prompt_tokens
        totals["output_tokens"] += request.output_tokens
        totals["transfer_bytes"] += request.report.bytes if request.report else 0
        num_tokens = request.prompt_tokens or (request.report.tokens if request.report else 0)  # Streams may omit their usage.
        if request.cached_tokens is not None:
            totals["looked_up"] += num_tokens
            totals["cached"] += min(request.cached_tokens, num_tokens)
        for bins, seconds in ((bucket.ttft, request.ttft), (bucket.tpot, request.tpot)):
            if seconds is not None:
                bins[round(math.log(max(seconds, 1e-6), _BIN_RATIO))] += 1

    def sample(self, window_seconds: int, now: float) -> pb.GetTimeSeriesResponse:
        """Return the samples of a window. The last one covers the step in progress."""
        window = min(window_seconds or _DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS)
        width = math.ceil(window / _MAX_SAMPLES / _BUCKET_SECONDS)
        step = width * _BUCKET_SECONDS
        response, last = pb.GetTimeSeriesResponse(step_seconds=step), int(now // step)
        for index in range(max(int(self._started // step), last + 1 - math.ceil(window / step)), last + 1):
            merged = _Bucket()
            for bucket in filter(None, map(self._buckets.get, range(index * width, (index + 1) * width))):
                merged.totals.update(bucket.totals)
                merged.ttft.update(bucket.ttft)
                merged.tpot.update(bucket.tpot)
            totals, end = merged.totals, min(now, (index + 1) * step)
            response.samples.add(
                time=end,
                **{f"{name}_per_second": totals[name] / max(end - index * step, 1) for name in _RATES},
                hit_ratio=totals["cached"] / totals["looked_up"] if totals["looked_up"] else None,
                ttft_p50_seconds=_find_quantile(merged.ttft, 0.5),
                ttft_p99_seconds=_find_quantile(merged.ttft, 0.99),
                tpot_p50_seconds=_find_quantile(merged.tpot, 0.5),
                tpot_p99_seconds=_find_quantile(merged.tpot, 0.99),
            )
        return response


def _find_quantile(bins: Counter[int], quantile: float) -> float | None:
    ordered, rank = sorted(bins), quantile * bins.total()
    counts = accumulate(bins[each] for each in ordered)
    return next((_BIN_RATIO**each for each, count in zip(ordered, counts, strict=True) if count >= rank), None)
