"""The reference engine's instances of a router."""

from __future__ import annotations

import asyncio
import posixpath
from pathlib import PurePosixPath

from kvferry.common.protocol.generation import REFERENCE
from kvferry.config import RouterConfig
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder
from kvferry.router.backends.reference.monitor import Monitor
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.fleet.instances import Pair
from kvferry.types import Role

_SUSPENSION_SECONDS = 1.0


class ReferenceBackend(ProxyBackend[Monitor]):
    """The backend for ``kvferry worker``."""

    engine = REFERENCE

    def __init__(self, cluster: Cluster, config: RouterConfig, session: Session) -> None:
        super().__init__(cluster, config, session)
        self.catalog = cluster.catalog
        self._report_stall = cluster.report_stall
        self.prefixes = PrefixFinder(
            is_predictive=False,
            engine=REFERENCE,
            clock=cluster.clock,
            directory=cluster.directory,
            erased=cluster.erased,
            get_directory_error=cluster.get_directory_error,
            metrics=cluster.metrics,
            registry=cluster.registry,
            rng=cluster.rng,
            spawn=cluster.spawn,
        )

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or let requests prefer other pairs for a while after a failed hand-off."""
        if pair.is_aggregated:
            monitor = self.monitors[pair.decode.name]
            await monitor.check()
            self.prefixes.update(monitor)
        else:
            await asyncio.sleep(_SUSPENSION_SECONDS)
        self._suspensions.check(pair)

    def resolve_model(self, name: str) -> str:
        """Also accept the hub name or the path that a worker's ``--model`` can have had."""
        if self.registry.is_known_model(name):
            return name
        nodes = [each.instance.node for each in self.monitors.values()]
        workers = [node.engine.worker for node in nodes if node and node.engine]
        models = {each.model for each in workers if names_directory(name, each.model_dir)}
        return models.pop() if len(models) == 1 else name

    def find_totals(self, label: str) -> PromptTotals | None:
        """Return the counters of the instance with that label, if it is one of this engine's."""
        return next((each.cache.totals for each in self.monitors.values() if each.instance.label == label), None)

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self.prefixes.forget(name)

    def _create_monitor(self, client: Client, role: Role) -> Monitor:
        return Monitor(
            client,
            role,
            catalog=self.catalog,
            clock=self.clock,
            registry=self.registry,
            report_stall=self._report_stall,
            scheduler=self.scheduler,
        )


def names_directory(name: str, model_dir: str) -> bool:
    """Return whether ``--model name`` can have resolved to ``model_dir``, as a hub name or as a path.

    The worker's home and working directories are unknown here, so a relative path matches by its trailing components.
    """
    actual = PurePosixPath(posixpath.normpath(model_dir)).parts
    if actual[-3:-1] == ("models--" + name.replace("/", "--"), "snapshots"):
        return True
    typed = tuple(part for part in PurePosixPath(posixpath.normpath(name)).parts if part not in ("..", "~"))
    return not typed or actual[-len(typed) :] == typed
