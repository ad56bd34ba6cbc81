"""Decides which hand-offs and store reads may write their blocks while the previous step still runs. Pure (no I/O).

A load must wait for every queued kernel that uses its blocks. With asynchronous scheduling, the queue holds a whole step. But
vLLM frees a step's blocks only once it has that step's output, so the step in flight cannot use a load's newly allocated blocks.
The load must still wait for the steps before that one, because a draft model's kernels can run after vLLM has received their
step's output and freed its blocks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvferry.workers.vllm.compat.types import Step
from kvferry.workers.vllm.metadata import StepPlan

__all__ = ["OverlapPlanner"]


class OverlapPlanner:
    """Marks the KV loads that may write their blocks while the previous engine step is still running.

    ``has_fenced_step`` returns whether the last non-empty step is still in flight, and vLLM defers freeing its blocks until it
    ends. Only then are a load's newly allocated blocks certain to be unused by that step.
    """

    def __init__(self, has_fenced_step: Callable[[], bool]) -> None:
        self._has_fenced_step = has_fenced_step
        # The blocks that vLLM has been told to zero since the last non-empty step. A load into one must wait for the zeroing.
        self._zeroed: set[int] = set()

    def extend(self, plan: StepPlan, step: Step) -> StepPlan:
        """Mark the loads of a step's plan that need not wait for the previous step. Call this for every step."""
        self._zeroed.update(getattr(step, "new_block_ids_to_zero", None) or ())
        if plan.loads and self._has_fenced_step():
            loads = (replace(load, overlaps_step=self._zeroed.isdisjoint(load.blocks)) for load in plan.loads)
            plan = replace(plan, loads=tuple(loads))
        if plan.stored.reads and self._has_fenced_step():
            reads = (replace(read, overlaps_step=self._zeroed.isdisjoint(read.blocks)) for read in plan.stored.reads)
            plan = replace(plan, stored=replace(plan.stored, reads=tuple(reads)))
        if step.total_num_scheduled_tokens:
            self._zeroed.clear()
        return plan
