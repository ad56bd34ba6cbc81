"""One hour of request rates and latencies, so that the dashboard's charts need no Prometheus."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.latency import Latency
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.slow_paths import SlowPathCounts, describe_slow_paths

__all__ = ["TimeSeries"]

_BUCKET_SECONDS = 5
_DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS = 300, 3600
_MAX_SAMPLES = 60
_RATES = ("requests", "errors", "prompt_tokens", "output_tokens", "transfer_bytes")


@dataclass(slots=True)
class _Bucket:
    totals: Counter[str] = field(default_factory=Counter)
    latency: Latency = field(default_factory=Latency)
    slow_paths: SlowPathCounts = field(default_factory=Counter)

    def merge(self, other: _Bucket) -> None:
        self.totals.update(other.totals)
        self.latency.merge(other.latency)
        self.slow_paths.update(other.slow_paths)


class TimeSeries:
    """Counts each request at the time it finishes. Times are Unix seconds."""

    def __init__(self, started: float) -> None:
        self._started = started
        self._buckets: dict[int, _Bucket] = {}

    def add(self, request: FinishedRequest) -> None:
        bucket = self._get_bucket(request.time + request.seconds)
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
        bucket.latency.add(request)

    def add_slow_paths(self, counts: SlowPathCounts, now: float) -> None:
        if counts:
            self._get_bucket(now).slow_paths.update(counts)

    def sample(self, window_seconds: int, now: float) -> pb.GetTimeSeriesResponse:
        """Return the samples of a window. The last one covers the step in progress."""
        window = min(window_seconds or _DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS)
        width = math.ceil(window / _MAX_SAMPLES / _BUCKET_SECONDS)
        step = width * _BUCKET_SECONDS
        response, last = pb.GetTimeSeriesResponse(step_seconds=step), int(now // step)
        whole = _Bucket()
        for index in range(max(int(self._started // step), last + 1 - math.ceil(window / step)), last + 1):
            merged = _Bucket()
            for bucket in filter(None, map(self._buckets.get, range(index * width, (index + 1) * width))):
                merged.merge(bucket)
            whole.merge(merged)
            totals, end = merged.totals, min(now, (index + 1) * step)
            response.samples.add(
                time=end,
                **{f"{name}_per_second": totals[name] / max(end - index * step, 1) for name in _RATES},
                hit_ratio=totals["cached"] / totals["looked_up"] if totals["looked_up"] else None,
                ttft_p50_seconds=merged.latency.ttft.find_quantile(0.5),
                ttft_p99_seconds=merged.latency.ttft.find_quantile(0.99),
                tpot_p50_seconds=merged.latency.tpot.find_quantile(0.5),
                tpot_p99_seconds=merged.latency.tpot.find_quantile(0.99),
                latency=merged.latency.describe(),
            )
        response.latency.CopyFrom(whole.latency.describe())
        response.slow_paths.extend(describe_slow_paths(whole.slow_paths))
        response.advice.extend(whole.latency.list_advice())
        return response

    def _get_bucket(self, time: float) -> _Bucket:
        index = int(time // _BUCKET_SECONDS)
        if (bucket := self._buckets.get(index)) is None:
            bucket = self._buckets[index] = _Bucket()
            if len(self._buckets) > _MAX_WINDOW_SECONDS // _BUCKET_SECONDS:
                del self._buckets[next(iter(self._buckets))]
        return bucket
