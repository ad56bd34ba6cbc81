"""The SGLang instances of a router."""

from __future__ import annotations

import asyncio

from kvferry.config import RouterConfig
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder
from kvferry.router.backends.sglang.monitor import Monitor
from kvferry.router.fleet.cluster import Cluster
from kvferry.router.fleet.instances import SGLANG, Pair
from kvferry.types import Role

__all__ = ["SglangBackend"]

_SUSPENSION_SECONDS = 3.0


class SglangBackend(ProxyBackend[Monitor]):
    """The backend for SGLang's bootstrap protocol. It works with any of SGLang's transfer backends."""

    engine = SGLANG

    def __init__(self, cluster: Cluster, config: RouterConfig, session: Session) -> None:
        super().__init__(cluster, config, session)
        # Every request is handed off, so no policy has a choice with one instance per role.
        self.prefixes = PrefixFinder(cluster, is_predictive=False, engine=SGLANG)

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or let requests prefer other pairs for a while after a failed hand-off."""
        monitor = self.monitors[pair.decode.name]
        try:
            await (monitor.check() if pair.is_aggregated else asyncio.sleep(_SUSPENSION_SECONDS))
        finally:
            self._move_requests(monitor)
        if pair.is_aggregated:
            self.prefixes.update(monitor)
        self.cluster.suspensions.check(pair)

    def resolve_model(self, name: str) -> str:
        """Also accept SGLang's spellings ``default`` and ``MODEL:ADAPTER``."""
        base, _, adapter = name.rpartition(":")
        if self.cluster.registry.serves(name, SGLANG):
            return name
        if base and self.cluster.registry.serves(base, SGLANG):
            return adapter or base
        return super().resolve_model("" if name == "default" else name)

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self.prefixes.forget(name)

    def _create_monitor(self, client: Client, role: Role) -> Monitor:
        return Monitor(client, role, self.cluster, self._stall_seconds)
