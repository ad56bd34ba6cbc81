"""Looks up in the directory which nodes cache a prefix of a prompt."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from kvferry.clock import Clock
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory
from kvferry.logs import shown
from kvferry.redact import redact
from kvferry.types import NodeAddress

__all__ = ["Index"]

log = logging.getLogger(__name__)

# Lookup timeout per 512 blocks. The p99 latency of Redis for that size is 5 to 9 ms
# (`kvferry bench directory`).
_LOOKUP_SECONDS = 0.05
_LOOKUP_BLOCKS = 512
_PAUSE_SECONDS = 5.0


class Index:
    """Exact prefix lookups. After a timeout or an error they pause, and requests are routed by load only."""

    def __init__(self, directory: Directory, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._paused_until = float("-inf")

    async def shares(self, keys: Sequence[BlockKey]) -> Mapping[NodeAddress, float]:
        """Return the fraction of ``keys`` that each node caches, omitting nodes that cache none."""
        if not keys or self._clock.now() < self._paused_until:
            return {}
        seconds = _LOOKUP_SECONDS * max(1, len(keys) / _LOOKUP_BLOCKS)
        try:
            async with asyncio.timeout(seconds):
                replicas = await self._directory.locate(keys)
        except TimeoutError:
            self._pause(f"the lookup of {len(keys)} blocks timed out after {seconds:.2g} s")
        except KvferryError as error:
            self._pause(redact(str(error)))
        else:
            return {replica.address: replica.blocks / len(keys) for replica in replicas}
        return {}

    def _pause(self, why: str) -> None:
        now = self._clock.now()
        if now >= self._paused_until:  # Concurrent lookups fail together; log once.
            self._paused_until = now + _PAUSE_SECONDS
            log.warning("prefix lookups are paused; routing by load only: %s", shown(seconds=_PAUSE_SECONDS, directory=why))
