"""Follows each instance's state in the registry, reports changes as events, and remembers instances that have vanished."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from kvferry.common.redact import redact
from kvferry.node import NodeInfo
from kvferry.router.admin.events import EventLog
from kvferry.router.fleet.cluster import Cluster
from kvferry.router.fleet.records import Record

__all__ = [
    "Health",
    "HealthTracker",
    "describe_rejected_key",
    "describe_state",
    "describe_store_error",
    "get_severity",
    "list_node_warnings",
]

_GONE_SECONDS = 600.0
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
    """Return the problems that a sidecar announces although it serves."""
    warnings = [describe_store_error(node)] if node.store_error else []
    if node.rdma_error:
        warnings.append(f"{node.address.node} sends KV over TCP instead of RDMA: {redact(node.rdma_error)}")
    return warnings


@dataclass(frozen=True, slots=True)
class Health:
    """An instance's state, and its current or last registry entry."""

    record: Record
    state: str
    cause: str = ""
    gone_at: float = 0.0


class HealthTracker:
    """Tracks the instances that take requests. Add a name to ``drained`` if its disappearance is expected."""

    def __init__(self, cluster: Cluster, events: EventLog) -> None:
        self.instances: dict[str, Health] = {}
        self.drained: set[str] = set()
        self._cluster = cluster
        self._events = events
        self._is_directory_down = False

    def update(self) -> bool:
        """Compare with the registry, and return whether any state has changed."""
        before, self.instances = self.instances, dict(self._read_registry())
        changed = [name for name, each in self.instances.items() if name not in before or before[name].state != each.state]
        for name in changed:
            health = self.instances[name]
            severity = get_severity(health.state) if name in before else "info"
            self._events.add("instance", severity, name, describe_state(name, health.state, health.cause))
        if (is_down := self._cluster.directory_error is not None) != self._is_directory_down:
            self._is_directory_down = is_down
            message = "the directory is unreachable" if is_down else "the directory is reachable again"
            self._events.add("directory", "error" if is_down else "info", "", message)
        self.drained &= self.instances.keys() - {name for name in changed if self.instances[name].state == "ready"}
        return bool(changed) or before.keys() != self.instances.keys()

    def _read_registry(self) -> Iterator[tuple[str, Health]]:
        registry, now = self._cluster.registry, self._cluster.clock.now()
        records = {each.instance.label: each for each in registry.records.values()}
        yield from ((name, _assess(record)) for name, record in records.items())
        missing = self.instances.keys() - records.keys()
        nodes = {str(node.address.node): node for node in registry.nodes()} if missing else {}
        for name in sorted(missing):
            last, node = self.instances[name], nodes.get(name)
            if node is not None:
                cause = "" if node.draining else "the engine has exited or detached from its sidecar"
                yield name, Health(last.record, "draining" if node.draining else "no_engine", cause)
            elif last.state == "draining" or name in self.drained:
                self._events.add("instance", "info", name, f"{name} has drained and left")
            elif last.state == "gone":
                is_replaced = last.record.instance.name in registry.records  # Another sidecar announces the same URL.
                if now - last.gone_at < _GONE_SECONDS and not is_replaced:
                    yield name, last
            elif name not in registry.records:  # Otherwise a sidecar has given a name to an instance known by its URL.
                yield name, replace(last, state="gone", cause="its sidecar has left the directory", gone_at=now)


def _assess(record: Record) -> Health:
    if record.is_paused:
        return Health(record, "paused")
    if record.is_ready:
        return Health(record, "ready")
    error = next((status.error for side in record.pairs for status in side.values() if status.error), None)
    partner = "decode" if record.instance.role.prefills else "prefill"
    awaited = "its first health check" if record.instance.standalone else f"a test hand-off with a {partner} instance"
    return Health(record, "not_ready", redact(str(error)) if error else f"it is waiting for {awaited}")
