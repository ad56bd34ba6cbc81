"""One hour of all routers' request rates and latencies, so that the dashboard's charts need no Prometheus."""

from __future__ import annotations

import math
from collections import Counter, defaultdict

from msgspec import Struct, field

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.latency import Latency, add_totals
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.slow_paths import SlowPathCounts, describe_slow_paths
from kvferry.router.shared.state import DAY, SharedState

__all__ = ["TimeSeries"]

_BUCKET_SECONDS = 5
_DEFAULT_WINDOW_SECONDS = 300
_MAX_WINDOW_SECONDS = 3600
_MAX_SAMPLES = 60
_MAX_BUCKETS = 1 << 15
_RATES = ("requests", "errors", "prompt_tokens", "output_tokens", "transfer_bytes")


class _Bucket(Struct):
    totals: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    latency: Latency = field(default_factory=Latency)
    slow_paths: dict[tuple[str, str], int] = {}

    def merge(self, other: _Bucket) -> None:
        add_totals(self.totals, other.totals)
        self.latency.merge(other.latency)
        add_totals(self.slow_paths, other.slow_paths)


class TimeSeries:
    """Counts each request at the time it finishes. Times are Unix seconds."""

    def __init__(self, started: float, shared: SharedState | None = None) -> None:
        shared = shared or SharedState()
        self._router = shared.router_id
        self._buckets = shared.add_topic("series", _Bucket, _MAX_WINDOW_SECONDS, _MAX_BUCKETS)  # By "INDEX/ROUTER".
        self._starts = shared.add_topic("start", float, 30 * DAY, 1)
        self._starts.put("", started, version=-round(started * 1000))  # The earliest wins.
        self._added: dict[int, _Bucket] = {}  # What is not in `_buckets` yet.
        self._steps: dict[range, tuple[list[_Bucket], _Bucket]] = {}  # The last window's steps, with their parts.
        shared.publishers.append(self._flush)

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
            add_totals(self._get_bucket(now).slow_paths, counts)

    def sample(self, window_seconds: int, now: float) -> pb.GetTimeSeriesResponse:
        """Return the samples of a window. The last one covers the step in progress."""
        window = min(window_seconds or _DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS)
        width = math.ceil(window / _MAX_SAMPLES / _BUCKET_SECONDS)
        step = width * _BUCKET_SECONDS
        response = pb.GetTimeSeriesResponse(step_seconds=step)
        last = int(now // step)
        whole = _Bucket()
        started = min(self._starts.get("") or 0.0, now)
        indexes = range(max(int(started // step), last + 1 - math.ceil(window / step)), last + 1)
        for index, merged in zip(indexes, self._merge_steps(indexes, width), strict=True):
            whole.merge(merged)
            totals = merged.totals
            end = min(now, (index + 1) * step)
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
        response.slow_paths.extend(describe_slow_paths(Counter(whole.slow_paths)))
        response.advice.extend(whole.latency.list_advice())
        return response

    def _merge_steps(self, indexes: range, width: int) -> list[_Bucket]:
        """Return the sum of each step of ``width`` buckets. Only those that have changed since the last call are added up."""
        self._flush()
        parts: dict[int, list[_Bucket]] = defaultdict(list)
        for key, bucket in sorted(self._buckets.read().items()):
            parts[int(key.partition("/")[0]) // width].append(bucket)
        known = self._steps
        self._steps = {}
        for index in indexes:
            span = range(index * width, (index + 1) * width)
            known_parts, merged = known.get(span, ([], _Bucket()))
            if known_parts != parts[index]:
                merged = _Bucket()
                for bucket in parts[index]:
                    merged.merge(bucket)
            self._steps[span] = parts[index], merged
        return [merged for _, merged in self._steps.values()]

    def _flush(self) -> None:
        while self._added:
            index, bucket = self._added.popitem()
            key = f"{index}/{self._router}"
            if earlier := self._buckets.get(key):
                bucket.merge(earlier)
            self._buckets.put(key, bucket)

    def _get_bucket(self, time: float) -> _Bucket:
        index = int(time // _BUCKET_SECONDS)
        if index not in self._added:
            self._flush()
            self._added[index] = _Bucket()
        return self._added[index]
