"""The pairs of instances that the router probes, and the readiness of instances that follows from them. Pure.

Each instance is paired with itself, and that probe repeats as its health check. Any two ready instances with compatible KV
formats may serve together. Their pair is tracked only from a failure until its next successful probe, so state is linear in the
number of instances.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum
from itertools import product

from kvferry.common.backoff import double_delay
from kvferry.errors import KvferryError
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.fleet.records import PairState, PairStatus, Record, RecordIndex

# Checking a large fleet all at once would overload the router, so that the checks of healthy instances time out.
_MAX_RUNNING_PROBES = 128
_HEALTH_CHECK_SECONDS = 2.0
# After a trainer's step, the instances whose resume is noticed first get all the waiting requests.
_PAUSED_CHECK_SECONDS = 0.5
_MIN_RETRY_SECONDS = 0.5
_MAX_RETRY_SECONDS = 5.0
_PREFILL, _DECODE = _SIDES = (0, 1)


class _Event(Enum):
    PROBE_OK = "probe_ok"
    PROBE_FAILED = "probe_failed"
    CALL_FAILED = "call_failed"


_TRANSITIONS: dict[tuple[PairState, _Event], PairState] = {
    (PairState.NEW, _Event.PROBE_OK): PairState.READY,
    (PairState.NEW, _Event.PROBE_FAILED): PairState.FAILED,
    (PairState.NEW, _Event.CALL_FAILED): PairState.NEW,
    (PairState.READY, _Event.PROBE_OK): PairState.READY,
    (PairState.READY, _Event.PROBE_FAILED): PairState.SUSPECT,
    (PairState.READY, _Event.CALL_FAILED): PairState.SUSPECT,
    (PairState.FAILED, _Event.PROBE_OK): PairState.READY,
    (PairState.FAILED, _Event.PROBE_FAILED): PairState.FAILED,
    (PairState.FAILED, _Event.CALL_FAILED): PairState.FAILED,
    (PairState.SUSPECT, _Event.PROBE_OK): PairState.READY,
    (PairState.SUSPECT, _Event.PROBE_FAILED): PairState.SUSPECT,
    (PairState.SUSPECT, _Event.CALL_FAILED): PairState.SUSPECT,
}


class PairTable:
    """The tracked pairs among the registry's listed ``records`` and its ``unlisted`` ones, which it only reads.

    Attributes:
        statuses: The tracked pairs, by key.
        listed: An index of the listed instances. ``ready`` has those that have passed their last health check.
    """

    def __init__(self, records: Mapping[str, Record], unlisted: Mapping[str, tuple[Record, float]]) -> None:
        self.statuses: dict[tuple[str, str], PairStatus] = {}
        self.listed = RecordIndex()
        self.ready = RecordIndex()
        self._records = records
        self._unlisted = unlisted

    def take_due(self, now: float) -> list[Pair]:
        """Mark the most overdue probes as running, and return their pairs."""
        due = [each for each in self.statuses.values() if each.next_probe <= now and self.is_listed(each)]
        waiting = sorted((each for each in due if not each.is_probing), key=lambda each: each.next_probe)
        num_running = len(due) - len(waiting)
        taken = waiting[: max(0, _MAX_RUNNING_PROBES - num_running)]
        for status in taken:
            status.is_probing = True
        return [status.pair for status in taken]

    def apply_probe(self, status: PairStatus, error: KvferryError | None, now: float) -> None:
        """Apply a probe's result, and schedule the next probe."""
        pair = status.pair
        status.is_probing = False
        status.error = error
        if error:
            status.retry_seconds = double_delay(status.retry_seconds, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            status.next_probe = now + status.retry_seconds
        else:
            status.retry_seconds = 0.0
            status.next_probe = math.inf
        if error or status.state is not PairState.READY:  # Most health checks change nothing.
            self._transition(status, _Event.PROBE_FAILED if error else _Event.PROBE_OK)
        if pair.is_aggregated:
            record = self.get_record(pair.decode.name)
            record.was_probed = True
            seconds = _PAUSED_CHECK_SECONDS if record.is_paused and not error else _HEALTH_CHECK_SECONDS
            status.next_probe = min(status.next_probe, now + seconds)
        elif not error:
            self.untrack(pair)

    def skip_probe(self, pair: Pair, now: float) -> None:
        if (status := self.statuses.get(pair.key)) and status.pair is pair:
            status.is_probing = False
            status.next_probe = now + _MIN_RETRY_SECONDS

    def fail(self, pair: Pair, error: KvferryError, now: float) -> None:
        """Make a pair suspect after a failed call, tracking it if it was not."""
        if pair.key not in self.statuses and all(name in self._records for name in pair.key):
            self.track(self._records[pair.prefill.name], self._records[pair.decode.name]).state = PairState.READY
        if status := self.statuses.get(pair.key):
            if status.state is PairState.READY:
                status.error = error
                status.next_probe = now
            self._transition(status, _Event.CALL_FAILED)

    def replace_instance(self, record: Record, instance: Instance) -> None:
        for index, side in product((self.listed, self.ready), _SIDES):
            index.update(record, side, include=False)
        record.instance = instance
        self.reindex(record)

    def track(self, prefill: Record, decode: Record) -> PairStatus:
        key = prefill.instance.name, decode.instance.name
        if key not in self.statuses:
            status = PairStatus(Pair(prefill.instance, decode.instance))
            self.statuses[key] = prefill.pairs[_PREFILL][key[_DECODE]] = decode.pairs[_DECODE][key[_PREFILL]] = status
        return self.statuses[key]

    def untrack(self, pair: Pair) -> None:
        prefill, decode = pair.key
        del (
            self.statuses[pair.key],
            self.get_record(prefill).pairs[_PREFILL][decode],
            self.get_record(decode).pairs[_DECODE][prefill],
        )

    def reindex(self, record: Record) -> None:
        """Update the indexes and ``is_ready``, after an instance has been listed, unlisted or checked."""
        instance = record.instance
        is_listed = instance.name in self._records
        is_ready = is_listed and self.statuses[instance.name, instance.name].state is PairState.READY
        record.is_ready = False
        for side, has_role in enumerate((instance.role.prefills, instance.role.decodes)):
            if has_role:
                record.is_ready = is_ready
                self.listed.update(record, side, include=is_listed)
                self.ready.update(record, side, include=is_ready)

    def get_record(self, name: str) -> Record:
        return self._records.get(name) or self._unlisted[name][0]

    def is_listed(self, status: PairStatus) -> bool:
        return status.pair.prefill.name in self._records and status.pair.decode.name in self._records

    def check_invariants(self) -> None:
        listed = filter(self.is_listed, self.statuses.values())
        ready = {name for status in listed if status.state is PairState.READY for name in status.pair.key}
        indexed = {name for formats in self.ready.groups.values() for group in formats.values() for name in group}
        if not ready == indexed == {name for name, record in self._records.items() if record.is_ready}:
            raise AssertionError(f"{ready} are in ready pairs, but {indexed} are indexed as ready")
        for key, status in self.statuses.items():
            if any(self.get_record(key[side]).pairs[side].get(key[1 - side]) is not status for side in _SIDES):
                raise AssertionError(f"{status.pair} is not linked from its instances")

    def _transition(self, status: PairStatus, event: _Event) -> None:
        status.state = _TRANSITIONS[status.state, event]
        if status.pair.is_aggregated:
            self.reindex(self.get_record(status.pair.decode.name))
