"""What the clients of all routers get, by model and tenant: request rates, errors, queues and the pressure behind them."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import NamedTuple

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.client_health import (
    RECENT_SECONDS,
    Queue,
    describe_absence,
    describe_cold_start,
    describe_deferrals,
    list_failure_warnings,
    list_queue_warnings,
)
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.series import ErrorCause, TimeSeries
from kvferry.router.admission.gate import Gate
from kvferry.router.admission.peers import Peers
from kvferry.router.admission.pressure import Pressure, list_scaled_to_zero, measure_pressure
from kvferry.router.api.accounting import Accounting
from kvferry.router.api.labels import NO_TENANT, OTHER_TENANTS, UNKNOWN_MODEL, Account, find_base_model
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.shared.erased import ErasedTenants
from kvferry.router.shared.state import HOUR, SharedState

_QUEUE_REPORT_SECONDS = 5.0
_MAX_ENTRIES = 1024
_EXAMPLE_SECONDS = HOUR
_NAME_SECONDS = 2 * HOUR
_TRANSIT_SECONDS = 1.0  # An entry's age excludes its transit time between routers.


class _Example(NamedTuple):
    """The latest request of one tenant that failed for one cause."""

    time: float
    cause: ErrorCause
    tenant: str
    request_id: str
    message: str


class Traffic:
    """Adds the present state to the time series. Call :meth:`track` about every second."""

    def __init__(
        self,
        accounting: Accounting,
        series: TimeSeries,
        *,
        clock: Clock,
        erased: ErasedTenants,
        gate: Gate,
        metrics: Metrics,
        peers: Peers,
        registry: Registry,
        scheduler: Scheduler,
        shared: SharedState,
    ) -> None:
        self._clock = clock
        self._erased = erased
        self._gate = gate
        self._metrics = metrics
        self._peers = peers
        self._registry = registry
        self._scheduler = scheduler
        self._shared = shared
        self._accounting = accounting
        self._series = series
        self._queues = shared.add_topic("queues", dict[Account, Queue], _QUEUE_REPORT_SECONDS, _MAX_ENTRIES)  # By router.
        self._examples = shared.add_topic("failures", _Example, _EXAMPLE_SECONDS, _MAX_ENTRIES)
        self._tenant_names = shared.add_topic("tenant-names", str, _NAME_SECONDS, _MAX_ENTRIES)  # By label.
        self._own_queues: dict[Account, Queue] = {}
        self._busy_since: dict[str, float] = {}
        self._tracked_at = clock.now()
        erased.filter_topic(self._tenant_names, self._filter_name)
        erased.filter_topic(self._examples, self._filter_example)

    def has_tenants(self) -> bool:
        return any(self._tenant_names.read().values())

    def add(self, request: FinishedRequest, *, is_erased: bool = False) -> None:
        self._series.add(request)
        if is_erased:
            return
        tenant = request.account.tenant
        self._note_name(tenant, request.tenant)
        if request.failure:
            cause = ErrorCause.of(request, request.failure)
            example = _Example(request.time + request.seconds, cause, tenant, request.id, request.failure.message)
            self._examples.put("/".join(map(str, (tenant, *cause))), example)

    def track(self) -> None:
        """Measure this router's queues, and add them to the series and to the shared state."""
        now = self._clock.now()
        arrivals = self._list_arrivals()
        self._busy_since = {model: self._busy_since.get(model, now) for model, _ in arrivals}
        queues = {}
        for account, times in arrivals.items():
            oldest = min(times)
            queues[account] = Queue(len(times), now - oldest, now - min(oldest, self._busy_since[account.model]))
            self._series.add_waiting(account, len(times) * (now - self._tracked_at), time.time())
        if queues or self._own_queues:
            self._queues.put(self._shared.router_id, queues)
        self._own_queues = queues
        self._tracked_at = now

    def describe(self, request: pb.GetTimeSeriesRequest) -> pb.GetTimeSeriesResponse:
        self.track()
        tenant = request.tenant_label
        response = self._series.sample(request.window_seconds, time.time(), request.model, tenant)
        examples = {each.cause: each for each in sorted(self._examples.read().values()) if tenant in ("", each.tenant)}
        for error in response.errors:
            if example := examples.get(ErrorCause(error.model, error.failure.status, error.outcome, error.failure.limit)):
                error.request_id = example.request_id
                error.failure.message = example.message
        self._add_loads(response, tenant)
        if response.samples:  # The step in progress may be too short for a mean.
            response.samples[-1].num_queued = sum(
                each.num_queued for each in response.models if request.model in ("", each.model)
            )
        for label, name in sorted(self._tenant_names.read().items()):
            response.tenant_choices.add(label=label, tenant=name)
        return response

    def list_warnings(self) -> list[pb.ClusterWarning]:
        self.track()
        queues = self._sum_queues("")
        pressures = self._measure_pressure() if queues else {}
        fixed = {model: each for model, each in pressures.items() if each.both is None}
        roles = {model: "prefill" if each.prefill > each.decode else "decode" for model, each in fixed.items()}
        models, accounts = self._series.count_outcomes(time.time() - RECENT_SECONDS)
        on_demand = self._gate.controller.on_demand
        absences = [describe_absence(model) for model in self._list_absent() if not on_demand.is_at_zero(model)]
        cold_starts = [describe_cold_start(model) for model in sorted(queues) if on_demand.is_at_zero(model)]
        warnings = [*list_failure_warnings(models, accounts), *absences, *cold_starts, *list_queue_warnings(queues, roles)]
        if num_deferred := self._gate.controller.count_deferred(self._clock.now()):
            warnings.append(describe_deferrals(num_deferred))
        return warnings

    def list_scaled_to_zero(self) -> list[str]:
        return list_scaled_to_zero(self._gate.controller, self._clock.now(), self._peers.sum_work())

    def update_gauges(self) -> None:
        self.track()
        self._metrics.gauge("deferred_requests").set(self._gate.controller.count_deferred(self._clock.now()))
        instances = self._metrics.gauge("model_instances")
        waits = self._metrics.gauge("queue_wait_seconds")
        instances.clear()
        waits.clear()
        for model, counts in self._count_ready().items():
            for role, count in counts.items():
                instances.labels(model, role).set(count)
            seconds = [queue.wait_seconds for account, queue in self._own_queues.items() if account.model == model]
            waits.labels(model).set(max(seconds, default=0))

    def _add_loads(self, response: pb.GetTimeSeriesResponse, tenant: str) -> None:
        queues = self._sum_queues(tenant)
        pressures = self._measure_pressure()
        ready = self._count_ready()
        for model in (ready.keys() | queues.keys()) - {each.model for each in response.models}:
            response.models.add(model=model)
        response.models.sort(key=lambda each: each.model)
        for row in response.models:
            queue = queues.get(row.model, Queue())
            row.num_queued = queue.num_requests
            row.longest_wait_seconds = queue.wait_seconds
            if counts := ready.get(row.model):
                row.num_prefill_instances = counts["prefill"]
                row.num_decode_instances = counts["decode"]
            if pressure := pressures.get(row.model):
                row.prefill_pressure = pressure.prefill
                row.decode_pressure = pressure.decode
                if pressure.both is not None:
                    row.both_pressure = pressure.both

    def _list_arrivals(self) -> dict[Account, list[float]]:
        """Return when each of this router's waiting requests arrived."""
        by_name = defaultdict[tuple[str, str], list[float]](list)
        for entry, lane in self._gate.controller.waiting.items():
            by_name[lane.model, entry.tenant].append(entry.arrived)
        arrivals = defaultdict[Account, list[float]](list)
        for (model, name), times in by_name.items():
            account = self._accounting.accounts.get(find_base_model(self._registry, model), name)
            arrivals[account] += times
            if not self._erased.covers(name, self._shared.to_fleet_time(max(times))):
                self._note_name(account.tenant, name)
        return arrivals

    def _note_name(self, label: str, name: str) -> None:
        if self._tenant_names.get_seconds_left(label) < HOUR or self._tenant_names.get(label) is None:
            self._tenant_names.put(label, "" if label in (NO_TENANT, OTHER_TENANTS) else name)

    def _filter_name(self, label: str, name: str) -> str | None:
        written_at = self._estimate_write_time(_NAME_SECONDS - self._tenant_names.get_seconds_left(label))
        return None if self._erased.covers(name, written_at) else name

    def _filter_example(self, key: str, example: _Example) -> _Example | None:
        """Drop an example from before an erase, unless it is known to be another tenant's."""
        erased = self._erased
        written_at = self._estimate_write_time(_EXAMPLE_SECONDS - self._examples.get_seconds_left(key))
        name = self._tenant_names.get(example.tenant)
        if name is None or example.tenant == OTHER_TENANTS:
            return None if written_at <= erased.latest else example
        return None if erased.covers(name, written_at) else example

    def _estimate_write_time(self, age_seconds: float) -> float:
        return self._shared.to_fleet_time(self._clock.now() - age_seconds - _TRANSIT_SECONDS)

    def _sum_queues(self, tenant: str) -> dict[str, Queue]:
        """Return the queue of each model on all routers, for one tenant label or for all."""
        total: dict[str, Queue] = {}
        for queues in self._queues.read().values():
            for account, queue in queues.items():
                if tenant in ("", account.tenant):
                    total[account.model] = queue.join(total.get(account.model, Queue()))
        return total

    def _measure_pressure(self) -> dict[str, Pressure]:
        pressures = measure_pressure(self._scheduler, self._gate.controller, self._clock.now(), self._peers.sum_work())
        return {model or UNKNOWN_MODEL: each for model, each in pressures.items()}

    def _list_absent(self) -> list[str]:
        """Return the base models that have no instance left."""
        registry = self._registry
        bases = {known.base for known in registry.known_models.values()}
        return sorted(model for model in bases if registry.is_absent(model) and not registry.has_instances(model))

    def _count_ready(self) -> dict[str, dict[str, int]]:
        """Return the ready instances of each base model by role, also for the models that have lost all of theirs."""
        registry = self._registry
        counts = {model: {"prefill": 0, "decode": 0} for model in self._list_absent()}
        for record in registry.records.values():
            instance = record.instance
            if instance.models[0] or record.is_ready:  # An engine that is still loading has not named its model.
                roles = counts.setdefault(instance.models[0] or UNKNOWN_MODEL, {"prefill": 0, "decode": 0})
                roles["prefill"] += record.is_ready and instance.role.prefills
                roles["decode"] += record.is_ready and instance.role.decodes
        return counts
