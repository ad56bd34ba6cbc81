"""Watches one SGLang instance: its readiness, bootstrap port, weight version, load, progress and cached blocks.

``/health`` runs a forward pass and takes at least a second, so it is used only until the instance has started. After that, the
timestamps in ``/v1/loads`` show whether the schedulers are running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

from pydantic_core import from_json

from kvferry.errors import KvferryError, PeerUnavailableError, Where, WrongRoleError
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import CacheMirror, resolve_endpoint
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.cluster import Cluster
from kvferry.router.instances import SGLANG
from kvferry.types import Role

__all__ = ["Monitor"]

_CHECK_SECONDS = 5.0
_FIRST_CHECK_SECONDS = 30.0
_DEFAULT_EVENTS_ENDPOINT = "tcp://*:5557"
_SHARED_SETTINGS = ("page_size", "disaggregation_transfer_backend")


class Monitor(ProxyMonitor):
    """The router's knowledge of one instance. Decode instances reach its bootstrap server at the host of its URL."""

    def __init__(self, client: Client, role: Role, cluster: Cluster, stall_seconds: float) -> None:
        super().__init__(client, role, cluster, SGLANG)
        self.bootstrap_host, self.bootstrap_port = urlsplit(client.name).hostname or "", 0
        self._where = Where(peer=client.name)
        self._stall_seconds = stall_seconds
        self._settings: list[tuple[str, str]] = []  # Empty after a failure, because the instance may restart with others.
        self._model = ""
        self._mirror: CacheMirror | None = None
        self._load_timestamp = 0.0
        self._alive_at = cluster.clock.now()

    def close(self) -> None:
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None

    async def check(self) -> None:
        """Run one health check. Raises KvferryError if the instance is down, hung or in the wrong mode."""
        try:
            await self._check()
        except KvferryError as error:
            self._settings = []
            if self._is_stalled():
                self._cluster.report_stall(self.client.name, error)
            raise

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Keep the name that the model had at start. After a weight update from disk, SGLang lists the new path instead."""
        status, body = await super().list_models(headers)
        if status == 200 and body["data"] and self._model and self._model not in self.instance.models:
            body["data"][0]["id"], self.cache.models = self._model, (self._model,)
            self._update(models=(self._model, *self.adapters))
        return status, body

    async def _check(self) -> None:
        try:
            async with asyncio.timeout(
                _CHECK_SECONDS if self._settings else min(_FIRST_CHECK_SECONDS, max(_CHECK_SECONDS, self._stall_seconds))
            ):
                if not self._settings:
                    await self._read_settings()
                async with self.client.open("/ready", {}, allowed=(503,)) as response:
                    is_paused = response.status == 503
                await self.list_models(self.client.key.get_headers())
                version = "weight_version", str((await self._get("/model_info"))["weight_version"])
                self._update(kv_format=replace(self.instance.kv_format, settings=(*self._settings, version)))
                self._read_loads((await self._get("/v1/loads"))["loads"], is_paused=is_paused)
        except TimeoutError:
            raise PeerUnavailableError("the health check timed out", where=self._where) from None
        except (ValueError, LookupError, TypeError, ZeroDivisionError) as error:
            raise PeerUnavailableError("the URL is not an SGLang server", where=self._where, why=repr(error)) from None
        self._cluster.registry.set_paused(self.client.name, is_paused=is_paused)
        if self._is_stalled():
            why = f"it has made no progress for {self._stall_seconds:g} s"
            raise PeerUnavailableError("the SGLang scheduler is hung", where=self._where, why=why, hint="See --stall-timeout.")

    def _is_stalled(self) -> bool:
        return self._cluster.clock.now() - self._alive_at >= self._stall_seconds

    async def _read_settings(self) -> None:
        await self.client.fetch("/health")
        info, role = await self._get("/server_info"), self.instance.role.value
        if (mode := info["disaggregation_mode"]) != role:
            why = f"its --disaggregation-mode is {mode}"
            raise WrongRoleError(f"the instance cannot have the role {role}", where=self._where, why=why)
        self.bootstrap_port, self.cache.block_tokens = int(info["disaggregation_bootstrap_port"]), int(info["page_size"])
        self._model = str(info["served_model_name"])
        self._settings = [(name, str(info[name])) for name in _SHARED_SETTINGS]
        self._subscribe(info)

    def _subscribe(self, info: Mapping[str, Any]) -> None:
        """Follow the instance's KV events if it has one publisher, and a prefix cache to report on."""
        endpoint = ""
        with suppress(ValueError, AttributeError, LookupError, TypeError):
            events = from_json(info["kv_events_config"])
            num_publishers = max(info.get(name) or 1 for name in ("dp_size", "attn_dp_size"))
            if events["publisher"] == "zmq" and num_publishers == 1 and not info.get("disable_radix_cache"):
                endpoint = resolve_endpoint(events.get("endpoint", _DEFAULT_EVENTS_ENDPOINT), self.client.name)
        if self._mirror is None or self._mirror.endpoint != endpoint:
            self.close()
            self._mirror = CacheMirror(endpoint, self.cache) if endpoint else None

    def _read_loads(self, loads: list[dict[str, Any]], *, is_paused: bool) -> None:
        """Apply the load of each DP rank."""
        now, timestamp = self._cluster.clock.now(), min((each["timestamp"] for each in loads), default=0.0)
        has_run, self._load_timestamp = timestamp != self._load_timestamp, timestamp
        if has_run or is_paused or not loads or not self._cluster.registry.get_load(self.client.name):
            self._alive_at = now
        if has_run and not is_paused and any(each["num_running_reqs"] for each in loads):
            self.progressed_at = now
        capacity = sum(each["max_total_num_tokens"] for each in loads)
        self.cache.num_blocks = capacity // self.cache.block_tokens
        self.cache.usage = sum(each["num_used_tokens"] for each in loads) / max(1, capacity)
        self._report_load(sum(each["num_running_reqs"] + each.get("num_waiting_reqs", 0) for each in loads), capacity)

    async def _get(self, path: str) -> Any:
        status, raw = await self.client.fetch(path, self.client.key.get_headers())
        if status != 200:
            hint = (
                "Pass its API key with --engine-api-key-file." if status in (401, 403) else "Check that it is an SGLang server."
            )
            raise PeerUnavailableError(f"{path} returned HTTP {status}", where=self._where, hint=hint)
        return from_json(raw)
