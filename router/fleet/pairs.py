"""The pairs of instances that the router probes, and the readiness of instances that follows from them. Pure.

State is linear in the number of instances. Each instance is probed with a few partners, and is ready while one of those pairs
is. Any two ready instances with compatible KV formats may serve together, unless their own pair is tracked and not ready.
A standalone instance is paired with itself instead, and that probe repeats as its health check.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import product

from kvferry.common.backoff import double_delay
from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.fleet.records import PairState, PairStatus, Record, RecordIndex

_NUM_PROBE_PARTNERS = 4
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
        listed: An index of the listed instances. ``ready`` has those that are in a ready pair.
    """

    def __init__(self, records: Mapping[str, Record], unlisted: Mapping[str, tuple[Record, float]]) -> None:
        self.statuses: dict[tuple[str, str], PairStatus] = {}
        self.listed = RecordIndex()
        self.ready = RecordIndex()
        self._records = records
        self._unlisted = unlisted
        self._next_partner = 0

    def apply_probe(self, status: PairStatus, result: HandoffReport | KvferryError | None, now: float) -> None:
        """Apply a probe's result, schedule the next probe, and adjust the partners of both instances."""
        pair = status.pair
        status.is_probing = False
        if isinstance(result, KvferryError):
            status.retry_seconds = double_delay(status.retry_seconds, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            status.error = result
            status.next_probe = now + status.retry_seconds
        else:
            status.report = result
            status.error = None
            status.retry_seconds = 0.0
            status.next_probe = math.inf
        if pair.is_aggregated:
            status.next_probe = min(status.next_probe, now + _HEALTH_CHECK_SECONDS)
            if not status.error and (instance := self._records.get(pair.decode.name)) and instance.is_paused:
                status.next_probe = min(status.next_probe, now + _PAUSED_CHECK_SECONDS)
        if status.error or status.state is not PairState.READY:  # Most health checks change nothing.
            self._transition(status, _Event.PROBE_FAILED if status.error else _Event.PROBE_OK)
        for side, name in enumerate(pair.key):
            if record := self._records.get(name):
                record.was_probed = True
                if status.error and not pair.decode.standalone:
                    self._ensure_ready_partner(record, side)
        if not status.error and self._is_redundant(pair):
            self.untrack(pair)

    def skip_probe(self, pair: Pair, now: float) -> None:
        if (status := self.statuses.get(pair.key)) and status.pair is pair:
            status.is_probing = False
            status.next_probe = now + _MIN_RETRY_SECONDS

    def fail(self, pair: Pair, error: KvferryError, now: float) -> None:
        """Make a pair suspect after a failed call, tracking it if it was not."""
        if pair.key not in self.statuses and all(name in self._records for name in pair.key):
            self._track(self._records[pair.prefill.name], _PREFILL, self._records[pair.decode.name]).state = PairState.READY
        if status := self.statuses.get(pair.key):
            if status.state is PairState.READY:
                status.error = error
                status.next_probe = now
            self._transition(status, _Event.CALL_FAILED)

    def replace_instance(self, record: Record, instance: Instance) -> None:
        for index, side in product((self.listed, self.ready), _SIDES):
            index.update(record, side, include=False)
        record.instance = instance
        self._reindex(record)

    def add_probe_pairs(self) -> None:
        for (*_, side), formats in self.listed.groups.items():
            for group in formats.values():
                partners = self.listed.find_partners(next(iter(group.values())).instance, side)
                num_wanted = min(_NUM_PROBE_PARTNERS, len(partners))
                for record in group.values():
                    if record.instance.standalone:
                        if record.instance.name not in record.pairs[side]:
                            self._track(record, side, record)
                        continue
                    while len(record.pairs[side].keys() & self._records.keys()) < num_wanted:
                        self._track(record, side, partners[self._next_partner % len(partners)])
                        self._next_partner += 1

    def untrack(self, pair: Pair) -> None:
        prefill, decode = pair.key
        del (
            self.statuses[pair.key],
            self.get_record(prefill).pairs[_PREFILL][decode],
            self.get_record(decode).pairs[_DECODE][prefill],
        )

    def reindex_with_partners(self, record: Record) -> None:
        for name in (record.instance.name, *record.pairs[_PREFILL], *record.pairs[_DECODE]):
            self._reindex(self.get_record(name))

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

    def _ensure_ready_partner(self, record: Record, side: int) -> None:
        """Add a probe with a ready instance if all current partners are down, so that they cannot keep this one out."""
        if not any(self.get_record(name).is_ready for name in record.pairs[side]) and (
            partners := self.ready.find_partners(record.instance, side)
        ):
            self._next_partner += 1
            self._track(record, side, partners[self._next_partner % len(partners)])

    def _is_redundant(self, pair: Pair) -> bool:
        """Return whether a ready pair can be untracked because both instances have enough other evidence of health."""
        if pair.decode.standalone:
            return not pair.is_aggregated
        return all(
            sum(self._check_pairs(self.get_record(name), side)) > _NUM_PROBE_PARTNERS for side, name in enumerate(pair.key)
        )

    def _check_pairs(self, record: Record, side: int) -> Iterator[bool]:
        return (status.state is PairState.READY and self.is_listed(status) for status in record.pairs[side].values())

    def _track(self, record: Record, side: int, partner: Record) -> PairStatus:
        prefill, decode = (record, partner) if side == _PREFILL else (partner, record)
        key = prefill.instance.name, decode.instance.name
        if key not in self.statuses:
            status = PairStatus(Pair(prefill.instance, decode.instance))
            self.statuses[key] = prefill.pairs[_PREFILL][key[_DECODE]] = decode.pairs[_DECODE][key[_PREFILL]] = status
        return self.statuses[key]

    def _transition(self, status: PairStatus, event: _Event) -> None:
        status.state = _TRANSITIONS[status.state, event]
        for name in status.pair.key:
            self._reindex(self.get_record(name))

    def _reindex(self, record: Record) -> None:
        instance = record.instance
        record.is_ready = False
        for side, has_role in enumerate((instance.role.prefills, instance.role.decodes)):
            if has_role:
                own = record.pairs[side].get(instance.name)
                is_down = instance.standalone and (own is None or own.state is not PairState.READY)
                is_ready = not is_down and any(self._check_pairs(record, side))
                record.is_ready |= is_ready
                self.listed.update(record, side, include=instance.name in self._records)
                self.ready.update(record, side, include=is_ready)
