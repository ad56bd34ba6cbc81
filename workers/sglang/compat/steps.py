"""Hooks that run between two decode steps of a scheduler. With overlap scheduling, the earlier step is then still in flight."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe


def run_before_step(scheduler: Any, subscriber: Subscriber, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with the running batch before each decode step, and before SGLang preempts requests for that step."""

    def update(original: Callable[[Any], Any], /, batch: Any) -> Any:
        callback(batch)
        return original(batch)

    subscribe(scheduler, "update_running_batch", subscriber, update)


def finish_step(scheduler: Any) -> None:
    """Process the result of the overlap scheduler's step in flight, if there is one, as SGLang does for a pause."""
    if _has_step_in_flight(scheduler):
        step = scheduler.inflight_steps.popleft()
        scheduler.process_batch_result(step.batch, step.result)
        scheduler.last_batch = None


def lacks_memory(batch: Any) -> bool:
    """Return whether SGLang would have to retract a request to run the next step of a batch."""
    rows = [row for row, request in enumerate(batch.reqs) if not request.finished()]
    return bool(rows) and not batch.check_decode_mem(selected_indices=rows)


def protect_retractions(scheduler: Any) -> None:
    """Patch the overlap scheduler to finish its step in flight before it preempts (retracts) a request.

    SGLang would otherwise discard that step's token, but save the recurrent states and circular buffers that the step has already
    advanced. On resuming, the request would apply its last token to them twice. Preemption by ``/pause_generation`` needs no
    patch, because SGLang finishes the step there.
    """
    retracts_at_random = "SGLANG_TEST_RETRACT" in os.environ

    def prepare(batch: Any) -> None:
        if _has_step_in_flight(scheduler) and (retracts_at_random or lacks_memory(batch)):
            finish_step(scheduler)

    run_before_step(scheduler, Subscriber.CORE, prepare)


def _has_step_in_flight(scheduler: Any) -> bool:
    """Return whether the overlap scheduler has a step whose result is unprocessed.

    A pipeline stage never does here, because it processes a microbatch's result before it schedules that microbatch again.
    """
    return bool(scheduler.last_batch and scheduler.inflight_steps)
