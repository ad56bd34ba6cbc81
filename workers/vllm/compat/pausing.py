"""Accesses the internals of vLLM's engine core and scheduler to free KV blocks before a reset of the prefix cache."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from kvferry.workers.vllm.compat.requests import is_loading
from kvferry.workers.vllm.compat.scheduling import Queues
from kvferry.workers.vllm.compat.types import Request


def finish_transfers(core: Any, scheduler: Any, has_transfers: Callable[[], bool], seconds: float) -> None:
    """Step an ``EngineCoreProc`` as in a pause with the mode ``keep``, until its transfers have ended or for ``seconds``.

    Call this between two steps. No other call to the engine runs meanwhile, so none can see or change the pause.
    """
    deadline = time.monotonic() + seconds
    previous = scheduler.pause_state
    scheduler.set_pause_state(type(previous).PAUSED_ALL)
    try:
        # With a connector, vLLM may free a preempted request's blocks only after the step in flight.
        while (has_transfers() or (core.batch_queue and scheduler.defer_block_free)) and time.monotonic() < deadline:
            core._process_engine_step()
    finally:
        scheduler.set_pause_state(previous)


def preempt_loaded(scheduler: Any, request: Request) -> None:
    """Free the blocks of a waiting request whose load has ended, and queue it to compute its prompt.

    Nothing happens during the load, because a rank may still write the blocks.
    """
    if is_loading(request):
        if request.request_id not in scheduler.finished_recving_kv_req_ids:
            return
        scheduler._update_waiting_for_remote_kv(request)
        statuses = type(request.status)
        request.status = statuses.PREEMPTED if request.num_preemptions else statuses.WAITING
    Queues(scheduler).remove([request])
    scheduler.kv_cache_manager.free(request)
    request.num_computed_tokens = 0
    scheduler._inflight_prefills.discard(request)
    if hasattr(scheduler, "deferred_waiting"):
        scheduler.deferred_waiting.discard(request)
    if hasattr(scheduler, "_unreserve_parked"):
        scheduler._unreserve_parked(request)
    scheduler.waiting.prepend_request(request)
