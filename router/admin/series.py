"""One hour of all routers' request rates and latencies, so that the dashboard's charts need no Prometheus."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec import Struct, field, msgpack

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.latency import Latency, add_totals
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.slow_paths import SlowPathCounts, describe_slow_paths
from kvferry.router.api.failures import Failure
from kvferry.router.api.labels import Account
from kvferry.router.shared.state import DAY, SharedState

# A client that leaves sooner has probably changed its mind, as code completion does with each keystroke.
MIN_ABANDONED_SECONDS = 1.0

_BUCKET_SECONDS = 5
_TENANT_BUCKET_SECONDS = 30  # There may be a hundred tenants in each bucket.
_MAX_ERROR_CAUSES = 100
_DEFAULT_WINDOW_SECONDS = 300
_MAX_WINDOW_SECONDS = 3600
_MAX_SAMPLES = 60
_MAX_BUCKETS = 1 << 15
_RATES = ("requests", "errors", "rejections", "server_errors", "prompt_tokens", "output_tokens", "transfer_bytes")


class ErrorCause(NamedTuple):
    model: str
    status: int
    outcome: str
    limit: str

    @staticmethod
    def of(request: FinishedRequest, failure: Failure) -> ErrorCause:
        return ErrorCause(request.account.model, failure.status, request.outcome, failure.limit)

    @property
    def is_fleet_fault(self) -> bool:
        return self.status == 429 or self.status >= 500


class Outcomes(Struct):
    """The part of a bucket that is quick to decode. A request is abandoned if its client leaves after a wait for output."""

    num_requests: int = 0
    errors: dict[ErrorCause, int] = {}
    num_abandoned: int = 0

    def add(self, other: Outcomes) -> None:
        self.num_requests += other.num_requests
        self.num_abandoned += other.num_abandoned
        add_totals(self.errors, other.errors)


class _Bucket(Outcomes):
    totals: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    latency: Latency = field(default_factory=Latency)
    slow_paths: dict[tuple[str, str], int] = {}

    def merge(self, other: _Bucket) -> None:
        self.add(other)
        add_totals(self.totals, other.totals)
        self.latency.merge(other.latency)
        add_totals(self.slow_paths, other.slow_paths)


_decode_bucket = msgpack.Decoder(_Bucket).decode
_decode_outcomes = msgpack.Decoder(Outcomes).decode


class _Breakdown:
    """Buckets of ``seconds`` for each account. They stay encoded, which takes a fraction of the memory."""

    def __init__(self, shared: SharedState, name: str, seconds: int) -> None:
        self.seconds = seconds
        self._router = shared.router_id
        self._topic = shared.add_topic(name, dict[Account, bytes], _MAX_WINDOW_SECONDS, _MAX_BUCKETS)  # By "START/ROUTER".

    def add(self, time: int, added: Mapping[Account, _Bucket]) -> None:
        key = f"{time - time % self.seconds}/{self._router}"
        encoded = self._topic.get(key) or {}
        for account, bucket in added.items():
            total = _decode_bucket(encoded[account]) if account in encoded else _Bucket()
            total.merge(bucket)
            encoded[account] = msgpack.encode(total)
        self._topic.put(key, encoded)

    def select(self, since: float, model: str, tenant: str) -> Iterator[tuple[int, Account, bytes]]:
        """Yield the buckets that start at ``since`` or later, with their start. An empty filter matches all."""
        for key, encoded in self._topic.read().items():
            if (start := int(key.partition("/")[0])) < since:
                continue
            for account, data in encoded.items():
                if model in ("", account.model) and tenant in ("", account.tenant):
                    yield start, account, data

    def count_outcomes(self, since: float, tenant: str = "") -> dict[Account, Outcomes]:
        totals = defaultdict[Account, Outcomes](Outcomes)
        for _, account, data in self.select(since, "", tenant):
            totals[account].add(_decode_outcomes(data))
        return totals

    def merge_steps(self, indexes: range, step: int, model: str, tenant: str) -> list[_Bucket]:
        steps = defaultdict[int, _Bucket](_Bucket)
        for start, _, data in self.select(indexes.start * step, model, tenant):
            steps[start // step].merge(_decode_bucket(data))
        return [steps[index] for index in indexes]


class TimeSeries:
    """Counts each request at the time it finishes. Times are Unix seconds."""

    def __init__(self, started: float, shared: SharedState | None = None) -> None:
        shared = shared or SharedState()
        self._router = shared.router_id
        self._buckets = shared.add_topic("series", _Bucket, _MAX_WINDOW_SECONDS, _MAX_BUCKETS)  # By "INDEX/ROUTER".
        self._starts = shared.add_topic("start", float, 30 * DAY, 1)
        self._starts.put("", started, version=-round(started * 1000))  # The earliest wins.
        self._by_model = _Breakdown(shared, "model-series", _BUCKET_SECONDS)  # Its accounts have an empty tenant.
        self._by_tenant = _Breakdown(shared, "tenant-series", _TENANT_BUCKET_SECONDS)
        self._added: dict[int, dict[Account | None, _Bucket]] = {}  # What is not in the topics yet.
        self._steps: dict[range, tuple[list[_Bucket], _Bucket]] = {}  # The last window's steps, with their parts.
        shared.publishers.append(self._flush)

    def add(self, request: FinishedRequest) -> None:
        bucket = self._get_bucket(request.time + request.seconds, request.account)
        bucket.num_requests += 1
        bucket.num_abandoned += request.left_after_seconds > MIN_ABANDONED_SECONDS
        totals = bucket.totals
        if failure := request.failure:
            add_totals(bucket.errors, {ErrorCause.of(request, failure): 1})
            totals["rejections"] += failure.status == 429
            totals["server_errors"] += failure.status >= 500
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
            add_totals(self._get_bucket(now, None).slow_paths, counts)

    def add_waiting(self, account: Account, seconds: float, now: float) -> None:
        """Count time that requests have spent in the queue, summed over those requests."""
        self._get_bucket(now, account).totals["queued_ms"] += round(seconds * 1000)

    def count_outcomes(self, since: float) -> tuple[dict[str, Outcomes], dict[Account, Outcomes]]:
        """Return how the recent requests of each model have ended, and those of each of its tenants."""
        self._flush()
        models = {account.model: each for account, each in self._by_model.count_outcomes(since).items()}
        return models, self._by_tenant.count_outcomes(since)

    def sample(self, window_seconds: int, now: float, model: str = "", tenant: str = "") -> pb.GetTimeSeriesResponse:
        """Return the samples of a window, optionally for one model or tenant label. The last one covers the step in progress."""
        self._flush()
        breakdown = self._by_tenant if tenant else self._by_model
        window = min(window_seconds or _DEFAULT_WINDOW_SECONDS, _MAX_WINDOW_SECONDS)
        step = math.ceil(window / _MAX_SAMPLES / breakdown.seconds) * breakdown.seconds
        response = pb.GetTimeSeriesResponse(step_seconds=step)
        last = int(now // step)
        whole = _Bucket()
        started = min(self._starts.get("") or 0.0, now)
        indexes = range(max(int(started // step), last + 1 - math.ceil(window / step)), last + 1)
        if model or tenant:
            steps = breakdown.merge_steps(indexes, step, model, tenant)
        else:
            steps = self._merge_steps(indexes, step // _BUCKET_SECONDS)
        for index, merged in zip(indexes, steps, strict=True):
            whole.merge(merged)
            totals = merged.totals
            end = min(now, (index + 1) * step)
            seconds = max(end - index * step, 1)
            response.samples.add(
                time=end,
                **{f"{name}_per_second": totals[name] / seconds for name in _RATES},
                num_queued=totals["queued_ms"] / 1000 / seconds,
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
        response.covered_seconds = max(now - max(indexes.start * step, started), 1)
        response.errors.extend(_describe_errors(whole))
        for account, outcomes in breakdown.count_outcomes(indexes.start * step, tenant).items():
            num_failed = sum(count for cause, count in outcomes.errors.items() if cause.is_fleet_fault)
            response.models.add(model=account.model, num_requests=outcomes.num_requests, num_failed=num_failed)
        return response

    def _merge_steps(self, indexes: range, width: int) -> list[_Bucket]:
        """Return the sum of each step of ``width`` buckets. Only those that have changed since the last call are added up."""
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
            index, added = self._added.popitem()
            key = f"{index}/{self._router}"
            total = added.pop(None, _Bucket())
            accounts = {account: bucket for account, bucket in added.items() if account}
            models = defaultdict[Account, _Bucket](_Bucket)
            for account, bucket in accounts.items():
                models[Account(account.model, "")].merge(bucket)
                total.merge(bucket)
            if earlier := self._buckets.get(key):
                total.merge(earlier)
            self._buckets.put(key, total)
            if accounts:
                self._by_model.add(index * _BUCKET_SECONDS, models)
                self._by_tenant.add(index * _BUCKET_SECONDS, accounts)

    def _get_bucket(self, time: float, account: Account | None) -> _Bucket:
        index = int(time // _BUCKET_SECONDS)
        if index not in self._added:
            self._flush()
            self._added[index] = defaultdict(_Bucket)
        return self._added[index][account]


def _describe_errors(outcomes: Outcomes) -> Iterator[pb.ErrorCount]:
    for cause, count in Counter(outcomes.errors).most_common(_MAX_ERROR_CAUSES):
        failure = pb.RequestFailure(status=cause.status, limit=cause.limit)
        yield pb.ErrorCount(model=cause.model, outcome=cause.outcome, num_requests=count, failure=failure)
