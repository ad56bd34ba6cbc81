"""Counts where the KV of each prompt came from, and times prefill steps, so that a router can tell what caches save.

Pure (no I/O).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvferry.stored import STORE_SOURCES

# A request that computes fewer tokens than this in a step counts as decoding, perhaps with draft tokens.
_MIN_PREFILL_TOKENS = 16
_MAX_STEPS_IN_FLIGHT = 64


class StepTime(NamedTuple):
    """How long a step took, and how long the engine had no step in flight before it."""

    seconds: float
    gap_seconds: float


class PromptMeter:
    """Counts prompt tokens by the source of their KV, and times prefill steps, for the connector's Prometheus metrics."""

    def __init__(self) -> None:
        self._counts: dict[str, float] = defaultdict(float)
        # Each step in flight has its start time, its number of prefill tokens and its total number of tokens.
        self._steps: deque[tuple[float, int, int]] = deque(maxlen=_MAX_STEPS_IN_FLIGHT)
        self._last_end = 0.0
        self._max_prefill_tokens = 0
        self._is_warm = False

    def count_prompt(self, num_tokens: int, num_cached: int, num_stored: Sequence[int]) -> None:
        """Count a prompt's tokens by the source of their KV.

        ``num_cached`` tokens were in vLLM's prefix cache, ``num_stored`` has the number read from each tier of the store, and the
        rest are computed.
        """
        counts = {"engine": min(num_cached, num_tokens), **dict(zip(STORE_SOURCES, num_stored, strict=False))}
        counts["computed"] = max(0, num_tokens - sum(counts.values()))
        for source, count in counts.items():
            if count:
                self._counts[f"prompt_tokens:{source}"] += count

    def start_step(self, num_scheduled: Iterable[int], num_tokens: int, now: float) -> None:
        """Record the start of a step with ``num_tokens`` tokens. ``num_scheduled`` has the number of tokens of each request."""
        self._steps.append((now, sum(filter(_MIN_PREFILL_TOKENS.__le__, num_scheduled)), num_tokens))

    def end_step(self, now: float) -> StepTime | None:
        """Record the end of the oldest step in flight. If steps overlap, its time counts from the end of the previous one.

        Return its time, or None for an empty step and for the engine's first one, which may compile kernels. Only large prefills
        enter the metrics. In a small one the fixed cost of a step dominates, which a cache hit does not save.
        """
        if not self._steps:
            return None
        started, num_prefilled, num_tokens = self._steps.popleft()
        if not num_tokens:
            return None
        gap_seconds = max(0.0, started - self._last_end)
        seconds = now - max(started, self._last_end)
        self._last_end = now
        if not self._is_warm:
            self._is_warm = True
            return None
        self._max_prefill_tokens = max(self._max_prefill_tokens, num_prefilled)
        if num_prefilled and 2 * num_prefilled >= self._max_prefill_tokens:
            self._counts["timed_prefill_tokens"] += num_prefilled
            self._counts["timed_prefill_seconds"] += seconds * num_prefilled / num_tokens
        return StepTime(seconds, gap_seconds)

    def take_counts(self) -> dict[str, float]:
        """Return and clear the counter increments since the last call."""
        counts = dict(self._counts) if self._counts else {}
        self._counts.clear()
        return counts
