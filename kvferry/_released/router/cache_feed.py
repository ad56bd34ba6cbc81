"""Mirrors the prefix cache of a vLLM with an earlier release of kvferry that starts its own sidecar, by polling."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence

import msgspec

from kvferry.common.protocol.cache_changes import PATH, CacheChanges
from kvferry.errors import KvferryError
from kvferry.keys import NO_NAMESPACE
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.mirrors.faults import describe_error, describe_status
from kvferry.router.fleet.engine_cache import EngineCache

__all__ = ["PolledMirror", "list_endpoints"]

_POLL_SECONDS = 2.0
# The engine responds between two steps.
_TIMEOUT_SECONDS = 60.0
_BLOCKS_PER_SLICE = 512

_decode = msgspec.msgpack.Decoder(CacheChanges).decode


def list_endpoints(num_ranks: int) -> list[str]:
    return [f"{PATH}?rank={rank}" for rank in range(max(1, num_ranks))]


class PolledMirror(CacheMirror):
    """One data-parallel rank's cache. The first response lists all of it, so a router that has restarted knows it too."""

    is_delayed = True

    def __init__(self, client: Client, endpoint: str, cache: EngineCache) -> None:
        super().__init__(endpoint, cache)
        self._client = client
        cache.has_events = False
        self.removed_at = math.inf  # Evictions are reported too late to rule one out as the cause of a miss.

    def count_cached(self, hashes: Sequence[int]) -> int:
        return self.runs.estimate_leading(hashes)  # Each block is a run, so checking them all would be slow.

    async def _subscribe(self) -> None:
        cursor = ""
        has_worked = False
        while True:
            try:
                async with asyncio.timeout(_TIMEOUT_SECONDS):
                    status, body = await self._client.fetch(f"{self.endpoint}&after={cursor}", self._client.key.get_headers())
                changes = _decode(body) if status == 200 else None
                has_worked |= changes is not None
                has_no_feed = status == 404 and not has_worked  # The scheduler has none.
                self.fault = "" if changes or has_no_feed else describe_status(status)
            except (KvferryError, TimeoutError, msgspec.DecodeError) as error:
                changes = None
                has_worked = False
                self.fault = describe_error(error)
            if changes is None:
                self._stop()
            else:
                await self._apply_changes(changes)
            cursor = changes.cursor if changes else ""
            await asyncio.sleep(_POLL_SECONDS)

    async def _apply_changes(self, changes: CacheChanges) -> None:
        cache = self._cached
        now = time.monotonic()
        if changes.is_snapshot:
            cache.clear()
        self.block_size = changes.block_tokens
        self.is_complete = changes.is_complete
        cache.has_events = True
        cache.block_tokens = changes.block_tokens or cache.block_tokens
        cache.remove(changes.removed)
        for blocks, namespace in ((changes.stored, NO_NAMESPACE), (changes.salted, None)):
            names = list(blocks)
            for start in range(0, len(names), _BLOCKS_PER_SLICE):
                part = names[start : start + _BLOCKS_PER_SLICE]
                cache.add(part, [blocks[name] for name in part], namespace, now)
                await asyncio.sleep(0)
