"""Names what lowers cache hits without failing any request. Lost cache feeds are found in :mod:`.features`."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any

from kvferry.proto import admin_pb2 as pb
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.index import Index

_MIN_HISTORY_SECONDS = 60.0  # The next turn of a conversation often takes this long.


def describe_lost_hits(message: str) -> pb.ClusterWarning:
    """Return a warning that makes the fleet degraded."""
    return pb.ClusterWarning(severity="warning", message=message, affects_clients=True)


def list_lookup_warnings(indexes: Iterable[Index | None]) -> Iterator[pb.ClusterWarning]:
    faults = [each.find_fault() for each in indexes if each is not None]
    if fault := next(filter(None, faults), ""):
        yield describe_lost_hits(f"The router ignores what the stores hold, because its directory lookups keep failing: {fault}.")


class HistoryWatch:
    """Measures how long a backend's routing history keeps a prefix, which is at least one generation."""

    def __init__(self, backend: ProxyBackend[Any]) -> None:
        self._backend = backend
        self._generation = 0
        self._started_at = -math.inf
        self._seconds = math.inf

    def track(self, now: float) -> None:
        history = self._backend.history
        if history is not None and history.generation != self._generation:
            self._seconds = (now - self._started_at) / (history.generation - self._generation)
            self._generation = history.generation
            self._started_at = now

    def list_warnings(self, now: float) -> Iterator[pb.ClusterWarning]:
        if max(self._seconds, now - self._started_at) >= _MIN_HISTORY_SECONDS:
            return
        backend = self._backend
        listed = [each for name, each in backend.monitors.items() if name in backend.registry.records]
        if any(map(self._needs_history, listed)):
            message = (
                f"The routing history is full, and forgets prompts within {2 * _MIN_HISTORY_SECONDS:.0f} s. Later turns miss "
                "the caches that instances do not report, such as SGLang's HiCache. Split the fleet between separate routers."
            )
            yield pb.ClusterWarning(severity="warning", message=message)

    def _needs_history(self, monitor: ProxyMonitor) -> bool:
        is_mirrored = self._backend.engine == VLLM and monitor.mirror is not None and monitor.mirror.is_complete
        return monitor.instance.role.prefills and monitor.has_prefix_cache and not is_mirrored
