"""Looks up in the directory which nodes cache a prefix of a prompt."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Mapping, Sequence

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.redact import redact
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, Replica
from kvferry.kvstore.directory.anchors import add_anchors
from kvferry.router.fleet.lag import running_timeout
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)

# The p99 latency of Redis for 512 blocks, which no lookup exceeds, is 5 to 9 ms (`kvferry bench directory`).
_LOOKUP_SECONDS = 0.05
# A long prompt is sampled. Its hit is underestimated by at most these fractions of the uncached rest and of the whole prompt.
_MAX_ERROR_OF_REST = 1 / 16
_MAX_ERROR_OF_PROMPT = 1 / 64
_PAUSE_SECONDS = 5.0
# This many pauses within this time are a fault, which a restart of the directory is not.
_MIN_PAUSES = 4
_FAULT_SECONDS = 60.0


class Index:
    """Prefix lookups. After a timeout or an error they pause, and requests are routed by load only."""

    def __init__(self, directory: Directory, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._may_hang = type(directory) is not EmbeddedDirectory  # A timer would cost more than a lookup in this process.
        self._paused_until = float("-inf")
        self._pauses = deque[tuple[float, str]](maxlen=_MIN_PAUSES)  # When each began, and why.

    def find_fault(self) -> str:
        """Return why lookups have been paused repeatedly of late, or ""."""
        if len(self._pauses) < _MIN_PAUSES or self._clock.now() - self._pauses[0][0] > _FAULT_SECONDS:
            return ""
        return self._pauses[-1][1]

    async def shares(self, keys: Sequence[BlockKey]) -> Mapping[NodeAddress, float]:
        """Return the fraction of ``keys`` that each node caches, omitting nodes that cache none.

        Of a long prompt, only some keys are looked up, because each key stands for its whole prefix. A node's match
        ends at the last of those that it has reported.
        """
        if not keys or self._clock.now() < self._paused_until:
            return {}
        lengths = add_anchors(keys, _choose_lengths(len(keys)))
        sample = [keys[length - 1] for length in lengths[1:]]
        try:
            lookup = self._directory.locate(sample)
            replicas = await (_limit(lookup, _LOOKUP_SECONDS) if self._may_hang else lookup)
        except TimeoutError:
            self._pause(f"the lookup of {len(sample)} blocks timed out after {_LOOKUP_SECONDS:.2g} s")
        except KvferryError as error:
            self._pause(redact(str(error)))
        else:
            return {each.address: lengths[each.blocks] / len(keys) for each in replicas}
        return {}

    def _pause(self, why: str) -> None:
        now = self._clock.now()
        if now >= self._paused_until:  # Concurrent lookups fail together; log once.
            self._paused_until = now + _PAUSE_SECONDS
            self._pauses.append((now, why))
            log.warning("prefix lookups are paused; routing by load only: %s", shown(seconds=_PAUSE_SECONDS, directory=why))


def _choose_lengths(num_keys: int) -> Sequence[int]:
    """Return the lengths of the prefixes to look up, from 0 to all. They are dense at the end, where most hits end."""
    max_step = max(1, int(num_keys * _MAX_ERROR_OF_PROMPT))
    lengths = []
    length = num_keys
    while length > 0:
        lengths.append(length)
        length -= min(1 + int((num_keys - length) * _MAX_ERROR_OF_REST), max_step)
    return [0, *reversed(lengths)]


async def _limit(lookup: Awaitable[tuple[Replica, ...]], seconds: float) -> tuple[Replica, ...]:
    async with running_timeout(seconds):
        return await lookup
