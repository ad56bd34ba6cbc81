"""Tells the engines that are still loading from those that have failed, so that an ordinary start causes no warning. Pure.

An engine counts as loading until it has been ready once, and for at most ``MAX_LOADING_SECONDS``.
"""

from __future__ import annotations

import math

from kvferry.errors import PeerUnavailableError
from kvferry.router.fleet.instances import ANY_MODEL, Instance
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry

MAX_LOADING_SECONDS = 1800.0  # as the chart's engine.startupSeconds


class Loading:
    """Tracks the start of each sidecar's engine, and of each instance that has no sidecar.

    Attributes:
        names: The labels of those that were loading at the last :meth:`update`.
    """

    def __init__(self, registry: Registry) -> None:
        self.names: set[str] = set()
        self._registry = registry
        self._deadlines: dict[str, float] = {}
        self._models: set[str] = set()
        self._paired_models: set[str] = set()

    def update(self, now: float) -> list[Record]:
        """Apply the registry's state, and return the instances that have just used up their time."""
        registry = self._registry
        before = self._deadlines
        keys = [str(node.address) for node in registry.nodes() if not node.sidecar]
        keys += [name for name, record in registry.records.items() if record.instance.node is None]
        self._deadlines = {key: before.get(key, now + MAX_LOADING_SECONDS) for key in keys}
        waiting = [node for node in registry.find_starting_nodes() if not node.attach_error]
        names: set[str] = {node.address.node for node in waiting if now < self._deadlines[str(node.address)]}
        self._models = {ANY_MODEL} if names else set()
        overdue = []
        for record in registry.records.values():
            instance = record.instance
            if record.is_ready:
                self.note_ready(instance)
            elif self.is_loading(record, now):
                names.add(instance.label)
                self._models.update(instance.models)
            elif instance.label in self.names and _is_silent(record):
                overdue.append(record)
        self.names = names
        return overdue

    def note_ready(self, instance: Instance) -> None:
        self._deadlines[_identify(instance)] = -math.inf

    def note_coverage(self, whole: set[str], listed: set[str]) -> None:
        """Record which of the ``listed`` models have a working pair now."""
        self._paired_models = (self._paired_models & listed) | whole

    def is_loading(self, record: Record, now: float) -> bool:
        return now < self._deadlines.get(_identify(record.instance), math.inf) and _is_silent(record)

    def was_paired(self, model: str) -> bool:
        return model in self._paired_models

    def is_awaited(self, model: str) -> bool:
        """Return whether a model has yet to get its first pair, and an engine that may serve it is loading."""
        return not self.was_paired(model) and not self._models.isdisjoint((model, ANY_MODEL))


def _identify(instance: Instance) -> str:
    return str(instance.node.address) if instance.node else instance.name


def _is_silent(record: Record) -> bool:
    """Return whether an instance's only fault is that it does not respond. A wrong response is never due to loading."""
    name = record.instance.name
    status = record.pairs[0][name]
    return isinstance(status.error, PeerUnavailableError | None)
