"""Learns from vLLM instances the digests of their LoRA adapters, which are part of the keys in KV stores."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

from kvferry.clock import Clock
from kvferry.common.protocol.rendering import ADAPTER_PATH
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.client import Client
from kvferry.router.fleet.lag import running_timeout

# Other weights can be loaded under the same name. Until the router notices, it only misses their stored prefixes.
_LIFETIME_SECONDS = 5.0


class _Entry(NamedTuple):
    digest: bytes | None
    expires: float


class AdapterDigests:
    """The digests of the adapters that recent requests have used."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[str, _Entry] = {}

    async def find(self, client: Client, adapter: str, headers: Mapping[str, str], seconds: float) -> bytes | None:
        """Return an adapter's digest, or None if the instance does not provide it within ``seconds``."""
        now = self._clock.now()
        entry = self._entries.get(adapter)
        if entry and now < entry.expires:
            return entry.digest
        try:
            async with running_timeout(seconds):
                status, text = await client.fetch(f"{ADAPTER_PATH}?name={quote(adapter, safe='')}", headers)
        except (TimeoutError, KvferryError):  # The instance may still be reading the files.
            digest = None
        else:
            if status in (401, 403):  # One client's wrong key must not affect other requests.
                return None
            digest = text if status == 200 else None
        self._entries = {name: each for name, each in self._entries.items() if now < each.expires}
        self._entries[adapter] = _Entry(digest, now + _LIFETIME_SECONDS)
        return digest
