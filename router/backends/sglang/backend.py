"""The SGLang instances of a router."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from kvferry.config import RouterConfig
from kvferry.router.backends.proxy.adapters.calls import get_sglang_admin_headers
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder
from kvferry.router.backends.sglang.monitor import Monitor
from kvferry.router.backends.sglang.weight_calls import SglangWeightCalls
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import SGLANG, Pair
from kvferry.router.payloads.bodies import write
from kvferry.types import Role

ABORT_PATH = "/abort_request"

_SUSPENSION_SECONDS = 3.0
_MAX_FREE_NAMES = 1024


class SglangBackend(ProxyBackend[Monitor]):
    """The backend for SGLang's bootstrap protocol. It works with any of SGLang's transfer backends."""

    engine = SGLANG

    def __init__(self, cluster: Cluster, config: RouterConfig, session: Session) -> None:
        self.catalog = cluster.catalog
        self._report_stall = cluster.report_stall
        self._running = cluster.running
        super().__init__(cluster, config, session)
        self.weight_updater = self._create_weight_updater(SglangWeightCalls())
        # A request is never split by choice, so no policy has a choice with one instance per role.
        self.prefixes = PrefixFinder(
            is_predictive=False,
            engine=SGLANG,
            clock=cluster.clock,
            directory=cluster.directory,
            erased=cluster.erased,
            get_directory_error=cluster.get_directory_error,
            metrics=cluster.metrics,
            registry=cluster.registry,
            rng=cluster.rng,
            spawn=cluster.spawn,
        )
        self._free_names: set[int] = set()  # Hashes of the names that have stood for the only model.

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or let requests prefer other pairs for a while after a failed hand-off."""
        monitor = self.monitors[pair.decode.name]
        try:
            await (monitor.check() if pair.is_aggregated else asyncio.sleep(_SUSPENSION_SECONDS))
        finally:
            self._move_requests(monitor)
            await self.weights.check(monitor)
        if pair.is_aggregated:
            await self.withdrawals.check(monitor)
            self.prefixes.update(monitor)
        self._suspensions.check(pair)

    def resolve_model(self, name: str) -> str:
        """Also accept SGLang's spellings ``default`` and ``MODEL:ADAPTER``."""
        registry = self.registry
        base, _, adapter = name.rpartition(":")
        if registry.serves(name, SGLANG) or name in registry.known_models:
            return name
        if registry.is_absent(base):
            return base
        if base and (registry.serves(base, SGLANG) or adapter in registry.known_models):
            return adapter or base
        return super().resolve_model("" if name == "default" else name)

    def find_base_model(self, name: str) -> str | None:
        """Return the model of which ``name`` is an adapter, or None if it is no adapter."""
        return next((each.instance.models[0] for each in self.monitors.values() if name in each.adapters), None)

    async def resolve_unlisted(self, name: str, headers: Mapping[str, str]) -> str:
        """Return the fleet's only model for a name that has never been served, because SGLang accepts any. Else return ``name``.

        Raises NoWorkersError if the name may belong to instances that the router does not know yet.
        """
        registry = self.registry
        if not name or registry.is_known_model(name) or registry.is_away(name):
            return name
        # Clients may use such a name in every request, so only its first use waits for all instances to list their models.
        if hash(name) not in self._free_names:
            await self.refresh_models(name, headers)
        only = self.catalog.find_only_model()
        if only is None or registry.is_known_model(name):
            return name
        if len(self._free_names) >= _MAX_FREE_NAMES:
            self._free_names.clear()
        self._free_names.add(hash(name))
        return only

    async def _abort_at(self, client: Client, ids: Collection[str], headers: dict[str, str]) -> bool:
        for rid in ids:
            status, _ = await client.fetch(ABORT_PATH, headers | get_sglang_admin_headers(), write({"rid": rid}))
            if status != 200:
                return False
        return True

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self.prefixes.forget(name)

    def _create_monitor(self, client: Client, role: Role) -> Monitor:
        return Monitor(
            client,
            role,
            self._stall_seconds,
            catalog=self.catalog,
            clock=self.clock,
            registry=self.registry,
            report_stall=self._report_stall,
            running=self._running,
            scheduler=self.scheduler,
        )
