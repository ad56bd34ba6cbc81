"""Decides whether what clients get needs attention: failed or abandoned requests, absent models and lasting queues. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from kvferry.common.values import format_count
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.series import MIN_ABANDONED_SECONDS, ErrorCause, Outcomes
from kvferry.router.api.labels import NO_TENANT, OTHER_TENANTS, UNKNOWN_MODEL, Account

RECENT_SECONDS = 60

_MIN_FAILURES = 3
_WARNING_RATIO = 0.05
_ERROR_RATIO = 0.5
_ABANDONED_RATIO = 0.2
_LASTING_SECONDS = 30.0
_TENANT_PHRASES = {NO_TENANT: "without a tenant", OTHER_TENANTS: "of unlisted tenants"}


class Queue(NamedTuple):
    """Waiting requests. The oldest has waited for ``wait_seconds``, and the queue has not been empty for ``busy_seconds``."""

    num_requests: int = 0
    wait_seconds: float = 0.0
    busy_seconds: float = 0.0

    def join(self, other: Queue) -> Queue:
        wait_seconds = max(self.wait_seconds, other.wait_seconds)
        busy_seconds = max(self.busy_seconds, other.busy_seconds)
        return Queue(self.num_requests + other.num_requests, wait_seconds, busy_seconds)


def list_failure_warnings(models: Mapping[str, Outcomes], accounts: Mapping[Account, Outcomes]) -> Iterator[pb.ClusterWarning]:
    """Warn of each model whose recent requests fail or are abandoned, and of each such tenant whom the model's total hides."""
    for judge in (_judge_failures, _judge_abandoned):
        failing = set()
        for model, outcomes in sorted(models.items()):
            if warning := judge(model, "requests", outcomes):
                failing.add(model)
                yield warning
        for (model, tenant), outcomes in sorted(accounts.items()):
            whose = _TENANT_PHRASES.get(tenant, f"of tenant {tenant}")
            if model not in failing and (warning := judge(model, f"requests {whose}", outcomes)):
                warning.severity = "warning"
                yield warning


def list_queue_warnings(queues: Mapping[str, Queue], busier_roles: Mapping[str, str]) -> Iterator[pb.ClusterWarning]:
    for model, queue in sorted(queues.items()):
        if queue.busy_seconds < _LASTING_SECONDS:
            continue
        message = (
            f"Requests for {_name(model)} have been queueing for {queue.busy_seconds:.0f} s. The queue has "
            f"{format_count(queue.num_requests, 'request')}, and the oldest has waited {queue.wait_seconds:.0f} s."
        )
        if model in busier_roles:
            message += f" Its {busier_roles[model]} pool has the higher pressure."
        yield pb.ClusterWarning(severity="warning", message=message, model=model, affects_clients=True)


def describe_absence(model: str) -> pb.ClusterWarning:
    message = f"Model {model} has no instances, so its requests get 503. If it is retired, send DELETE /v1/models/{model}."
    return pb.ClusterWarning(severity="error", message=message, model=model, affects_clients=True)


def describe_deferrals(num_requests: int) -> pb.ClusterWarning:
    message = (
        f"The sessions do not fit into the caches, so this router defers {format_count(num_requests, 'request')} while the "
        "cached ones go on. Add or enlarge a store, or add instances."
    )
    return pb.ClusterWarning(severity="warning", message=message)


def describe_cold_start(model: str) -> pb.ClusterWarning:
    message = f"Model {model} is scaled to zero, and requests wait for its first instance. If none starts, check the autoscaler."
    return pb.ClusterWarning(severity="warning", message=message, model=model)


def _judge_failures(model: str, subject: str, outcomes: Outcomes) -> pb.ClusterWarning | None:
    failures = Counter[ErrorCause]({cause: count for cause, count in outcomes.errors.items() if cause.is_fleet_fault})
    ratio = failures.total() / max(outcomes.num_requests, 1)
    if failures.total() < _MIN_FAILURES or ratio < _WARNING_RATIO:
        return None
    [(cause, count)] = failures.most_common(1)
    message = (
        f"{ratio:.0%} of the recent {subject} for {_name(model)} failed: {count:,} of {outcomes.num_requests:,} "
        f"got status {cause.status} ({cause.limit or cause.outcome.replace('_', ' ')})."
    )
    severity = "error" if ratio >= _ERROR_RATIO else "warning"
    return pb.ClusterWarning(severity=severity, message=message, model=model, affects_clients=True)


def _judge_abandoned(model: str, subject: str, outcomes: Outcomes) -> pb.ClusterWarning | None:
    """Warn if clients seem to time out. That is never an error, because they may also leave on purpose."""
    ratio = outcomes.num_abandoned / max(outcomes.num_requests, 1)
    if outcomes.num_abandoned < _MIN_FAILURES or ratio < _ABANDONED_RATIO:
        return None
    message = (
        f"{ratio:.0%} of the recent {subject} for {_name(model)} were abandoned: {outcomes.num_abandoned:,} of "
        f"{outcomes.num_requests:,} clients left after more than {MIN_ABANDONED_SECONDS:g} s without output. "
        "Check the load, and the timeouts of clients and proxies."
    )
    return pb.ClusterWarning(severity="warning", message=message, model=model, affects_clients=True)


def _name(model: str) -> str:
    return "unidentified models" if model == UNKNOWN_MODEL else f"model {model}"
