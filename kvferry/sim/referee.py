"""Tells during a run when too many requests have missed their objectives. An overloaded run is the slowest to simulate."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from kvferry.sim.model.spec import Request
from kvferry.sim.results import Objectives, Outcome, count_warmup


class Referee:
    def __init__(self, requests: Sequence[Request], objectives: Objectives, min_goodput: float) -> None:
        measured = requests[count_warmup(len(requests)) :]
        self._objectives = objectives
        self._num_misses_left = (1 - min_goodput) * len(measured) + 1
        self._upcoming = deque(measured if min_goodput else ())
        self._undecided: list[Request] = []

    def has_failed(self, ttfts: Mapping[int, float], outcomes: Mapping[int, Outcome], now: float) -> bool:
        """Return whether the goodput can no longer be reached. The mappings are by request number."""
        while self._upcoming and self._upcoming[0].seconds < now:
            self._undecided.append(self._upcoming.popleft())
        undecided = []
        for request in self._undecided:
            outcome = outcomes.get(request.number)
            if ttfts.get(request.number, now - request.seconds) > self._objectives.scale_ttft(request.num_prompt_tokens):
                self._num_misses_left -= 1
            elif outcome is None:
                undecided.append(request)
            elif outcome.tpot > self._objectives.tpot:
                self._num_misses_left -= 1
        self._undecided = undecided
        return self._num_misses_left < 0
