"""Attributes a decode instance's failed hand-offs to prefill instances. Pure.

vLLM recomputes a prompt whose hand-off fails, so responses do not show the failure, and its metrics give only totals. If nothing
arrives, every source is suspect. If some hand-offs arrive, the suspects are the sources whose sidecars confirm none of theirs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

_MAX_CONSECUTIVE_LOSSES = 8


@dataclass(slots=True)
class _Streak:
    """Consecutive unconfirmed hand-offs from one source, and the decode instance's totals before the first of them."""

    num_lost_before: float
    num_confirmed_before: int
    length: int = 0
    models: set[str] = field(default_factory=set)


class HandoffHealth:
    """The recent hand-offs to one decode instance. A source is the name of a prefill instance.

    Attributes:
        failed_models: The models and adapters whose hand-offs made each source fail at the last :meth:`take_failing`.
    """

    def __init__(self) -> None:
        self._num_received = math.nan
        self._num_lost = 0.0
        self._num_lost_before = 0.0
        self._num_confirmed = 0
        self.failed_models: dict[str, set[str]] = {}
        self._models: set[str] = set()  # Models with unconfirmed hand-offs since the last successful one.
        self._sources: set[str] = set()  # Sources that were used since the last successful hand-off.
        self._num_outages = 0  # How often all sources were suspended since then.
        self._streaks: dict[str, _Streak] = {}
        self._num_suspensions: dict[str, int] = {}  # How often each source was suspended since its last confirmed hand-off.

    def note_start(self, source: str) -> None:
        self._sources.add(source)

    def note_end(self, source: str, *, is_confirmed: bool, model: str = "") -> None:
        """Record whether the source's sidecar reported a complete transfer. A missing report alone does not imply a failure."""
        if is_confirmed:
            self._num_confirmed += 1
            self._clear_suspicion(source)
        else:
            streak = self._streaks.setdefault(source, _Streak(self._num_lost, self._num_confirmed))
            streak.length += 1
            streak.models.add(model)
            self._models.add(model)

    def set_totals(self, num_received: float, num_lost: float) -> None:
        """Apply the decode instance's counters, which start from 0 when it restarts."""
        if num_received != self._num_received or num_lost < self._num_lost:
            self._sources = set()
            self._models = set()
            self._num_lost_before = num_lost
            self._num_outages = 0
        self._num_received = num_received
        self._num_lost = num_lost

    def take_failing(self) -> dict[str, int]:
        """Return the sources to suspend, each with its number of consecutive suspensions, and start counting them again."""
        failing: dict[str, int] = {}
        self.failed_models = {}
        # A request that the prefill instance refused can lose its hand-off too, but has no output and so names no model.
        if self._models and self._num_lost - self._num_lost_before >= (1 if self._num_outages else _MAX_CONSECUTIVE_LOSSES):
            self._num_outages += bool(self._sources)
            failing = dict.fromkeys(self._sources, self._num_outages)
            self.failed_models = dict.fromkeys(self._sources, self._models)
            self._sources = set()
            self._models = set()
            self._num_lost_before = self._num_lost
        for source, streak in list(self._streaks.items()):
            is_long = streak.length >= _MAX_CONSECUTIVE_LOSSES
            num_suspensions = self._num_suspensions.get(source, 0)
            has_losses = self._num_lost - streak.num_lost_before >= streak.length / 2  # The counter lags behind the responses.
            if has_losses and (num_suspensions or (is_long and self._num_confirmed > streak.num_confirmed_before)):
                failing[source] = self._num_suspensions[source] = num_suspensions + 1
                self.failed_models[source] = self._streaks.pop(source).models
            elif is_long:
                self._clear_suspicion(source)
        return failing

    def forget(self, source: str) -> None:
        """Drop all state about a prefill instance that has left."""
        self._sources.discard(source)
        self._clear_suspicion(source)

    def _clear_suspicion(self, source: str) -> None:
        self._streaks.pop(source, None)
        self._num_suspensions.pop(source, None)
