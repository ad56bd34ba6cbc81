"""Records each finished request in the metrics, the access log and its trace."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Protocol

from aiohttp import web
from prometheus_client import Counter, Histogram

from kvferry.clock import Clock
from kvferry.common import tracing
from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.common.protocol.http_errors import HTTP
from kvferry.config import RouterConfig
from kvferry.errors import KvferryError, Reason
from kvferry.router.api.failures import Failure, describe_failure
from kvferry.router.api.keys import AccessError, Principal
from kvferry.router.api.labels import Account, Accounts, find_base_model
from kvferry.router.api.tenants import NAMESPACE_HEADER, Tenant
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.run import Run
from kvferry.router.request.ttft import TtftStage, split_ttft

access = logging.getLogger("kvferry.router.access")

_TIMER_SLACK_SECONDS = 0.01  # uvloop may run a timer slightly early.
# The outcomes that are not failures.
_STATUSES = {"ok": 200, Reason.CANCELLED.value: HTTP[Reason.CANCELLED].status}


class Recordable(Protocol):
    """What is recorded of an ``Exchange``. Recording sets its ``account``, ``failure`` and ``ttft_stages``."""

    id: str
    arrived: float
    idle_seconds: float
    request: web.Request
    response: web.StreamResponse
    principal: Principal
    parsed_tenant: Tenant | None
    outcome: str
    error: KvferryError | None
    log_fields: dict[str, object]
    run: Run[Any] | None
    account: Account
    failure: Failure | None
    ttft_stages: Mapping[TtftStage, float]


class _AccountSeries:
    """The Prometheus series of one model and tenant."""

    def __init__(self, metrics: Metrics, account: Account) -> None:
        self.ttft = metrics.histogram("model_ttft_seconds").labels(*account)
        self.tpot = metrics.histogram("model_tpot_seconds").labels(*account)
        self.prompt_tokens = metrics.counter("model_tokens").labels(*account, "prompt")
        self.completion_tokens = metrics.counter("model_tokens").labels(*account, "completion")
        self._metrics = metrics
        self._account = account
        self._requests: dict[tuple[str, int], Counter] = {}
        for reason in (Reason.OVERLOADED, Reason.NO_WORKERS):  # rate() misses a burst in a series that does not start at 0.
            self.get_requests(reason.value, HTTP[reason].status)

    def get_requests(self, outcome: str, status: int) -> Counter:
        if (outcome, status) not in self._requests:
            self._requests[outcome, status] = self._metrics.counter("model_requests").labels(*self._account, outcome, status)
        return self._requests[outcome, status]

    def remove(self) -> None:
        for name in ("model_ttft_seconds", "model_tpot_seconds"):
            self._metrics.histogram(name).remove(*self._account)
        for kind in ("prompt", "completion"):
            self._metrics.counter("model_tokens").remove(*self._account, kind)
        for labels in self._requests:
            self._metrics.counter("model_requests").remove(*self._account, *labels)


class Accounting:
    """A router's request metrics. It keeps the series that it has used, because resolving labels is slow."""

    def __init__(self, config: RouterConfig, *, catalog: Catalog, clock: Clock, metrics: Metrics, registry: Registry) -> None:
        self._metrics = metrics
        self._now = clock.now
        self._catalog = catalog
        self._registry = registry
        self._config = config
        self.accounts = Accounts({each.namespace for each in config.tenant_weight}, self._remove_series)
        self._series: dict[Account, _AccountSeries] = {}
        self._request_metrics: dict[tuple[str, str], tuple[Counter, Histogram]] = {}

    @cached_property
    def token_counters(self) -> tuple[Counter, Counter]:
        tokens = self._metrics.counter("tokens")
        return tokens.labels("prompt"), tokens.labels("completion")

    @cached_property
    def stage_counters(self) -> dict[TtftStage, Counter]:
        return {stage: self._metrics.counter("ttft_stage_seconds").labels(stage.value) for stage in TtftStage}

    def get_request_metrics(self, endpoint: str, outcome: str) -> tuple[Counter, Histogram]:
        """Return the request counter and duration histogram for these labels."""
        labels = endpoint, outcome
        if labels not in self._request_metrics:
            count = self._metrics.counter("requests").labels(*labels)
            duration = self._metrics.histogram("request_seconds").labels(*labels)
            self._request_metrics[labels] = count, duration
        return self._request_metrics[labels]

    def find_account(self, exchange: Recordable) -> Account:
        """Return the labels of a request, which need not have finished."""
        pair = exchange.run.position.pair if exchange.run else None
        if pair and pair.decode.models[0] and exchange.response.status != 404:
            model = pair.decode.models[0]
        else:
            fields = exchange.log_fields
            name = fields.get("served_model") or fields.get("model") or self._catalog.find_only_model()
            model = find_base_model(self._registry, str(name or ""))
        return self.accounts.find(model, find_tenant(exchange), self._now())

    def record(self, exchange: Recordable, endpoint: str) -> None:
        seconds = self._now() - exchange.arrived
        count, duration = self.get_request_metrics(endpoint, exchange.outcome)
        count.inc()
        duration.observe(seconds)
        if exchange.outcome not in _STATUSES:
            failure = describe_failure(exchange.response, exchange.error)
            exchange.failure = failure._replace(limit=failure.limit or self._find_limit(exchange, seconds))
        elif exchange.failure:  # An engine's error event. The released series above count its stream as complete.
            exchange.outcome = "refused"
        account = exchange.account = self.find_account(exchange)
        if account not in self._series:
            self._series[account] = _AccountSeries(self._metrics, account)
        series = self._series[account]
        status = exchange.failure.status if exchange.failure else _STATUSES[exchange.outcome]
        series.get_requests(exchange.outcome, status).inc()
        if exchange.run:
            self._count_tokens(exchange.run, series)
            self._observe_latency(exchange, exchange.run, series)
        if tracing.is_enabled() or access.isEnabledFor(logging.INFO):
            _log(exchange, endpoint, seconds)

    def _find_limit(self, exchange: Recordable, seconds: float) -> str:
        """Return the setting that a failed request has exceeded, apart from those of admission control."""
        config = self._config
        if exchange.outcome == "too_large":
            return f"--max-body-bytes {config.max_body_bytes}"
        if exchange.outcome != Reason.DEADLINE_EXCEEDED.value:
            return ""
        seconds += _TIMER_SLACK_SECONDS
        if config.request_timeout and seconds >= config.request_timeout:
            return f"--request-timeout {config.request_timeout:g}s"
        return f"--idle-timeout {exchange.idle_seconds:g}s" if seconds >= exchange.idle_seconds else ""

    def _count_tokens(self, run: Run[Any], series: _AccountSeries) -> None:
        if run.stats.prompt_tokens:
            prompt, completion = self.token_counters
            prompt.inc(run.stats.prompt_tokens)
            completion.inc(run.stats.completion_tokens)
            series.prompt_tokens.inc(run.stats.prompt_tokens)
            series.completion_tokens.inc(run.stats.completion_tokens)

    def _observe_latency(self, exchange: Recordable, run: Run[Any], series: _AccountSeries) -> None:
        if run.progress.first_token_at is None or not run.position.pair:
            return
        ttft = run.progress.first_token_at - exchange.arrived
        self._metrics.histogram("ttft_seconds").observe(ttft)
        series.ttft.observe(ttft)
        exchange.ttft_stages = split_ttft(
            run.timeline, exchange.arrived, run.progress.first_token_at, run.position.pair, run.handoff_report
        )
        for stage, counter in self.stage_counters.items():
            counter.inc(exchange.ttft_stages[stage])
        if run.stats.completion_tokens > 1:
            tpot = (run.progress.last_token_at - run.progress.first_token_at) / (run.stats.completion_tokens - 1)
            self._metrics.histogram("tpot_seconds").observe(tpot)
            series.tpot.observe(tpot)

    def _remove_series(self, account: Account) -> None:
        if series := self._series.pop(account, None):
            series.remove()


def find_tenant(exchange: Recordable) -> Tenant:
    """Return a request's tenant. If its body was not parsed, only the API key and the header count."""
    if exchange.parsed_tenant is not None:
        return exchange.parsed_tenant
    try:
        return exchange.principal.confine(Tenant.parse(exchange.request.headers.getall(NAMESPACE_HEADER, ()), None, None))
    except (AccessError, KvferryError):
        return Tenant(exchange.principal.tenant or "")


def _log(exchange: Recordable, endpoint: str, seconds: float) -> None:
    fields = exchange.log_fields
    outcome = exchange.outcome
    if run := exchange.run:
        if run.stats.prompt_tokens:
            fields |= {"prompt_tokens": run.stats.prompt_tokens, "completion_tokens": run.stats.completion_tokens}
        report = run.handoff_report
        fields |= {"pair": run.position.pair, "attempts": run.attempts, "path": report and report.path.value}
        if run.progress.first_token_at is not None:
            fields["ttft"] = f"{run.progress.ttft_seconds:.4f}"
    if exchange.failure and exchange.failure.limit:
        fields["limit"] = exchange.failure.limit
    tracing.annotate(request=exchange.id, **fields, outcome=outcome)
    if exchange.failure and not 400 <= exchange.response.status < 500:
        tracing.mark_failed(outcome)
    if access.isEnabledFor(logging.INFO):
        access.info("%s", shown(request=exchange.id, endpoint=endpoint, **fields, seconds=f"{seconds:.3f}", outcome=outcome))
