"""Combines the backends, so that one router serves whichever engines are configured or announced."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic_core import to_json

from kvferry.config import RouterConfig
from kvferry.errors import KvferryError, NoWorkersError
from kvferry.handoff import HandoffReport
from kvferry.node import NodeInfo
from kvferry.router.api.errors import plain_error_response
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.backends.proxy.client import open_session
from kvferry.router.backends.reference import endpoints as reference_endpoints
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.tokenizer import Tokenizers
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm import endpoints as vllm_endpoints
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.cluster import Cluster
from kvferry.router.engine_cache import EngineCache
from kvferry.router.instances import VLLM, Instance, Pair

__all__ = ["CombinedBackend"]


class CombinedBackend:
    """Sends a request to the reference workers if they serve its model and route, and otherwise to vLLM."""

    def __init__(self, cluster: Cluster, config: RouterConfig) -> None:
        tokenizers = self._tokenizers = Tokenizers()
        self.reference = ReferenceBackend(cluster, config.placement, tokenizers)
        self.vllm = VllmBackend(cluster, config, open_session())
        shared = {each.path: each for each in reference_endpoints.create(self.reference, tokenizers)}
        self.endpoints = [
            replace(each, handle=partial(self._handle, shared.get(each.path), each)) for each in vllm_endpoints.create(self.vllm)
        ]

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        return self.reference.discover(nodes) + self.vllm.discover(nodes)

    async def probe(self, pair: Pair) -> HandoffReport | None:
        return await (self.vllm if pair.decode.kv_format.engine == VLLM else self.reference).probe(pair)

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        status, own = await self.reference.list_models(headers)
        if not self.vllm.monitors:
            return status, own
        if not own["data"]:
            return await self.vllm.list_models(headers)
        with contextlib.suppress(NoWorkersError):
            others = (await self.vllm.list_models(headers))[1].get("data", ())
            own["data"] += [card for card in others if not self._is_reference(card["id"])]
        return status, own

    def resolve_model(self, name: str) -> str:
        return (self.reference if not self.vllm.monitors or self._is_reference(name) else self.vllm).resolve_model(name)

    async def tokenize(self, body: dict[str, Any]) -> Sequence[int]:
        """Return the token IDs for the body of a /tokenize request. Raises KvferryError."""
        if not self.vllm.monitors or self._is_reference(body["model"]):
            return (await reference_endpoints.tokenize(self.reference, self._tokenizers, to_json(body)))[1]
        return await self.vllm.tokenize(body)

    def list_engine_caches(self) -> dict[str, EngineCache]:
        """Return the caches of the engines that allocate their own blocks, by instance label."""
        listed = self.vllm.cluster.registry.records
        return {each.instance.label: each.cache for name, each in self.vllm.monitors.items() if name in listed}

    async def close(self) -> None:
        await self.vllm.close()

    def _is_reference(self, model: str) -> bool:
        try:
            return bool(model and self.reference.find_worker(model))
        except KvferryError:
            return False

    async def _handle(self, reference: Endpoint | None, vllm: Endpoint, exchange: Exchange, raw: bytes) -> None:
        has_workers = bool(self.reference.list_workers())
        if reference and (not self.vllm.monitors or (has_workers and self._is_reference(str(bodies.read(raw).get("model"))))):
            await reference.handle(exchange, raw)
        elif has_workers and not self.vllm.monitors:
            message = f"the reference engine does not implement {vllm.path}"
            exchange.respond(plain_error_response(404, message, "not_found"), "refused")
        else:
            await vllm.handle(exchange, raw)
