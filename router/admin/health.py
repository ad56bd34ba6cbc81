"""Follows each instance's state in the registry, reports changes as events, and remembers instances that have vanished."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from msgspec import Struct

from kvferry.clock import Clock
from kvferry.common.redact import redact
from kvferry.errors import KvferryError
from kvferry.node import RDMA_REQUIRED, NodeInfo
from kvferry.router.admin.events import EventLog
from kvferry.router.backends.proxy.http.session import is_connection_refused
from kvferry.router.fleet.instances import Instance, KvFormat
from kvferry.router.fleet.loading import Loading
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.refusals import describe_refusal
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SharedState
from kvferry.types import Role

_GONE_SECONDS = 600.0
_MAX_GONE = 4096
_GONE_CAUSE = "its sidecar has left the directory"
_STATES = {
    "ready": ("info", "is ready"),
    "draining": ("warning", "is draining"),
    "paused": ("warning", "is paused"),
    "not_ready": ("warning", "is not ready"),
    "no_engine": ("error", "has no engine"),
    "unreachable": ("error", "is unreachable"),
    "gone": ("error", "is gone"),
}


def get_severity(state: str) -> str:
    return _STATES[state][0]


def describe_state(name: str, state: str, cause: str) -> str:
    return f"{name} {_STATES[state][1]}" + (f": {cause}" if cause else "")


def describe_rejected_key(record: Record) -> str:
    return f"{record.instance.label} rejects the key in --engine-api-key-file; it must equal the engine's --api-key"


def describe_store_error(node: NodeInfo) -> str:
    return f"{node.address.node} cannot use the KV store that --store-bytes asks for: {redact(node.store_error)}"


def list_node_warnings(node: NodeInfo) -> list[str]:
    """Return the problems that a sidecar announces."""
    warnings = [describe_store_error(node)] if node.store_error else []
    if node.attach_error:
        warnings.append(describe_refusal(node))
    if node.loop_error:
        warnings.append(f"In the sidecar {node.address.node}, {node.loop_error}")
    if node.memory_error:
        warnings.append(f"In the sidecar {node.address.node}, {redact(node.memory_error)}")
    if node.rdma_error.startswith(RDMA_REQUIRED):
        warnings.append(f"{node.address.node} cannot transfer KV: {redact(node.rdma_error)}")
    elif node.rdma_error:
        warnings.append(f"{node.address.node} sends KV over TCP instead of RDMA: {redact(node.rdma_error)}")
    return warnings


@dataclass(frozen=True, slots=True)
class Health:
    """An instance's state, and its current or last registry entry."""

    record: Record
    state: str
    cause: str = ""
    gone_at: float = 0.0


class _Missing(Struct):
    """An instance that has left the registry without a drain, for routers that have never seen it."""

    name: str
    role: Role
    model: str
    engine: str

    def build_record(self) -> Record:
        return Record(Instance(self.name, self.role, (self.model,), KvFormat(engine=self.engine)))


class HealthTracker:
    """Tracks the instances that take requests. Add a name to ``drained`` if its disappearance is expected."""

    def __init__(
        self,
        events: EventLog,
        *,
        clock: Clock,
        get_directory_error: Callable[[], KvferryError | None],
        loading: Loading,
        registry: Registry,
        shared: SharedState,
    ) -> None:
        self.instances: dict[str, Health] = {}
        self.drained: set[str] = set()
        self._clock = clock
        self._get_directory_error = get_directory_error
        self._loading = loading
        self._registry = registry
        self._events = events
        self._is_directory_down = False
        self._missing = shared.add_topic("missing", _Missing, _GONE_SECONDS, _MAX_GONE)

    def list_gone(self) -> list[str]:
        return [name for name, health in self.instances.items() if health.state == "gone"]

    def update(self) -> bool:
        """Compare with the registry, and return whether any state has changed."""
        self._adopt_missing()
        before = self.instances
        self.instances = dict(self._read_registry())
        changed = [name for name, each in self.instances.items() if name not in before or before[name].state != each.state]
        for name in changed:
            health = self.instances[name]
            severity = get_severity(health.state) if name in before else "info"
            self._share(name, health)
            is_unchecked = health.state == "not_ready" and not health.record.was_probed
            if not (is_unchecked and self._events.has_subject(name)):  # Other routers may have long been using it.
                message = describe_state(name, health.state, health.cause)
                self._events.add("instance", severity, name, message, subject=name, state=health.state)
        for name in before.keys() - self.instances.keys():
            self._missing.remove(name)
        if (is_down := self._get_directory_error() is not None) != self._is_directory_down:
            self._is_directory_down = is_down
            message = "the directory is unreachable" if is_down else "the directory is reachable again"
            self._events.add("directory", "error" if is_down else "info", "", message, subject="the directory", state=message)
        self.drained &= self.instances.keys() - {name for name in changed if self.instances[name].state == "ready"}
        return bool(changed) or before.keys() != self.instances.keys()

    def _adopt_missing(self) -> None:
        """Take in the instances that have vanished before this router could see them."""
        for name, missing in self._missing.read().items():
            if name not in self.instances:
                gone_at = self._clock.now() + self._missing.get_seconds_left(name) - _GONE_SECONDS
                self.instances[name] = Health(missing.build_record(), "gone", _GONE_CAUSE, gone_at)

    def _share(self, name: str, health: Health) -> None:
        if health.state != "gone":
            self._missing.remove(name)
            return
        known = health.record.instance
        self._missing.put(name, _Missing(known.name, known.role, known.models[0], known.kv_format.engine))

    def _read_registry(self) -> Iterator[tuple[str, Health]]:
        registry = self._registry
        now = self._clock.now()
        records = {each.instance.label: each for each in registry.records.values()}
        for name, record in records.items():
            yield name, _assess(record, registry, self._loading, now)
        missing = self.instances.keys() - records.keys()
        nodes = {str(node.address.node): node for node in registry.nodes()} if missing else {}
        for name in sorted(missing):
            last = self.instances[name]
            node = nodes.get(name)
            if node is not None:
                cause = "" if node.draining else "the engine has exited or detached from its sidecar"
                yield name, Health(last.record, "draining" if node.draining else "no_engine", cause)
            elif last.state == "draining" or name in self.drained:
                self._events.add("instance", "info", name, f"{name} has drained and left", subject=name, state="drained")
            elif last.record.is_leaving:
                self._events.add("instance", "info", name, f"{name} has shut down and left", subject=name, state="drained")
            elif last.state == "gone":
                is_replaced = last.record.instance.name in registry.records  # Another sidecar announces the same URL.
                if now - last.gone_at < _GONE_SECONDS and not is_replaced:
                    yield name, last
            elif name not in registry.records:  # Otherwise a sidecar has given a name to an instance known by its URL.
                yield name, replace(last, state="gone", cause=_GONE_CAUSE, gone_at=now)


def _assess(record: Record, registry: Registry, loading: Loading, now: float) -> Health:
    name = record.instance.name
    if record.is_ready and name in registry.outdated:
        return Health(record, "not_ready", redact(registry.outdated[name]))
    if registry.is_engine_paused(name):
        return Health(record, "paused")
    if record.is_ready:
        return Health(record, "ready")
    error = next((status.error for side in record.pairs for status in side.values() if status.error), None)
    if error and is_connection_refused(error) and loading.is_loading(record, now):
        return Health(record, "not_ready", f"it is not listening at {redact(record.instance.name)} yet")
    return Health(record, "not_ready", redact(str(error)) if error else "it is waiting for its first health check")
