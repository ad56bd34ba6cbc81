"""Polls the instances for the features that are off, and shows them as warnings, events and a metric.

This runs beside the health checks, so a report that is slow or malformed never takes an instance out of service.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from kvferry.clock import Clock
from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.features import PATHS, FeatureOff, FeatureReport, OptionalFeature
from kvferry.common.supervisor import restarting
from kvferry.errors import KvferryError
from kvferry.router.admin.events import EventLog
from kvferry.router.admin.node_metrics import NodeMetrics
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.mirrors.faults import is_loss
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.features import PROBE_HEADERS, Observation, list_features_off
from kvferry.router.fleet.instances import VLLM
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry

log = logging.getLogger(__name__)

_TICK_SECONDS = 0.5
_POLL_SECONDS = 10.0
_FAULT_POLL_SECONDS = 1.0  # Most faults, such as a restart of the sidecar, pass quickly.
_TIMEOUT_SECONDS = 5.0
_FEED_GRACE_SECONDS = 10.0  # A feed that has broken is reopened several times in this time.
_MAX_INSTANCES_AT_FULL_RATE = 64
_MAX_SLOWDOWN = 6.0
_MAX_NAMED_INSTANCES = 3
_RECORDS_PER_SLICE = 256


@dataclass(slots=True)
class _Schedule:
    """When to poll an instance. It is also polled once ``state`` changes, which suggests a restart.

    Attributes:
        polled: The features that were off at the last poll.
        feed_fault_at: Since when the router has failed to follow its cache while it was ready.
    """

    due_at: float = -math.inf
    state: object = None
    is_polling: bool = False
    polled: tuple[FeatureOff, ...] = ()
    feed_fault_at: float = math.inf


class FeatureTracker:
    """Keeps ``features_off`` current in the records of the instances that are ready."""

    def __init__(self, backends: Sequence[ProxyBackend[Any]], events: EventLog, *, clock: Clock, registry: Registry) -> None:
        self.requires_audits = True  # Whether an instance that cannot take part in the continuous audit is a fault.
        self._clock = clock
        self._registry = registry
        self._backends = backends
        self._events = events
        self._schedules = WeakKeyDictionary[ProxyMonitor, _Schedule]()

    @restarting("feature polling")
    async def run(self) -> None:
        self._schedules.clear()  # An error has cancelled any earlier polls.
        async with asyncio.TaskGroup() as tasks:
            while True:
                for backend in self._backends:
                    self._start_polls(backend, tasks)
                await asyncio.sleep(_TICK_SECONDS * self._get_slowdown())

    def _get_slowdown(self) -> float:
        return min(max(1.0, len(self._registry.records) / _MAX_INSTANCES_AT_FULL_RATE), _MAX_SLOWDOWN)

    def _start_polls(self, backend: ProxyBackend[Any], tasks: asyncio.TaskGroup) -> None:
        now = self._clock.now()
        due = []
        for name, monitor in backend.monitors.items():
            record = self._registry.records.get(name)
            schedule = self._schedules.setdefault(monitor, _Schedule())
            state = (record, monitor.features, monitor.features_left_out, monitor.reset_at, monitor.has_rust_frontend)
            if record is None or not record.is_ready:
                schedule.due_at = -math.inf
                schedule.polled = ()  # It may return with other settings.
                schedule.feed_fault_at = math.inf
                if record is not None:
                    record.features_off = ()
                continue
            self._update_record(backend, monitor, record)  # A proxy that breaks the feed may also fail the polls.
            if not schedule.is_polling and (now >= schedule.due_at or state != schedule.state):
                schedule.due_at = now + _POLL_SECONDS * self._get_slowdown()
                schedule.state = state
                schedule.is_polling = True
                due.append((monitor, record))
        if due:
            _ = tasks.create_task(gather_paced(lambda each: self._poll(backend, *each), due))

    async def _poll(self, backend: ProxyBackend[Any], monitor: ProxyMonitor, record: Record) -> None:
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                report, headers = await _fetch_report(monitor)
        except (KvferryError, TimeoutError):  # The health check reports an instance that is down.
            return
        finally:
            self._schedules[monitor].is_polling = False
        seen = Observation(
            backend.engine,
            report,
            returned_headers=headers,
            announced=monitor.features,
            has_rust_frontend=monitor.has_rust_frontend,
            has_connector_metrics=backend.engine == VLLM and monitor.cache.totals is not None,
            has_other_connector=monitor.has_rust_frontend and _has_other_connector(backend, monitor),
            lacks_cache=backend.history is not None and monitor.mirror is None,
            requires_key=monitor.requires_key,
            is_audited=backend.sampler is not None and self.requires_audits,
            left_out=monitor.features_left_out,
        )
        schedule = self._schedules[monitor]
        schedule.polled = list_features_off(seen)
        self._update_record(backend, monitor, record)
        if report is not None and not all(each.expected for each in report.off):
            schedule.due_at = min(schedule.due_at, self._clock.now() + _FAULT_POLL_SECONDS)

    def _update_record(self, backend: ProxyBackend[Any], monitor: ProxyMonitor, record: Record) -> None:
        """Combine the last poll with the state of the instance's cache feed, and report what is new."""
        now = self._clock.now()
        schedule = self._schedules[monitor]
        features_off = schedule.polled
        fault = monitor.explain_cache_fault() if backend.history is not None else ""
        schedule.feed_fault_at = min(schedule.feed_fault_at, now) if fault else math.inf
        if now - schedule.feed_fault_at >= _FEED_GRACE_SECONDS:
            features_off = (FeatureOff(OptionalFeature.CACHE_FEED, fault), *features_off)
        if features_off == record.features_off:
            return
        label = record.instance.label
        for message in _describe((label, each) for each in features_off if each not in record.features_off):
            log.warning("%s", message)
            self._events.add("instance", "warning", label, message, subject=message)
        record.features_off = features_off


def list_feature_warnings(records: Iterable[Record]) -> list[str]:
    """Return a sentence for each reason for which features are unexpectedly off."""
    return _describe((record.instance.label, each) for record in records for each in record.features_off)


def is_degrading(warning: str) -> bool:
    """Return whether a result of :func:`list_feature_warnings` costs clients their hand-offs or cache hits."""
    subject = warning.partition(", because ")[0]
    return is_loss(warning) or OptionalFeature.WEIGHT_IDENTITY in subject.rpartition(" without ")[2].split(", ")


async def export_feature_metrics(records: Sequence[Record], metrics: NodeMetrics) -> None:
    by_label = {each.instance.label: each for each in records}  # Sidecars with one name must not repeat a series.
    for number, (label, record) in enumerate(by_label.items(), 1):
        series = sorted({("feature_off", (label, each.feature, str(each.expected).lower())) for each in record.features_off})
        metrics.add(msgspec.json.encode(series), (1,) * len(series))
        if number % _RECORDS_PER_SLICE == 0:
            await asyncio.sleep(0)


async def _fetch_report(monitor: ProxyMonitor) -> tuple[FeatureReport | None, frozenset[str]]:
    """Return an instance's report, if it serves one, and the names of the response's headers."""
    guarded_path, open_path = PATHS
    path = open_path if monitor.requires_key else guarded_path
    status, headers, body = await monitor.client.fetch_with_headers(path, {**monitor.client.key.get_headers(), **PROBE_HEADERS})
    try:
        report = msgspec.json.decode(body, type=FeatureReport) if status == 200 else None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        report = None
    return report, frozenset(headers)


def _has_other_connector(backend: ProxyBackend[Any], monitor: ProxyMonitor) -> bool:
    """Return whether an instance hands off without kvferry. On vLLM, only the responses of its prefill instances show that."""
    if backend.engine != VLLM:
        return ("disaggregation_transfer_backend", "kvferry") not in monitor.instance.kv_format.settings
    partners = [each for each in backend.monitors.values() if each.instance.models[0] == monitor.instance.models[0]]
    return any(each.has_other_connector for each in partners) and not any(each.connectors for each in partners)


def _describe(entries: Iterable[tuple[str, FeatureOff]]) -> list[str]:
    """Describe the unexpected entries, each of which has an instance's label. One cause often affects a whole fleet."""
    features: dict[tuple[str, str], list[str]] = defaultdict(list)
    for label, each in entries:
        if not each.expected:
            features[label, each.reason].append(each.feature)
    instances: dict[tuple[str, str], list[str]] = defaultdict(list)
    for (label, reason), names in features.items():
        instances[", ".join(names), reason].append(label)
    return [f"{_name_subject(labels)} without {listed}, because {reason}" for (listed, reason), labels in instances.items()]


def _name_subject(labels: Sequence[str]) -> str:
    if len(labels) == 1:
        return f"{labels[0]} runs"
    return f"{len(labels)} instances run" if len(labels) > _MAX_NAMED_INSTANCES else f"{', '.join(labels)} run"
