"""Notices when engines evict the prefix of a request that is still waiting."""

from __future__ import annotations

from collections.abc import Mapping

from kvferry.clock import Clock
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Demand

# Most requests are placed sooner than this after their lookup, and so need no second one.
_MAX_AGE_SECONDS = 1.0


class Evictions:
    """Follows the hits of one lookup, which found ``num_cached`` tokens in the mirror of each instance."""

    def __init__(self, demand: Demand, num_cached: Mapping[str, int], monitors: Mapping[str, ProxyMonitor], clock: Clock) -> None:
        self._hashes = demand.block_hashes
        self._num_tokens = demand.prompt_tokens
        self._num_cached = num_cached
        self._monitors = monitors
        self._clock = clock
        self._counted_at = clock.now()
        self._ratios: dict[str, float] = {}

    def find(self) -> Mapping[str, float]:
        """Return the hit ratio that is left on each instance whose hit has shrunk."""
        now = self._clock.now()
        if now >= self._counted_at + _MAX_AGE_SECONDS:
            self._counted_at = now
            self._ratios = self._count()
        return self._ratios

    def _count(self) -> dict[str, float]:
        ratios = {}
        for name, num_earlier in self._num_cached.items():
            mirror = self._monitors[name].mirror if name in self._monitors else None
            if mirror is None or not mirror.is_complete or num_earlier < MIN_HIT_RATIO * self._num_tokens:
                continue
            blocks = self._hashes.get(mirror.block_size, ())
            num_left = mirror.count_cached(blocks) * mirror.block_size if blocks else num_earlier
            if num_left < num_earlier:
                ratios[name] = num_left / self._num_tokens
        return ratios
