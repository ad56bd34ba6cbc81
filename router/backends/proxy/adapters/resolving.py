"""Spreads the adapters that vLLM loads on first use, as with ``VLLM_LORA_RESOLVER_CACHE_DIR``, to all instances of their model.

The router sends an adapter's requests only to instances that list it, so the others would never have a first use. It therefore
has them tokenize a text for that adapter, which runs their resolvers. An instance that cannot find the adapter returns 404.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from kvferry.clock import Clock
from kvferry.common.pacing import gather_paced
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.adapters import calls
from kvferry.router.backends.proxy.adapters.keeper import AdapterKeeper
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.payloads.bodies import write

_RETRY_SECONDS = 30.0


class AdapterSpreader:
    """Offers each adapter that is in use, and for which ``keeper`` has no order, to the instances that lack it."""

    def __init__(self, keeper: AdapterKeeper, *, clock: Clock, registry: Registry, spawn: Spawn) -> None:
        self._clock = clock
        self._registry = registry
        self._spawn = spawn
        self._keeper = keeper
        self._retry_at: dict[str, float] = {}

    def note_request(self, name: str, headers: Mapping[str, str]) -> None:
        """Start spreading the model ``name`` in the background, if it is such an adapter."""
        known = self._registry.known_models.get(name)
        if known is None or known.base == name or self._keeper.get_order(name):
            return
        now = self._clock.now()
        if now < self._retry_at.get(name, now):
            return
        self._retry_at = {other: at for other, at in self._retry_at.items() if at > now}
        self._retry_at[name] = now + _RETRY_SECONDS
        monitors = self._keeper.list_ready(known.base)
        lacking = [each for each in monitors if name not in each.adapter_paths]
        if 0 < len(lacking) < len(monitors):
            key = {"authorization": headers["authorization"]} if "authorization" in headers else {}
            _ = self._spawn(gather_paced(partial(_resolve, name, key), lacking))


async def _resolve(name: str, key: Mapping[str, str], monitor: ProxyMonitor) -> None:
    headers = {"content-type": "application/json", **key, **monitor.client.key.get_headers()}
    with suppress(TimeoutError, KvferryError):
        async with running_timeout(_RETRY_SECONDS):
            status, _ = await monitor.client.fetch("/tokenize", headers, write({"model": name, "prompt": "a"}))
        if status != 404:  # An engine without a tokenizer fails only after it has loaded the adapter.
            await calls.refresh(monitor, key)
