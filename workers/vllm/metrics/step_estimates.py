"""Estimates how long a prefill step will at least take, from the engine's recent steps. Pure (no I/O).

A step's time has a fixed part, a part for each token, and a part for each pair of tokens in attention. So a step that has a
fraction of another's tokens and pairs takes at least that fraction of its time, whatever the model and the GPU.
"""

from __future__ import annotations

import heapq
import statistics
from collections import deque

from kvferry.common.protocol.steps import StepTotals

_MAX_STEPS = 256
# The median of this many ignores a step that was slow for another reason, such as compiling a kernel.
_NUM_SIMILAR_STEPS = 3


class StepEstimator:
    def __init__(self) -> None:
        self._steps: deque[StepTotals] = deque(maxlen=_MAX_STEPS)

    def add(self, step: StepTotals) -> None:
        if step.num_pairs:
            self._steps.append(step)

    def estimate(self, num_tokens: int, num_pairs: int) -> float:
        """Return the seconds for which a step with this work can be relied on to run, or 0 if no prefill has been timed."""
        bounds = []
        for step in reversed(self._steps):
            ratios = num_tokens / step.num_prompt_tokens, num_pairs / step.num_pairs
            fraction = min(1.0, *ratios)
            similarity = fraction / max(ratios)
            bounds.append((similarity, fraction * step.seconds))
        closest = heapq.nlargest(_NUM_SIMILAR_STEPS, bounds, key=lambda bound: bound[0])
        return statistics.median_low(seconds for _, seconds in closest) if closest else 0.0
