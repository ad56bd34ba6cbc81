"""Decides which KV loads may write their GPU blocks while the previous engine step still runs. Pure (no I/O).

A load, from a prefill instance or from the store, must not overwrite blocks that a queued kernel still uses. With asynchronous
scheduling, waiting for all queued kernels would cost a whole step.

The load need not wait for the step in flight. vLLM frees that step's blocks only once it has the step's output, so it cannot have
given them to the load. The load must still wait for earlier steps, because their draft-model kernels can run after vLLM has freed
their blocks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvferry.workers.vllm.compat.types import Step
from kvferry.workers.vllm.metadata import StepPlan


class OverlapPlanner:
    """Marks the KV loads that may write their blocks while the previous engine step is still running.

    That is safe only if the running step cannot be using a load's newly allocated blocks. The callback ``has_fenced_step`` checks
    this. It returns True if a step is running and vLLM will free none of that step's blocks until it ends.
    """

    def __init__(self, has_fenced_step: Callable[[], bool]) -> None:
        self._has_fenced_step = has_fenced_step
        # The blocks that vLLM has been told to zero since the last non-empty step. A load into one must wait for the zeroing.
        self._zeroed: set[int] = set()

    def extend(self, plan: StepPlan, step: Step) -> StepPlan:
        """Return ``plan`` with a mark on each KV load that may start while the previous engine step still runs.

        Call this for every step, because it also tracks the blocks that vLLM is about to zero. Loads into those must wait.
        """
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
