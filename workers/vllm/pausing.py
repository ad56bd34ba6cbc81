"""Ends the connector's work when vLLM pauses, sleeps or resets its prefix cache.

vLLM completes a pause only once no transfer holds a block, and a hand-off ends only once its other instance runs. If that one is
paused too, each would wait for the other. So a transfer gets a moment to finish, and is then preempted. Its blocks are freed in
the usual way, after the ranks have reported that no peer can access them. The price is that the prompt is computed again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Any

from kvferry.common.logs import shown
from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.compat.pausing import finish_transfers, preempt_loaded
from kvferry.workers.vllm.compat.runtime import find_on_stack, require_on_stack
from kvferry.workers.vllm.compat.types import Request, Step
from kvferry.workers.vllm.hooks.contexts import SchedulerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata

log = logging.getLogger(__name__)

# How long transfers may go on once a paused engine has nothing left to compute.
_GRACE_SECONDS = 0.05
# A reset blocks the engine while it waits for transfers. If a sidecar or a peer's GPU does not confirm their end, it fails.
_MAX_RESET_SECONDS = 5.0


class PausingScheduler(SchedulerHooks):
    """Preempts the transfers of a paused engine. It starts after the features that have work to preempt."""

    def __init__(self, context: SchedulerContext) -> None:
        self._side = context.side
        self._scheduler = require_on_stack("Scheduler")
        self._core = require_on_stack("EngineCore")
        # A core without its own process returns each step's outputs to its caller, so no one else may step it.
        self._may_step = find_on_stack("EngineCoreProc") is not None
        scheduler = self._scheduler
        # Another connector's transfers also keep the scheduler busy, and nothing would end them.
        self._has_transfers = scheduler.connector.has_pending_push_work if context.setup.has_siblings else scheduler.has_requests
        self._preempt_features = context.features.list_handlers(SchedulerHooks.preempt_work)
        self._loaded: dict[str, Request] = {}  # The requests that have got blocks for a load, and have not run since.
        self._idle_since = math.inf
        intercept(self._core, "reset_prefix_cache", self._reset_prefix_cache)

    def note_load(self, request: Request) -> None:
        self._loaded[request.request_id] = request

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        if self._loaded:
            for req_id in self._loaded.keys() & step.num_scheduled_tokens.keys():
                del self._loaded[req_id]
        if not (metadata.is_idle and self._scheduler.pause_state):
            self._idle_since = math.inf
            return
        now = time.monotonic()
        self._idle_since = min(self._idle_since, now)
        if now - self._idle_since >= _GRACE_SECONDS:
            self._preempt_work()

    def finish_request(self, request: Request, _: object) -> None:
        self._loaded.pop(request.request_id, None)
        # With asynchronous scheduling, a prefill's last step ends only after an empty one has been planned.
        if request.num_computed_tokens:
            self._idle_since = math.inf

    def is_busy(self) -> bool:
        """Keep a paused engine stepping until its hand-offs have ended. vLLM would leave queued and loading requests alone."""
        return bool(self._scheduler.pause_state) and self._side.has_handoffs

    def _preempt_work(self) -> None:
        if num_handoffs := self._side.preempt_transfers():
            log.info("ending hand-offs for a pause or a cache reset: %s", shown(prompts=num_handoffs))
        for preempt in self._preempt_features:
            preempt()

    def _reset_prefix_cache(
        self, reset: Callable[..., bool], /, reset_running_requests: bool = False, *args: Any, **kwargs: Any
    ) -> bool:
        """Free the blocks that only transfers hold, if the reset would otherwise succeed.

        A request that has loaded KV counts as running, as it would be without a connector.
        """
        if reset_running_requests or not (self._scheduler.running or self._loaded):
            if self._may_step and self._scheduler.has_requests():
                finish_transfers(self._core, self._scheduler, self._has_transfers, _MAX_RESET_SECONDS)
            for request in reversed(self._loaded.values()):
                preempt_loaded(self._scheduler, request)
        return reset(reset_running_requests, *args, **kwargs)
