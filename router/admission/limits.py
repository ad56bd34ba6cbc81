"""The operator's limits and objectives for admission. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The values of the admission options. Times are in seconds, and 0 turns them off.

    Attributes:
        has_headroom: A tenant beyond its share leaves room for the others, and a model that has not been timed starts slowly.
    """

    max_requests: int | None = None
    max_queue: int | None = None
    max_backlog: float = 2.0
    ttft_objective: float = 0.0
    ttft_objective_tokens: int = 4096
    tpot_objective: float = 0.0
    weights: Mapping[str, float] = field(default_factory=dict)
    has_headroom: bool = True

    @property
    def backlog_seconds(self) -> float:
        """The most work to queue at an instance.

        The other half of the TTFT objective is for waiting in the router's fair queue.
        """
        return min(self.max_backlog, self.ttft_objective / 2 or math.inf) or math.inf

    @property
    def defers_cold_requests(self) -> bool:
        """Whether cached sessions go first. An explicit backlog restores the order of arrival, and a TTFT objective needs it."""
        return self.has_headroom and not self.ttft_objective

    def scale_ttft(self, num_tokens: int, prefill_seconds: float) -> float:
        """Return a prompt's TTFT objective. If its prefill alone takes longer, the objective bounds only its other delays."""
        objective = self.ttft_objective * max(1.0, num_tokens / self.ttft_objective_tokens)
        return objective + prefill_seconds if prefill_seconds >= objective else objective
