"""Who has how much of a prompt stored: what the directory knows of it, for the choice of who computes it."""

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

# A prompt waits for this, for each 512 blocks it has. Redis took 5 to 9 ms at most for 99 of 100 such prompts, by the machine
# (`kvferry bench directory`).
_ASK_SECONDS = 0.05
_ASK_BLOCKS = 512
_PAUSE_SECONDS = 5.0


class Index:
    """A directory that is late or fails is left alone for a while: requests are then placed by load alone."""

    def __init__(self, directory: Directory, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._again_at = float("-inf")

    async def shares(self, keys: Sequence[BlockKey]) -> Mapping[NodeAddress, float]:
        """Which part of a prompt with these ``keys`` each node has, above 0 and up to 1. Nodes that have none are left out."""
        if not keys or self._clock.now() < self._again_at:
            return {}
        seconds = _ASK_SECONDS * max(1, len(keys) / _ASK_BLOCKS)
        try:
            async with asyncio.timeout(seconds):
                replicas = await self._directory.locate(keys)
        except TimeoutError:
            self._leave_alone(f"the lookup of {len(keys)} blocks timed out after {seconds:.2g} s")
        except KvferryError as error:
            self._leave_alone(redact(str(error)))
        else:
            return {replica.address: replica.blocks / len(keys) for replica in replicas}
        return {}

    def _leave_alone(self, why: str) -> None:
        now = self._clock.now()
        if now >= self._again_at:  # others may have asked at the same time
            self._again_at = now + _PAUSE_SECONDS
            log.warning("prefix lookups are paused; routing by load only: %s", shown(seconds=_PAUSE_SECONDS, directory=why))
