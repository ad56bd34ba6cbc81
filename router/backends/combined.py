"""Combines the backends, so that one router serves whichever engines are configured or announced."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from kvferry.common.protocol.generation import REFERENCE
from kvferry.config import RouterConfig
from kvferry.errors import InvalidRequestError, NotFoundError, NoWorkersError, Stage, Where
from kvferry.node import NodeInfo
from kvferry.router.api.bulk import offload
from kvferry.router.api.errors import error_response
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.api.failures import find_model
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.refused_routes import index_by_path
from kvferry.router.backends.reference import endpoints as reference_endpoints
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.sglang import endpoints as sglang_endpoints
from kvferry.router.backends.sglang import refused_routes as sglang_routes
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.vllm import endpoints as vllm_endpoints
from kvferry.router.backends.vllm import refused_routes as vllm_routes
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.router.fleet.instances import SGLANG, VLLM, Instance, Pair
from kvferry.router.fleet.refusals import explain_unannounced, explain_with_refusal
from kvferry.router.payloads import bodies

_REFUSALS = {VLLM: index_by_path(vllm_routes.REFUSALS), SGLANG: index_by_path(sglang_routes.REFUSALS)}


class CombinedBackend:
    """Sends a request to the reference workers if they serve its model and route, and otherwise to vLLM or SGLang."""

    def __init__(self, cluster: Cluster, config: RouterConfig) -> None:
        self.cluster = cluster
        self.reference = ReferenceBackend(cluster, config, Session(cluster.running, has_members=True))
        self.vllm = VllmBackend(cluster, config, Session(cluster.running))
        self.sglang = SglangBackend(cluster, config, Session(cluster.running))
        self._registry = cluster.registry
        self._proxies: dict[str, ProxyBackend[Any]] = {VLLM: self.vllm, SGLANG: self.sglang, REFERENCE: self.reference}
        routes: dict[tuple[str, str], dict[str, Endpoint]] = {}
        for engine, endpoints in (
            (VLLM, vllm_endpoints.create(self.vllm)),
            (SGLANG, sglang_endpoints.create(self.sglang)),
            (REFERENCE, reference_endpoints.create(self.reference)),
        ):
            for each in endpoints:
                routes.setdefault((each.method, each.path), {})[engine] = each
        self.endpoints = [replace(next(iter(each.values())), handle=partial(self._handle, each)) for each in routes.values()]

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        # Skip the pools of an engine's further ranks, which are most of the nodes.
        nodes = [each for each in nodes if each.worker or each.engine or "#" not in each.control]
        return [instance for proxy in self._proxies.values() for instance in proxy.discover(nodes)]

    async def probe(self, pair: Pair) -> None:
        await self._proxies[pair.decode.kv_format.engine].probe(pair)

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        proxies = self._list_active()
        if len(proxies) == 1:
            return await proxies[0].list_models(headers)
        models = []
        for proxy in proxies:
            with contextlib.suppress(NoWorkersError):
                cards = (await proxy.list_models(headers))[1].get("data", ())
                models += [card for card in cards if self._find_proxy(card["id"]) is proxy]
        return 200, {"object": "list", "data": models}

    def resolve_model(self, name: str) -> str:
        return self._find_proxy(name).resolve_model(name)

    async def tokenize(self, body: dict[str, Any]) -> Sequence[int]:
        """Return the token IDs for the body of a /tokenize request. Raises KvferryError."""
        return await self._find_proxy(body["model"]).tokenize(body)

    def list_monitors(self) -> dict[str, ProxyMonitor]:
        """Return the instances of all engines, by name."""
        return {name: each for proxy in self._proxies.values() for name, each in proxy.monitors.items()}

    def list_engine_caches(self) -> dict[str, EngineCache]:
        """Return the engines' own prefix caches, by instance label. The reference engine has only its store."""
        monitors = (*self.vllm.monitors.values(), *self.sglang.monitors.values())
        return {each.instance.label: each.cache for each in monitors if each.client.name in self._registry.records}

    def list_refused_paths(self) -> list[str]:
        """Return the engines' paths that no backend serves."""
        served = {endpoint.path for endpoint in self.endpoints}
        return sorted((_REFUSALS[VLLM].keys() | _REFUSALS[SGLANG].keys()) - served)

    def explain_refusal(self, path: str) -> NotFoundError:
        """Return why a path is not served for the fleet's engines."""
        engines = self._list_engines() or list(_REFUSALS)
        for engine in engines:
            if refusal := _REFUSALS.get(engine, {}).get(path):
                return refusal.build_error(path)
        return NotFoundError(f"the {engines[0]} engine does not implement {path}")

    async def close(self) -> None:
        for proxy in self._proxies.values():
            await proxy.close()

    def _list_active(self) -> list[ProxyBackend[Any]]:
        return [proxy for proxy in self._proxies.values() if proxy.monitors]

    def _list_engines(self) -> list[str]:
        return [proxy.engine for proxy in self._list_active()]

    def _find_proxy(self, model: str) -> ProxyBackend[Any]:
        """Return the backend that serves a model, or else the first with any instances."""
        for proxy in (self.reference, self.vllm, self.sglang):
            if proxy.monitors and self._registry.serves(proxy.resolve_model(model), proxy.engine):
                return proxy
        return next(iter(self._list_active()), self.reference)

    def _handle(self, endpoints: Mapping[str, Endpoint], exchange: Exchange, raw: bytes) -> Awaitable[None]:
        if self.cluster.is_starting():
            return self._dispatch_after_start(endpoints, exchange, raw)
        return self._dispatch(endpoints, exchange, raw)

    async def _dispatch_after_start(self, endpoints: Mapping[str, Endpoint], exchange: Exchange, raw: bytes) -> None:
        await self.cluster.wait_for_start(find_model(raw))
        await self._dispatch(endpoints, exchange, raw)

    def _dispatch(self, endpoints: Mapping[str, Endpoint], exchange: Exchange, raw: bytes) -> Awaitable[None]:
        """Pass a request straight to its endpoint if the fleet has one kind of engine, as most do."""
        active = self._list_engines()
        if len(active) == 1 and active[0] in endpoints:
            return endpoints[active[0]].handle(exchange, raw)
        return self._choose_engine(endpoints, exchange, raw)

    async def _find_absent_endpoint(self, endpoints: Mapping[str, Endpoint], raw: bytes) -> Endpoint | None:
        """Return the endpoint for a request whose model has lost its instances, which may have been the last of their engine."""
        engines = {name: engine for engine, name in self._registry.list_absent_models()}
        if not engines:
            return None
        try:
            body = await offload(len(raw), bodies.read, raw)
        except InvalidRequestError:  # Some routes take a form, or no body.
            return None
        name = str(body.get("model") or "")
        engine = engines.get(name) or engines.get(name.rpartition(":")[0])
        if engine is None:  # Both engines accept a request without a name, and SGLang accepts any name.
            engine = next((each.engine for each in self._proxies.values() if each.find_only_model_at_zero()), None)
        return endpoints.get(engine) if engine else None

    async def _choose_engine(self, endpoints: Mapping[str, Endpoint], exchange: Exchange, raw: bytes) -> None:
        """Pass a request to one of the engines that implement its route. The body is parsed only if there is a choice."""
        active = self._list_engines()
        engines = [engine for engine in active if engine in endpoints]
        fallback = endpoints.get(REFERENCE) or next(iter(endpoints.values()))
        if absent := await self._find_absent_endpoint(endpoints, raw):
            await absent.handle(exchange, raw)
        elif len(engines) > 1:
            body = await offload(len(raw), bodies.read, raw) if fallback.method != "GET" else {}
            proxy = self._find_proxy(str(body.get("model") or ""))
            await endpoints.get(proxy.engine, fallback).handle(exchange, raw)
        elif not active and REFERENCE in endpoints:
            # Only malformed JSON is the client's fault. Which fields are valid depends on the engine that will be announced.
            await offload(len(raw), bodies.read, raw)
            why = explain_with_refusal(self._registry.nodes(), explain_unannounced(self._registry.find_starting_nodes()))
            raise NoWorkersError(
                "no worker has been announced yet", where=Where(stage=Stage.ADMISSION), why=why, hint="See /ready."
            )
        elif engines or not active:
            await (endpoints[engines[0]] if engines else fallback).handle(exchange, raw)
        else:
            exchange.respond(error_response(self.explain_refusal(fallback.path)), "refused")
