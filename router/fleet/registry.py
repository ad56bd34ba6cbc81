"""The instance registry: which instances exist, and which of them probes have shown to work. Pure.

:mod:`kvferry.router.fleet.pairs` decides which pairs are probed, and when an instance counts as ready.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product

from kvferry.common.backoff import double_delay
from kvferry.common.protocol.generation import REFERENCE
from kvferry.errors import FingerprintMismatchError, KvferryError
from kvferry.node import NodeInfo, NodeState
from kvferry.router.fleet.blame import HungError, Ledger
from kvferry.router.fleet.instances import ANY_MODEL, SGLANG, VLLM, Instance, KvFormat, Pair
from kvferry.router.fleet.name_clashes import NameClashes
from kvferry.router.fleet.pairs import PairTable
from kvferry.router.fleet.records import Incompatible, KnownModel, PairState, PairStatus, Record
from kvferry.router.fleet.stalled_links import StalledLinks
from kvferry.types import NodeAddress, NodeId, Role

# The first cooldown is short, because a health check follows at once.
_MIN_COOLDOWN_SECONDS = 0.25
_MAX_COOLDOWN_SECONDS = 8.0
# The router reports ready once every instance was probed, or this long after the first one became ready.
_STARTUP_SECONDS = 60.0
# How long unlisted instances and models are remembered. Longer than a restart of an engine or of the directory.
_RETENTION_SECONDS = 120.0
# How long after the last change to a model's instances a rollout is assumed to continue.
_ROLLOUT_SECONDS = 60.0
_INCOMPATIBLE = "prefill instance {} and decode instance {} are incompatible"
_PREFILL, _DECODE = _SIDES = (0, 1)


class Registry:
    """The router's view of the cluster, updated from listings, probe results and failed calls."""

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.ledger = Ledger()
        self.withdrawn: set[str] = set()  # Faulty instances, which are not even a last resort.
        self.outdated: dict[str, str] = {}  # Why an instance's weights keep it from serving. It then counts as paused.
        self._paused: set[str] = set()  # The instances whose engines are paused.
        self.stalled_links = StalledLinks()
        self.name_clashes = NameClashes()
        self.superseded: list[NodeInfo] = []  # Listed nodes that a newer one of their name hides.
        self.known_models: Mapping[str, KnownModel] = {}  # The catalog keeps this current.
        self._changed_at: dict[str, float] = {}  # By model.
        self._unlisted: dict[str, tuple[Record, float]] = {}
        self._draining: dict[str, Record] = {}  # Removed instances that still have requests in flight.
        self._table = PairTable(self.records, self._unlisted)
        self._nodes: tuple[NodeInfo, ...] = ()
        self._newest: dict[NodeId, NodeInfo] = {}
        # The listing in which each incarnation first appeared, if several share a name.
        self._incarnations: dict[NodeAddress, int] = {}
        self._num_listings = 0
        self._first_ready_at = math.inf
        self._has_started = False

    def set_nodes(self, listing: Iterable[NodeInfo]) -> None:
        """Store the directory's listing, dropping superseded incarnations whose entries have not expired yet."""
        self._num_listings += 1
        newest: dict[NodeId, NodeInfo] = {}
        rivals: dict[NodeId, list[NodeInfo]] = {}
        for node in listing:
            if (first := newest.setdefault(node.address.node, node)) is not node:
                rivals.setdefault(node.address.node, [first]).append(node)
        known = self._incarnations
        self._incarnations = {}
        self.superseded = []
        for name, nodes in rivals.items():
            if name in self._newest:
                known.setdefault(self._newest[name].address, 0)
            for node in nodes:
                self._incarnations[node.address] = known.get(node.address, self._num_listings)
            newest[name] = max(reversed(nodes), key=lambda node: self._incarnations[node.address])
            self.superseded += [node for node in nodes if node is not newest[name]]
        self._newest = newest
        self._nodes = tuple(newest.values())
        self.stalled_links = StalledLinks(self._nodes)

    def get_nodes_by_name(self) -> Mapping[NodeId, NodeInfo]:
        """Return :meth:`nodes` as a mapping, which later listings do not change."""
        return self._newest

    def set_instances(self, instances: Sequence[Instance], now: float) -> None:
        """Replace the set of instances.

        An instance that vanishes and soon returns unchanged keeps its state, because a restarted directory is empty at first.
        """
        current = {instance.name: instance for instance in instances}
        for name, record in list(self.records.items()):
            if name in current:
                self.update_instance(current[name], now)
            else:
                self._unlisted[name] = self.records.pop(name), now
                self._table.reindex(record)
        for name, (record, since) in list(self._unlisted.items()):
            has_changed = current[name] != record.instance if name in current else record.instance.label in self._newest
            if has_changed or now - since > _RETENTION_SECONDS:
                self._remove(record)
        for order, (name, instance) in enumerate(current.items(), -len(current)):
            if name not in self.records:
                record = self._unlisted.pop(name)[0] if name in self._unlisted else Record(instance, last_chosen=order)
                self.records[name] = record
                self._apply_pause(name)
                self._table.track(record, record)
                self._table.reindex(record)

    def update_instance(self, instance: Instance, now: float = -math.inf) -> None:
        """Apply an instance's new models or settings without taking it out of service."""
        record = self.records.get(instance.name)
        if record is not None and record.instance is not instance and record.instance != instance:
            before = set(record.instance.models)
            after = set(instance.models)
            if record.is_ready and ANY_MODEL not in before:
                self.note_change(before ^ after if record.instance.kv_format == instance.kv_format else before | after, now)
            self._table.replace_instance(record, instance)

    def note_change(self, models: Iterable[str], now: float) -> None:
        """Record that a working instance has gained, lost or updated models, so that others are likely to follow."""
        self._changed_at |= dict.fromkeys(models, now)

    def is_changing(self, model: str, engine: str, now: float) -> bool:
        """Return whether a change to a model that some instance still lists may be rolling through the fleet."""
        is_recent = now - self._changed_at.get(model, -math.inf) < _ROLLOUT_SECONDS
        return is_recent and any((engine, model, side) in self._table.listed.groups for side in _SIDES)

    def expire(self, now: float) -> None:
        """Forget instances that have been unlisted for too long, and check whether start-up is over."""
        for record, since in list(self._unlisted.values()):
            if now - since > _RETENTION_SECONDS:
                self._remove(record)
        self._draining = {name: record for name, record in self._draining.items() if record.load}
        self._changed_at = {model: at for model, at in self._changed_at.items() if now - at < _ROLLOUT_SECONDS}
        self.ledger.expire(now)
        self._check_started(now)

    def take_due(self, now: float) -> list[Pair]:
        """Return the pairs to probe now. Report each result to :meth:`record_probe`."""
        return self._table.take_due(now)

    def record_probe(self, pair: Pair, error: KvferryError | None, now: float) -> bool:
        """Apply a probe's result and return whether it differs from the previous one. Outdated probes are ignored."""
        status = self._table.statuses.get(pair.key)
        if status is None or status.pair is not pair:
            return False
        before = status.state, str(status.error)
        self._table.apply_probe(status, error, now)
        self._check_started(now)
        return before != (status.state, str(status.error))

    def skip_probe(self, pair: Pair, now: float) -> None:
        """Repeat a probe later that the router itself could not run."""
        self._table.skip_probe(pair, now)

    def check_soon(self, name: str) -> None:
        """Probe an instance ahead of any backlog of routine checks."""
        for pairs in self.records[name].pairs if name in self.records else ():
            for status in pairs.values():
                status.next_probe = -math.inf

    def instance_succeeded(self, name: str, now: float) -> None:
        """Reset an instance's backoff. A running cooldown stays, because the output may be older than the failure."""
        if (record := self.records.get(name)) and record.cooldown_until <= now:
            record.cooldown_seconds = 0.0

    def instance_failed(self, name: str, now: float) -> None:
        """Give an instance a health check and a cooldown, which doubles until a request succeeds there."""
        if name not in self.records and name not in self._unlisted:
            return
        record = self._table.get_record(name)
        if record.cooldown_until <= now:  # Requests that fail together count once.
            is_repeat = record.cooldown_seconds and now - record.cooldown_until < _MAX_COOLDOWN_SECONDS
            record.cooldown_seconds = double_delay(
                record.cooldown_seconds if is_repeat else 0, _MIN_COOLDOWN_SECONDS, _MAX_COOLDOWN_SECONDS
            )
            record.cooldown_until = now + record.cooldown_seconds
            self._table.statuses[name, name].next_probe = -math.inf  # Probe it ahead of any backlog of routine checks.

    def withdraw(self, name: str, error: KvferryError, now: float) -> None:
        """Take an instance out of service at once. Its health checks must fail while it is in ``withdrawn``."""
        self.withdrawn.add(name)
        status = self._table.statuses.get((name, name))
        if status is not None and status.state is PairState.READY:
            self._table.apply_probe(status, error, now)

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        """Start or end an unlimited cooldown. A paused instance stays ready, but gets no prompts."""
        (self._paused.add if is_paused else self._paused.discard)(name)
        self._apply_pause(name)

    def is_engine_paused(self, name: str) -> bool:
        """Return whether an instance itself is paused, and not merely outdated."""
        return name in self._paused

    def set_outdated(self, name: str, cause: str) -> None:
        """Treat an instance as paused because of its weights, until the cause is empty."""
        if cause:
            self.outdated[name] = cause
        else:
            self.outdated.pop(name, None)
        self._apply_pause(name)

    def list_paused(self, model: str, engine: str) -> list[Record]:
        """Return a model's ready instances that are paused or outdated."""
        names = {name for side in _SIDES for name in self.list_ready(model, engine, side)}
        return [self.records[name] for name in sorted(names) if self.records[name].is_paused]

    def pair_failed(self, pair: Pair, error: KvferryError, now: float) -> None:
        """Take a pair out of service until a probe succeeds. Both instances keep serving with other partners."""
        self._table.fail(pair, error, now)

    def find_ready(self, model: str, engine: str = REFERENCE) -> Iterator[tuple[Iterable[Record], Iterable[Record]]]:
        """Yield the ready prefill and decode instances of a model for each compatible combination of KV formats."""
        return iter(self._table.ready.find_classes(engine, model))

    def list_ready(self, model: str, engine: str, side: int) -> list[str]:
        """Return the names of a model's ready prefill (side 0) or decode (side 1) instances."""
        return [name for _, group in self._table.ready.find(engine, model, side) for name in group]

    def list_hung(self, model: str, engine: str) -> list[str]:
        """Return the names of a model's instances that were ejected for making no progress."""
        names = {name for side in _SIDES for _, group in self._table.listed.find(engine, model, side) for name in group}
        return [
            name for name in names if (status := self._table.statuses.get((name, name))) and isinstance(status.error, HungError)
        ]

    def find_decodes(self, model: str, engine: str) -> list[Record]:
        """Return the decode instances of a model, ready or not. For an unknown model, return all of them."""
        is_known = (model and self.serves(model, engine)) or self.is_away(model) or self.is_absent(model)
        groups = [group for _, group in self._table.listed.find(engine, model, _DECODE)] if is_known else [self.records]
        records = (each for group in groups for each in group.values() if each.instance.kv_format.engine == engine)
        decodes = [each for each in records if each.instance.role.decodes]
        return [each for each in decodes if each.instance.name not in self.withdrawn] if self.withdrawn else decodes

    def is_away(self, model: str) -> bool:
        """Return whether a decode instance of the model has vanished from the directory and may return."""
        instances = (record.instance for record, _ in self._unlisted.values())
        return any(each.role.decodes and model in each.models for each in instances)

    def stop_awaiting(self, model: str) -> None:
        """Forget the vanished instances of a model that is retired."""
        for record, _ in list(self._unlisted.values()):
            if model in record.instance.models:
                self._remove(record)

    def is_absent(self, model: str) -> bool:
        """Return whether a model, alias or adapter is expected to be served, but no decode instance lists it."""
        known = self.known_models.get(model)
        if known is None or known.is_unloaded:
            return False
        return not any(self.serves(model, engine) for engine in (VLLM, SGLANG, REFERENCE))

    def is_known_model(self, model: str) -> bool:
        """Return whether any instance lists a name, or is remembered to have listed it."""
        return model in self.known_models or self.has_instances(model)

    def has_instances(self, model: str) -> bool:
        """Return whether an instance of any engine and role lists this exact name."""
        return any((engine, model, side) in self._table.listed.groups for engine in (VLLM, SGLANG, REFERENCE) for side in _SIDES)

    def collect_model_names(self) -> set[str]:
        """Return the names for which :meth:`has_instances` is true."""
        return {model for _, model, _ in self._table.listed.groups}

    def list_absent_models(self) -> list[tuple[str, str]]:
        """Return the engine and the name of each model, alias and adapter that :meth:`is_absent`."""
        return sorted((known.engine, name) for name, known in self.known_models.items() if self.is_absent(name))

    def serves(self, model: str, engine: str) -> bool:
        """Return whether a decode instance lists this exact model name."""
        return (engine, model, _DECODE) in self._table.listed.groups

    def list_models(self) -> list[tuple[str, str]]:
        """Return the engine and the name of each model that an instance lists."""
        return sorted({(engine, model) for engine, model, _ in self._table.listed.groups})

    def is_listed(self, model: str, engine: str, side: int) -> bool:
        """Return whether a model has a prefill (side 0) or decode (side 1) instance, ready or not."""
        return bool(self._table.listed.find(engine, model, side))

    def get_load(self, name: str) -> int:
        """Return this router's requests in flight at an instance, which may be draining."""
        record = self.records.get(name) or self._draining.get(name)
        return record.load - record.num_mirrored if record else 0

    def list_with_draining(self) -> list[Record]:
        """Return the listed instances, after those that have left but still have requests."""
        return [*self._draining.values(), *self.records.values()]

    def is_blocked(self, key: tuple[str, str]) -> bool:
        if self.stalled_links:
            prefill, decode = map(self.records.get, key)
            if prefill and decode and self.stalled_links.separates(prefill.instance, decode.instance):
                return True
        status = self._table.statuses.get(key)
        return status is not None and status.state is not PairState.READY

    def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the newest incarnation of each announced daemon."""
        return self._nodes

    def statuses(self) -> list[PairStatus]:
        """Return the tracked pairs of listed instances."""
        return [status for status in self._table.statuses.values() if self._table.is_listed(status)]

    def incompatible(self) -> list[Incompatible]:
        """Return one example pair for each instance and each KV format of its model that it cannot work with."""
        found: dict[tuple[str, str], Incompatible] = {}
        for engine, model in [(engine, model) for engine, model, side in self._table.listed.groups if side == _DECODE]:
            for (ours, prefills), (theirs, decodes) in product(
                *(self._table.listed.find_pairable(engine, model, side) for side in _SIDES)
            ):
                if ours.find_mismatch(theirs):
                    for one, other in (*product(prefills, list(decodes)[:1]), *product(list(prefills)[:1], decodes)):
                        if error := ours.find_mismatch(theirs, _INCOMPATIBLE.format(one, other)):
                            found[one, other] = Incompatible(prefills[one].instance, decodes[other].instance, error)
        return list(found.values())

    def find_lasting_mismatch(self, model: str, engine: str, excluded: Collection[str]) -> KvferryError | None:
        """Return how a model's live prefill and decode instances differ, if only a restart can make any two of them compatible.

        An instance is live if it is ready, in a long step or updating its weights, and is not ``excluded``.
        """
        error = None
        prefills, decodes = (self._sample_live(model, engine, side, excluded) for side in _SIDES)
        if any(each.is_local for each in decodes):
            return None
        for (ours, one), (theirs, other) in product(prefills.items(), decodes.items()):
            if not (error := ours.find_mismatch(theirs, _INCOMPATIBLE.format(one, other))):
                break
        return error

    def is_ready(self) -> bool:
        """Return whether start-up is over and some request can be served."""
        return self._has_started and self.can_serve()

    def can_serve(self) -> bool:
        return any(
            side == _DECODE and (engine == VLLM or self._has_pair(model, engine))  # The others always need a pair.
            for engine, model, side in self._table.ready.groups
        )

    def can_serve_model(self, model: str) -> bool:
        """Return whether ready instances can serve a model, or any model if the name is empty."""
        if not model:
            return self.can_serve()
        has_pair = any(self._has_pair(model, engine) for engine in (SGLANG, REFERENCE))
        return has_pair or bool(self.list_ready(model, VLLM, _DECODE))

    def is_directory_only(self) -> bool:
        """Return whether only KV stores and engines without a URL are registered, so another router carries the traffic."""
        if self.records:
            return False
        # A sidecar's pools enter and leave the directory separately, and only the primary one shows whether it has an engine.
        complete = [node for node in self._nodes if not node.sidecar or node.sidecar in self._newest]
        roles = {node.worker.role for node in complete if node.worker}
        return roles == {Role.STORE} or any(node.engine and not node.engine.url for node in self._nodes)

    def find_starting_nodes(self) -> list[NodeInfo]:
        """Return the daemons whose worker has yet to attach. Those of statically configured instances may never report one."""
        if any(record.instance.node is None for record in self.records.values()):
            return []
        return [node for node in self._nodes if node.state is NodeState.STARTING and not node.sidecar]

    def check_invariants(self) -> None:
        """Raise AssertionError if the indexes disagree with the pair table."""
        self._table.check_invariants()

    def _has_pair(self, model: str, engine: str) -> bool:
        """Return whether a model has a ready pair, or lacks one only while instances are paused for a weight update."""
        if any(self.find_ready(model, engine)):
            return True
        return bool(self.list_ready(model, engine, _PREFILL) and self.list_paused(model, engine))

    def _apply_pause(self, name: str) -> None:
        is_paused = name in self._paused or name in self.outdated
        if (record := self.records.get(name)) and record.is_paused != is_paused:
            record.cooldown_until = math.inf if is_paused else -math.inf

    def _sample_live(self, model: str, engine: str, side: int, excluded: Collection[str]) -> dict[KvFormat, str]:
        """Return the name of one live instance for each KV format, without the weight version, which changes at run time."""

        def is_live(name: str) -> bool:
            status = self._table.statuses.get((name, name))
            return self.records[name].is_ready or bool(status and isinstance(status.error, HungError | FingerprintMismatchError))

        return {
            replace(kv_format, settings=tuple(each for each in kv_format.settings if each[0] != "weight_version")): name
            for kv_format, group in self._table.listed.find(engine, model, side)
            if (name := next((each for each in group if each not in excluded and is_live(each)), None))
        }

    def _remove(self, record: Record) -> None:
        for pairs in record.pairs:
            for status in list(pairs.values()):
                self._table.untrack(status.pair)
        self._draining[record.instance.name] = self._unlisted.pop(record.instance.name)[0]

    def _check_started(self, now: float) -> None:
        if not self._has_started and self._table.ready.groups:
            self._first_ready_at = min(self._first_ready_at, now)
            all_probed = all(record.was_probed for record in reversed(self.records.values()))
            self._has_started = (all_probed and not self.find_starting_nodes()) or now - self._first_ready_at >= _STARTUP_SECONDS
