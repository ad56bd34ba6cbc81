"""Remembers the names that the fleet has served, so that a model without instances is unavailable rather than unknown.

Neither a drain nor a long absence shows that a model is retired: evicted pods drain too, and a pool may be scaled to zero. So a
name stays until an operator deletes it, or until its own instances unload it. Routers share the names through the directory.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from kvferry.common.values import format_count
from kvferry.errors import InvalidRequestError, NoWorkersError, Stage, UnknownModelError, Where
from kvferry.node import NodeState
from kvferry.router.fleet.instances import ANY_MODEL
from kvferry.router.fleet.model_claims import ModelClaims
from kvferry.router.fleet.records import KnownModel
from kvferry.router.fleet.refusals import explain_with_refusal
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import DAY, SharedState
from kvferry.types import NodeId

_KEPT_SECONDS = 3650 * DAY  # Every shared entry needs an expiry.
_UNLOADED_SECONDS = DAY
_MAX_NAMES = 16_384
_MAX_SHOWN_CHARS = 200
# Sidecars announce themselves every 2 s, so a new directory lists all of them this long after the first.
_ANNOUNCE_SECONDS = 3.0
# An engine that has not attached to its sidecar by then is not merely loading.
_LOADING_SECONDS = 1800.0


class Catalog:
    """Maintains ``registry.known_models``."""

    def __init__(self, shared: SharedState, registry: Registry) -> None:
        self._registry = registry
        self._topic = shared.add_topic("models", KnownModel, _KEPT_SECONDS, _MAX_NAMES)
        self._topic.on_receive = self._note_received
        self._expected: dict[str, KnownModel] = {}
        self._bases: set[str] = set()
        self._is_outdated = False
        self._has_inherited = False  # Whether flags or earlier routers have named the fleet's models.
        self._first_node_at = math.inf
        self._loading: set[NodeId] = set()  # The sidecars that have had no engine since the router started.
        self._claims = ModelClaims(shared, self._list_claimed)
        shared.subscribers.append(self._publish)

    def expect(self, names: Collection[str], engine: str) -> None:
        """Add the names of ``--expected-models`` and ``--scale-to-zero``."""
        self._expected = {name: KnownModel(engine, name) for name in names}
        self._has_inherited |= bool(names)
        self._is_outdated = True
        self._publish()

    def note_models(self, engine: str, names: Sequence[str], previous: Sequence[str]) -> None:
        """Apply an instance's model list, which starts with its base model, after the registry has applied it."""
        base = names[0]
        if base == ANY_MODEL:
            return
        for name in names:
            known = self._topic.get(name)
            is_new = known is None or known.is_unloaded
            if is_new or (known and known.base != base and not self._registry.has_instances(known.base)):
                self._topic.put(name, KnownModel(engine, base))
                self._is_outdated = True
        # With another base model, this is a new pod at the address of an old one.
        dropped = set(previous).difference(names) if previous[0] == base else ()
        for name in dropped:
            if not self._registry.has_instances(name):
                self._topic.put(name, KnownModel(engine, base, is_unloaded=True), seconds=_UNLOADED_SECONDS)
                self._is_outdated = True
        self._publish()

    def note_nodes(self, now: float) -> None:
        """Follow the sidecars in the registry that were still waiting for their engines when the router started."""
        nodes = self._registry.nodes()
        if nodes:
            self._first_node_at = min(self._first_node_at, now)
        is_early = now < self._first_node_at + _ANNOUNCE_SECONDS
        if is_early or self._loading:
            empty = (each for each in nodes if each.state is NodeState.STARTING and not (each.sidecar or each.engine))
            names = {each.address.node for each in empty}
            self._loading = names if is_early else names & self._loading

    def get_settling_seconds(self, now: float) -> float:
        """Return how long a request for an unknown name should wait, because running sidecars may not be listed yet."""
        if self._has_inherited or self._first_node_at == math.inf:
            return 0.0
        return max(0.0, self._first_node_at + _ANNOUNCE_SECONDS - now)

    def find_unidentified(self, now: float) -> str | None:
        """Return an instance that may turn out to serve a model of which this router has had no way to learn."""
        if self._has_inherited:
            return None
        if self._registry.has_instances(ANY_MODEL):
            for record in self._registry.records.values():
                if ANY_MODEL in record.instance.models and record.instance.role.decodes and not record.is_ready:
                    return record.instance.label
        if self._loading and now < self._first_node_at + _LOADING_SECONDS and self._registry.find_starting_nodes():
            return min(self._loading)
        return None

    def find_only_model(self) -> str | None:
        """Return the fleet's base model if there is exactly one, counting those that are absent."""
        bases = self._list_bases()
        return bases[0] if len(bases) == 1 else None

    def forget(self, name: str) -> None:
        """Forget a retired name, and the absent aliases and adapters of a base model.

        Raises:
            UnknownModelError: The name is not known.
            InvalidRequestError: An instance or a flag of any router still has it.
        """
        registry = self._registry
        num_claims = self._claims.count_others(name)
        if not name or not (num_claims or registry.is_known_model(name)):
            raise self.explain_unknown(name)
        if registry.has_instances(name):
            hint = "Unload an adapter instead. For a base model, stop them and remove them from any --prefill and --decode."
            raise InvalidRequestError(f"model {name!r} still has instances", hint=hint, field="model")
        if name in self._expected:
            what = f"model {name!r} is in --expected-models or --scale-to-zero"
            raise InvalidRequestError(what, hint="Remove it there first.", field="model")
        if num_claims:
            raise InvalidRequestError(
                f"model {name!r} is still configured on {format_count(num_claims, 'other router')}",
                hint="Restart every router without it in --prefill, --decode, --expected-models and --scale-to-zero.",
                field="model",
            )
        for each, known in self._topic.read().items():
            if name in (each, known.base) and not registry.has_instances(each):
                self._topic.remove(each)
        registry.stop_awaiting(name)
        self._is_outdated = True
        self._publish()

    def explain_absence(self, name: str) -> NoWorkersError:
        base = self._registry.known_models[name].base
        if self._registry.has_instances(name):
            why = "only prefill instances list it"
        elif self._topic.get(name) is None:
            why = "it is in --expected-models, but no instance has listed it yet"
        elif base != name:
            why = f"all instances of {base!r} that served it have left"
        else:
            why = "all instances that served it have left"
        why = explain_with_refusal(self._registry.nodes(), why)
        hint = f"Retry later. If it is retired, an operator can remove it with DELETE /v1/models/{name}."
        return NoWorkersError(f"model {name!r} has no decode instance", where=Where(stage=Stage.ADMISSION), why=why, hint=hint)

    def explain_unknown(self, name: str) -> UnknownModelError:
        bases = self._list_bases()
        why = f"the router knows {len(bases)} models, so the name must be exact" if len(bases) > 1 else ""
        what = f"model: {name[:_MAX_SHOWN_CHARS]!r} does not exist"
        return UnknownModelError(what, why=why, hint="See /v1/models.", field="model")

    def _list_claimed(self) -> set[str]:
        return self._registry.collect_model_names().union(self._expected)

    def _list_bases(self) -> list[str]:
        listed = {record.instance.models[0] for record in self._registry.records.values()}
        return sorted((self._bases | listed) - {ANY_MODEL})

    def _note_received(self, name: str, replaced: KnownModel | None) -> None:
        if replaced and self._topic.get(name) is None:
            if name in self._expected or self._registry.has_instances(name):  # The other router has missed this one's claim.
                self._topic.put(name, KnownModel(replaced.engine, replaced.base))
            else:
                self._registry.stop_awaiting(name)
        self._has_inherited |= not self._registry.known_models
        self._is_outdated = True

    def _publish(self) -> None:
        if self._is_outdated:
            self._is_outdated = False
            known = self._expected | self._topic.read()
            self._registry.known_models = known
            self._bases = {each.base for each in known.values() if not each.is_unloaded}
