"""The history of the instances' duties, which all routers share."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterator
from itertools import takewhile
from typing import NamedTuple

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admission.peers import Peers
from kvferry.router.api.labels import UNKNOWN_MODEL
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.duties.pools import DutyChange
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.shared.state import DAY, SharedState
from kvferry.types import Role

_MAX_ENTRIES = 4096
_COMPARE_SECONDS = 5.0
_HAS_LEFT = "It has left."


class _Entry(NamedTuple):
    """An instance has had a duty since a Unix time. An empty duty stands for none."""

    time: float
    instance: str
    model: str
    duty: str
    reason: str


class DutyLog:
    """Each router counts its own changes. Only the oldest one records them, because the others make about the same."""

    def __init__(
        self, *, clock: Clock, metrics: Metrics, peers: Peers, registry: Registry, scheduler: Scheduler, shared: SharedState
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._peers = peers
        self._registry = registry
        self._scheduler = scheduler
        self._entries = shared.add_topic("duties", _Entry, DAY, _MAX_ENTRIES)
        self._last_change: DutyChange | None = None
        self._compared_at = -math.inf

    def track(self) -> None:
        """Bring the duties up to date, and take note of their changes."""
        now = self._clock.now()
        self._scheduler.pools.update(now)
        changes = self._take_changes()
        counter = self._metrics.counter("duty_changes")
        for change in changes:
            if change.duty and (record := self._registry.records.get(change.name)):
                counter.labels(_get_model(record), change.duty.value).inc()
        if self._peers.is_oldest and (changes or now - self._compared_at >= _COMPARE_SECONDS):
            self._compared_at = now
            for entry in self._list_unrecorded(now):
                self._entries.put(f"{entry.time}/{entry.instance}", entry)

    def list_changes(self, start: float, model: str) -> list[pb.DutyChange]:
        """Return the changes since the Unix time ``start``, after those that gave the instances their duties at that time."""
        entries = [each for each in sorted(self._entries.read().values()) if model in ("", each.model)]
        earlier = {each.instance: each for each in entries if each.time < start}
        shown = sorted(each for each in earlier.values() if each.duty)
        shown += [each for each in entries if each.time >= start]
        groups = defaultdict[_Entry, list[str]](list)
        for entry in shown:
            groups[entry._replace(instance="")].append(entry.instance)
        return [
            pb.DutyChange(time=each.time, model=each.model, instances=names, duty=each.duty, reason=each.reason)
            for each, names in groups.items()
        ]

    def _take_changes(self) -> list[DutyChange]:
        """Return the scheduler's changes since the previous call, newest first."""
        newest_first = reversed(self._scheduler.pools.changes)
        changes = list(takewhile(lambda each: each is not self._last_change, newest_first))
        if changes:
            self._last_change = changes[0]
        return changes

    def _list_unrecorded(self, now: float) -> Iterator[_Entry]:
        """Yield the entries that make the history end with the present duties, whichever router has written it so far."""
        unix_now = time.time()
        latest = {each.instance: each for each in sorted(self._entries.read().values())}
        reasons = {each.name: each.reason for each in self._scheduler.pools.changes}
        # An instance that restarts may briefly have two records. The one with a duty counts.
        flexible = [each for each in self._registry.records.values() if each.instance.role is Role.BOTH]
        records = {each.instance.label: each for each in sorted(flexible, key=lambda each: each.duty is not None)}
        for label, record in records.items():
            last = latest.get(label)
            duty = record.duty.value if record.duty else ""
            if record.was_probed and duty != (last.duty if last else ""):
                since = unix_now - (now - record.duty_since)
                if last and since <= last.time:  # Another router has recorded a change that this one has not made.
                    since = unix_now
                reason = reasons.get(record.instance.name, "")
                yield _Entry(since, label, _get_model(record), duty, reason)
        for label, last in latest.items():
            if last.duty and label not in records:
                yield _Entry(unix_now, label, last.model, "", _HAS_LEFT)


def _get_model(record: Record) -> str:
    return record.instance.models[0] or UNKNOWN_MODEL
