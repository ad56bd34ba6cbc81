"""The instance registry: which instances exist, and which of them probes have shown to work. Pure.

State is linear in the number of instances. Each instance is probed with a few partners, and is ready while one of those pairs
is. Any two ready instances with compatible KV formats may serve together, unless their own pair is tracked and not ready.
A standalone instance is paired with itself instead, and that probe repeats as its health check.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import product

from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport
from kvferry.node import NodeInfo, NodeState
from kvferry.router.blame import HungError, Ledger
from kvferry.router.instances import ANY_MODEL, REFERENCE, SGLANG, Instance, Pair
from kvferry.router.records import Incompatible, PairState, PairStatus, Record, RecordIndex
from kvferry.router.scheduling.probes import take_probes
from kvferry.types import NodeId, Role

__all__ = ["Incompatible", "PairState", "PairStatus", "Record", "Registry"]

_NUM_PROBE_PARTNERS = 4
_HEALTH_CHECK_SECONDS = 2.0
_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS = 0.5, 5.0
# The first cooldown is short, because a health check follows at once.
_MIN_COOLDOWN_SECONDS, _MAX_COOLDOWN_SECONDS = 0.25, 8.0
# The router reports ready once every instance was probed, or this long after the first one became ready.
_STARTUP_SECONDS = 60.0
# How long unlisted instances and models are remembered. Longer than a restart of a worker or of the directory.
_RETENTION_SECONDS = 120.0
# How long after the last change to a model's instances a rollout is assumed to continue.
_ROLLOUT_SECONDS = 60.0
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


class Registry:
    """The router's view of the cluster, updated from listings, probe results and failed calls."""

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.ledger = Ledger()
        self._changed_at: dict[str, float] = {}  # By model.
        self._unlisted: dict[str, tuple[Record, float]] = {}
        self._draining: dict[str, Record] = {}  # Removed instances that still have requests in flight.
        self._listed, self._ready = RecordIndex(), RecordIndex()
        self._pairs: dict[tuple[str, str], PairStatus] = {}
        self._nodes: tuple[NodeInfo, ...] = ()
        self._incarnations: dict[tuple[str, str], int] = {}  # The listing in which each first appeared.
        self._num_listings = 0
        self._next_partner = 0
        self._past_capacity: dict[tuple[str, float], float] = {}  # (model, max tokens) of removed pairs, with the time.
        self._first_ready_at = math.inf
        self._has_started = False

    def set_nodes(self, listing: Iterable[NodeInfo]) -> None:
        """Store the directory's listing, dropping superseded incarnations whose entries have not expired yet."""
        self._num_listings += 1
        known, self._incarnations = self._incarnations, {}
        newest: dict[NodeId, tuple[int, NodeInfo]] = {}
        for node in listing:
            name, _ = key = node.address.node, node.address.incarnation
            order = self._incarnations[key] = known.get(key, self._num_listings)
            if name not in newest or newest[name][0] <= order:
                newest[name] = order, node
        self._nodes = tuple(node for _, node in newest.values())

    def set_instances(self, instances: Sequence[Instance], now: float) -> None:
        """Replace the set of instances, and choose probe partners for those that have too few.

        An instance that vanishes and soon returns unchanged keeps its state, because a restarted directory is empty at first.
        """
        current = {instance.name: instance for instance in instances}
        for name, record in list(self.records.items()):
            if current.get(name) is record.instance:
                continue
            if name in current and record.instance.standalone:
                self.update_instance(current[name], now)
            elif current.get(name) != record.instance:
                self._unlisted[name] = self.records.pop(name), now
                self._reindex_with_partners(record)
        announced = {node.address.node for node in self._nodes}
        for name, (record, since) in list(self._unlisted.items()):
            has_changed = current[name] != record.instance if name in current else record.instance.label in announced
            if has_changed or now - since > _RETENTION_SECONDS:
                self._remove(record, since)
        for order, (name, instance) in enumerate(current.items(), -len(current)):
            if name not in self.records:
                record = self._unlisted.pop(name)[0] if name in self._unlisted else Record(instance, last_chosen=order)
                self.records[name] = record
                self._reindex_with_partners(record)
        self._add_probe_pairs()

    def update_instance(self, instance: Instance, now: float = -math.inf) -> None:
        """Apply a standalone instance's new models or settings without taking it out of service."""
        record = self.records.get(instance.name)
        if record is not None and record.instance != instance:
            before, after = set(record.instance.models), set(instance.models)
            if record.is_ready and ANY_MODEL not in before:
                self.note_change(before ^ after if record.instance.kv_format == instance.kv_format else before | after, now)
            for index, side in product((self._listed, self._ready), _SIDES):
                index.update(record, side, include=False)
            record.instance = instance
            self._reindex(record)

    def note_change(self, models: Iterable[str], now: float) -> None:
        """Record that a working instance has gained, lost or updated models, so that others are likely to follow."""
        self._changed_at |= dict.fromkeys(models, now)

    def is_changing(self, model: str, engine: str, now: float) -> bool:
        """Return whether a change to a model that some instance still lists may be rolling through the fleet."""
        is_recent = now - self._changed_at.get(model, -math.inf) < _ROLLOUT_SECONDS
        return is_recent and any((engine, model, side) in self._listed.groups for side in _SIDES)

    def expire(self, now: float) -> None:
        """Forget instances that have been unlisted for too long, and check whether start-up is over."""
        for record, since in list(self._unlisted.values()):
            if now - since > _RETENTION_SECONDS:
                self._remove(record, since)
        self._draining = {name: record for name, record in self._draining.items() if record.load}
        self._past_capacity = {key: since for key, since in self._past_capacity.items() if now - since <= _RETENTION_SECONDS}
        self._changed_at = {model: at for model, at in self._changed_at.items() if now - at < _ROLLOUT_SECONDS}
        self.ledger.expire(now)
        self._check_started(now)

    def take_due(self, now: float, limit: int) -> list[Pair]:
        """Return the pairs to probe now. Report each result to :meth:`record_probe`."""
        pending = [each for each in self._pairs.values() if each.next_probe <= now and self._is_listed(each)]
        return take_probes(pending, self.records, limit)

    def record_probe(self, pair: Pair, result: HandoffReport | KvferryError | None, now: float) -> bool:
        """Apply a probe's result and return whether it differs from the previous one. Outdated probes are ignored."""
        status = self._pairs.get(pair.key)
        if status is None or status.pair is not pair:
            return False
        before = status.state, str(status.error)
        status.is_probing = False
        if isinstance(result, KvferryError):
            status.retry_seconds = min(2 * status.retry_seconds or _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            status.error, status.next_probe = result, now + status.retry_seconds
        else:
            status.report, status.error, status.retry_seconds, status.next_probe = result, None, 0.0, math.inf
        if pair.is_aggregated:
            status.next_probe = min(status.next_probe, now + _HEALTH_CHECK_SECONDS)
        self._transition(status, _Event.PROBE_FAILED if status.error else _Event.PROBE_OK)
        if status.report and not status.error:  # Unlike a health check, a hand-off has run both engines.
            self.ledger.note_success(pair.key, pair.model)
        for side, name in enumerate(pair.key):
            if record := self.records.get(name):
                record.was_probed = True
                if status.error and not pair.decode.standalone:
                    self._ensure_ready_partner(record, side)
        if not status.error and self._is_redundant(pair):
            self._untrack(pair)
        self._check_started(now)
        return before != (status.state, str(status.error))

    def skip_probe(self, pair: Pair, now: float) -> None:
        """Repeat a probe later that the router itself could not run."""
        if (status := self._pairs.get(pair.key)) and status.pair is pair:
            status.is_probing, status.next_probe = False, now + _MIN_RETRY_SECONDS

    def check_soon(self, name: str) -> None:
        """Probe an instance ahead of any backlog of routine checks."""
        for pairs in self.records[name].pairs if name in self.records else ():
            for status in pairs.values():
                status.next_probe = -math.inf

    def instance_succeeded(self, name: str, now: float) -> None:
        """Reset an instance's backoff. A running cooldown stays, because the output may be older than the failure."""
        if (record := self.records.get(name)) and record.cooldown_until <= now:
            record.cooldown_seconds = 0.0

    def instance_failed(self, name: str, error: KvferryError, now: float) -> None:
        """Take an instance out of service until a probe succeeds.

        A standalone instance gets a health check and a cooldown instead, which doubles until a request succeeds there.
        """
        if name not in self.records and name not in self._unlisted:
            return
        record = self._get(name)
        if not record.instance.standalone:
            for status in [*record.pairs[_PREFILL].values(), *record.pairs[_DECODE].values()]:
                self.pair_failed(status.pair, error, now)
        elif record.cooldown_until <= now:  # Requests that fail together count once.
            is_repeat = record.cooldown_seconds and now - record.cooldown_until < _MAX_COOLDOWN_SECONDS
            record.cooldown_seconds = (
                min(2 * record.cooldown_seconds, _MAX_COOLDOWN_SECONDS) if is_repeat else _MIN_COOLDOWN_SECONDS
            )
            record.cooldown_until = now + record.cooldown_seconds
            self._pairs[name, name].next_probe = -math.inf  # Ahead of any backlog of routine checks.

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        """Start or end an unlimited cooldown. A paused instance stays ready, but only gets requests as a last resort."""
        if (record := self.records.get(name)) and record.is_paused != is_paused:
            record.cooldown_until = math.inf if is_paused else -math.inf

    def pair_failed(self, pair: Pair, error: KvferryError, now: float) -> None:
        """Take a pair out of service until a probe succeeds. Both instances keep serving with other partners."""
        if pair.key not in self._pairs and all(name in self.records for name in pair.key):
            self._track(self.records[pair.prefill.name], _PREFILL, self.records[pair.decode.name]).state = PairState.READY
        if status := self._pairs.get(pair.key):
            if status.state is PairState.READY:
                status.error, status.next_probe = error, now
            self._transition(status, _Event.CALL_FAILED)

    def find_ready(self, model: str, engine: str = REFERENCE) -> Iterator[tuple[Iterable[Record], Iterable[Record]]]:
        """Yield the ready prefill and decode instances of a model for each compatible combination of KV formats."""
        for (ours, prefills), (theirs, decodes) in product(*(self._ready.find(engine, model, side) for side in _SIDES)):
            if not ours.find_mismatch(theirs):
                yield prefills.values(), decodes.values()

    def list_ready(self, model: str, engine: str, side: int) -> list[str]:
        """Return the names of a model's ready prefill (side 0) or decode (side 1) instances."""
        return [name for _, group in self._ready.find(engine, model, side) for name in group]

    def list_hung(self, model: str, engine: str) -> list[str]:
        """Return the names of a model's standalone instances that were ejected for making no progress."""
        names = {name for side in _SIDES for _, group in self._listed.find(engine, model, side) for name in group}
        return [name for name in names if (status := self._pairs.get((name, name))) and isinstance(status.error, HungError)]

    def sample_formats(self, model: str, engine: str = REFERENCE) -> Iterator[Instance]:
        """Yield one ready instance per KV format, for each side that has more than one instance to choose from."""
        for groups in (self._ready.find(engine, model, side) for side in _SIDES):
            if sum(len(group) for _, group in groups) > 1:
                yield from (next(iter(group.values())).instance for _, group in groups)

    def find_standalone(self, model: str, engine: str) -> list[Record]:
        """Return the standalone decode instances of a model, ready or not. For an unknown model, return all of them."""
        is_known = (model and self.serves(model, engine)) or self.is_away(model)
        groups = [group for _, group in self._listed.find(engine, model, _DECODE)] if is_known else [self.records]
        records = (each for group in groups for each in group.values() if each.instance.kv_format.engine == engine)
        return [each for each in records if each.instance.standalone and each.instance.role.decodes]

    def is_away(self, model: str) -> bool:
        """Return whether a standalone decode instance of the model has vanished from the directory and may return."""
        instances = (record.instance for record, _ in self._unlisted.values())
        return any(each.standalone and each.role.decodes and model in each.models for each in instances)

    def serves(self, model: str, engine: str) -> bool:
        """Return whether a decode instance lists this exact model name."""
        return (engine, model, _DECODE) in self._listed.groups

    def get_load(self, name: str) -> int:
        """Return this router's requests in flight at an instance, which may be draining."""
        record = self.records.get(name) or self._draining.get(name)
        return record.load if record else 0

    def is_blocked(self, key: tuple[str, str]) -> bool:
        status = self._pairs.get(key)
        return status is not None and status.state is not PairState.READY

    def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the newest incarnation of each announced daemon."""
        return self._nodes

    def statuses(self) -> list[PairStatus]:
        """Return the tracked pairs of listed instances."""
        return [status for status in self._pairs.values() if self._is_listed(status)]

    def incompatible(self) -> list[Incompatible]:
        """Return one example pair for each instance and each KV format of its model that it cannot work with."""
        found: dict[tuple[str, str], Incompatible] = {}
        for engine, model in [(engine, model) for engine, model, side in self._listed.groups if side == _DECODE]:
            for (ours, prefills), (theirs, decodes) in product(*(self._listed.find(engine, model, side) for side in _SIDES)):
                if ours.find_mismatch(theirs):
                    for one, other in (*product(prefills, list(decodes)[:1]), *product(list(prefills)[:1], decodes)):
                        what = f"prefill instance {one} and decode instance {other} are incompatible"
                        if error := ours.find_mismatch(theirs, what):
                            found[one, other] = Incompatible(prefills[one].instance, decodes[other].instance, error)
        return list(found.values())

    def is_ready(self) -> bool:
        """Return whether start-up is over and some request can be served."""
        return self._has_started and any(
            side == _DECODE and (engine != SGLANG or any(self.find_ready(model, engine)))  # SGLang always needs a pair.
            for engine, model, side in self._ready.groups
        )

    def is_directory_only(self) -> bool:
        """Return whether only KV stores are registered, whose engines are behind another router."""
        return not self.records and {node.worker.role for node in self._nodes if node.worker} == {Role.STORE}

    def find_starting_nodes(self) -> list[NodeInfo]:
        """Return the daemons whose worker has yet to attach. Those of statically configured instances may never report one."""
        if any(record.instance.node is None for record in self.records.values()):
            return []
        return [node for node in self._nodes if node.state is NodeState.STARTING and not node.sidecar]

    def max_tokens(self, model: str) -> float | None:
        """Return the largest capacity among current and recent pairs that completed a hand-off probe, or None if none did."""
        current = [each.pair.max_tokens for each in self._pairs.values() if each.report and each.pair.model == model]
        return max([*current, *(tokens for name, tokens in self._past_capacity if name == model)], default=None)

    def check_invariants(self) -> None:
        """Raise AssertionError if the indexes disagree with the pair table."""
        ready = {name for status in self.statuses() if status.state is PairState.READY for name in status.pair.key}
        indexed = {name for formats in self._ready.groups.values() for group in formats.values() for name in group}
        if not ready == indexed == {name for name, record in self.records.items() if record.is_ready}:
            raise AssertionError(f"{ready} are in ready pairs, but {indexed} are indexed as ready")
        for key, status in self._pairs.items():
            if any(self._get(key[side]).pairs[side].get(key[1 - side]) is not status for side in _SIDES):
                raise AssertionError(f"{status.pair} is not linked from its instances")

    def _get(self, name: str) -> Record:
        return self.records.get(name) or self._unlisted[name][0]

    def _is_listed(self, status: PairStatus) -> bool:
        return status.pair.prefill.name in self.records and status.pair.decode.name in self.records

    def _add_probe_pairs(self) -> None:
        for (*_, side), formats in self._listed.groups.items():
            for group in formats.values():
                partners = self._listed.find_partners(next(iter(group.values())).instance, side)
                num_wanted = min(_NUM_PROBE_PARTNERS, len(partners))
                for record in group.values():
                    if record.instance.standalone:
                        if record.instance.name not in record.pairs[side]:
                            self._track(record, side, record)
                        continue
                    while len(record.pairs[side].keys() & self.records.keys()) < num_wanted:
                        self._track(record, side, partners[self._next_partner % len(partners)])
                        self._next_partner += 1

    def _ensure_ready_partner(self, record: Record, side: int) -> None:
        """Add a probe with a ready instance if all current partners are down, so that they cannot keep this one out."""
        if not any(self._get(name).is_ready for name in record.pairs[side]) and (
            partners := self._ready.find_partners(record.instance, side)
        ):
            self._next_partner += 1
            self._track(record, side, partners[self._next_partner % len(partners)])

    def _is_redundant(self, pair: Pair) -> bool:
        """Return whether a ready pair can be untracked because both instances have enough other evidence of health."""
        if pair.decode.standalone:
            return not pair.is_aggregated
        return all(sum(self._check_pairs(self._get(name), side)) > _NUM_PROBE_PARTNERS for side, name in enumerate(pair.key))

    def _check_pairs(self, record: Record, side: int) -> Iterator[bool]:
        return (status.state is PairState.READY and self._is_listed(status) for status in record.pairs[side].values())

    def _track(self, record: Record, side: int, partner: Record) -> PairStatus:
        prefill, decode = (record, partner) if side == _PREFILL else (partner, record)
        key = prefill.instance.name, decode.instance.name
        if key not in self._pairs:
            status = PairStatus(Pair(prefill.instance, decode.instance))
            self._pairs[key] = prefill.pairs[_PREFILL][key[_DECODE]] = decode.pairs[_DECODE][key[_PREFILL]] = status
        return self._pairs[key]

    def _untrack(self, pair: Pair) -> None:
        prefill, decode = pair.key
        del self._pairs[pair.key], self._get(prefill).pairs[_PREFILL][decode], self._get(decode).pairs[_DECODE][prefill]

    def _remove(self, record: Record, since: float) -> None:
        for pairs in record.pairs:
            for status in list(pairs.values()):
                if status.report:
                    key = status.pair.model, status.pair.max_tokens
                    self._past_capacity[key] = max(since, self._past_capacity.get(key, since))
                self._untrack(status.pair)
        self._draining[record.instance.name] = self._unlisted.pop(record.instance.name)[0]

    def _transition(self, status: PairStatus, event: _Event) -> None:
        status.state = _TRANSITIONS[status.state, event]
        for name in status.pair.key:
            self._reindex(self._get(name))

    def _reindex_with_partners(self, record: Record) -> None:
        for name in (record.instance.name, *record.pairs[_PREFILL], *record.pairs[_DECODE]):
            self._reindex(self._get(name))

    def _reindex(self, record: Record) -> None:
        instance, record.is_ready = record.instance, False
        for side, has_role in enumerate((instance.role.prefills, instance.role.decodes)):
            if has_role:
                own = record.pairs[side].get(instance.name)
                is_down = instance.standalone and (own is None or own.state is not PairState.READY)
                is_ready = not is_down and any(self._check_pairs(record, side))
                record.is_ready |= is_ready
                self._listed.update(record, side, include=instance.name in self.records)
                self._ready.update(record, side, include=is_ready)

    def _check_started(self, now: float) -> None:
        if not self._has_started and self._ready.groups:
            self._first_ready_at = min(self._first_ready_at, now)
            all_probed = all(record.was_probed or not any(record.pairs) for record in reversed(self.records.values()))
            self._has_started = (all_probed and not self.find_starting_nodes()) or now - self._first_ready_at >= _STARTUP_SECONDS
