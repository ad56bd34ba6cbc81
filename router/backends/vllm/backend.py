"""The vLLM instances of a router, and the state that requests to them share."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any

import aiohttp

from kvferry.config import Placement, RouterConfig, SharePrompts
from kvferry.errors import KvferryError, NoWorkersError, PeerUnavailableError, Stage, Where
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.router.backends.vllm.bodies import keepers
from kvferry.router.backends.vllm.client import Client, filter_headers
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.backends.vllm.prediction import Ahead
from kvferry.router.cluster import Cluster
from kvferry.router.instances import ANY_MODEL, Instance, Pair
from kvferry.router.scheduling.history import RoutingHistory
from kvferry.types import RequestId, Role

__all__ = ["VllmBackend"]

log = logging.getLogger(__name__)

_CALL_SECONDS = 2.0
# How long a pair whose hand-offs all failed stays out of service before requests try it again.
_DEGRADED_SECONDS = 30.0
# Minimum time between model listings that a request triggers, if its model is unknown and if it is known.
_UNKNOWN_REFRESH_SECONDS, _KNOWN_REFRESH_SECONDS = 1.0, 10.0


class VllmBackend:
    """The backend for the instances that ``--prefill`` and ``--decode`` name. It takes ownership of ``session``."""

    def __init__(self, cluster: Cluster, config: RouterConfig, session: aiohttp.ClientSession) -> None:
        self.cluster = cluster
        self.splits_prefill = config.share_prompts is SharePrompts.IDLE
        self.predictor = Ahead()
        self.history = RoutingHistory() if config.placement is Placement.PREFIX else None
        self.monitors: dict[str, Monitor] = {}
        for url in (*config.decode, *config.prefill):
            role = Role.PREFILL if url not in config.decode else Role.BOTH if url in config.prefill else Role.DECODE
            client = Client(session, url)
            self.monitors[client.name] = Monitor(client, role, cluster, config.stall_timeout)
        self._session = session
        self._degraded: dict[tuple[str, str], tuple[float, KvferryError]] = {}
        self._refreshed_at = -math.inf
        self._refresh: asyncio.Future[None] | None = None

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        """Return the configured instances. Daemons do not announce the URL of their engine."""
        return [monitor.instance for monitor in self.monitors.values()]

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or whether a degraded pair may be tried again."""
        if not pair.is_aggregated:
            until, cause = self._degraded.get(pair.key, (-math.inf, None))
            if cause is not None and self.cluster.clock.now() < until:
                raise cause.with_traceback(None)
            self._degraded.pop(pair.key, None)
            return
        monitor = self.monitors[pair.decode.name]
        await monitor.check()
        for source in monitor.take_failing_sources():
            failing = Pair(self.monitors[source].instance, monitor.instance)
            hint = "The decode instance's log names the cause."
            error = PeerUnavailableError("all recent hand-offs failed", where=Where(Stage.HANDOFF, str(failing)), hint=hint)
            self._degraded[failing.key] = self.cluster.clock.now() + _DEGRADED_SECONDS, error
            self.cluster.report_failure(failing, error)

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Merge the decode instances' lists, asking one instance per distinct set of models so that vLLM checks the API key."""
        groups: dict[object, list[Monitor]] = {}
        for record in sorted(self.cluster.registry.records.values(), key=lambda record: not record.is_ready):
            if (instance := record.instance).role.decodes:
                key = instance.name if ANY_MODEL in instance.models else instance.models
                groups.setdefault(key, []).append(self.monitors[instance.name])
        results = await asyncio.gather(*(_list_first(group, filter_headers(headers)) for group in groups.values()))
        if cards := {card["id"]: card for status, body in results if status == 200 for card in body["data"]}:
            return 200, {"object": "list", "data": list(cards.values())}
        if refusal := next((result for result in results if result[0] < 500), None):
            return refusal
        raise NoWorkersError("no decode instance is available", where=Where(stage=Stage.DECODE), hint="See /ready.")

    def resolve_model(self, name: str) -> str:
        """Return ``name``, or the first decode instance's base model if the request names none."""
        return name or next((model for each in self.monitors.values() for model in each.instance.models if model), ANY_MODEL)

    async def refresh_models(self, model: str, headers: Mapping[str, str]) -> None:
        """List the models of key-protected instances with a request's credentials. Waits if ``model`` is unknown."""
        if "authorization" not in headers:
            return
        now, is_known = self.cluster.clock.now(), self.cluster.registry.serves(model)
        if self._refresh is None or now - self._refreshed_at >= (
            _KNOWN_REFRESH_SECONDS if is_known else _UNKNOWN_REFRESH_SECONDS
        ):
            self._refreshed_at, self._refresh = now, self.cluster.spawn(self._list_protected(headers["authorization"]))
        if not is_known:
            await asyncio.shield(self._refresh)

    def release(self, params: Mapping[str, Any]) -> None:
        """Tell a prefill instance's connectors to free KV that will not be fetched. Otherwise they hold it for a minute."""
        name, addresses = keepers(params)
        for address in addresses:
            _ = self.cluster.spawn(_decline(name, address))

    async def close(self) -> None:
        await self._session.close()

    async def _list_protected(self, key: str) -> None:
        await asyncio.gather(
            *(_list_first([each], {"authorization": key}) for each in self.monitors.values() if each.requires_key)
        )


async def _list_first(monitors: Sequence[Monitor], headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
    """Return the model list of the first instance that responds."""
    for monitor in monitors:
        try:
            async with asyncio.timeout(_CALL_SECONDS):
                return await monitor.list_models(headers)
        except (PeerUnavailableError, TimeoutError):
            continue
    return 503, {}


async def _decline(name: RequestId, address: str) -> None:
    channel = rpc.connect(address)
    try:
        await rpc.call(channel, api.DECLINE, name, _CALL_SECONDS, f"engine at {address}")
    except KvferryError as error:
        log.debug("could not release unused KV blocks: %s", error)
    finally:
        await channel.close()
