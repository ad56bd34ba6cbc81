"""Hooks into vLLM's scheduler to admit, restore and check the requests that resume a stream from another instance."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import Difference
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.features.declarations import FeatureUnavailableError, not_a_hook
from kvferry.workers.vllm.compat import resume, scheduling
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import Request, Step, VllmConfig
from kvferry.workers.vllm.hooks.contexts import SchedulerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata
from kvferry.workers.vllm.identity.timeline import ModelChange
from kvferry.workers.vllm.identity.weights import EngineWeights
from kvferry.workers.vllm.resume.admission import MoveAdmission
from kvferry.workers.vllm.resume.handoffs import MoveHandoffs
from kvferry.workers.vllm.resume.messages import ModelReport, encode
from kvferry.workers.vllm.resume.model_check import ModelCheck
from kvferry.workers.vllm.resume.scheduler import OutputRestorer
from kvferry.workers.vllm.worker_side import RankReport


def start(context: SchedulerContext) -> ResumedRequests:
    engine = context.setup.vllm_config
    # VLLM_USE_RUST_FRONTEND may also be set to "auto", but vLLM has resolved that by now.
    if os.environ.get("VLLM_USE_RUST_FRONTEND") == "1":
        raise FeatureUnavailableError("vLLM's Rust frontend cannot load kvferry's plug-in")
    if why := resume.find_setting_obstacle(engine):
        raise FeatureUnavailableError(why, is_expected=True)
    return ResumedRequests(engine, context.side.weights, hands_off=context.setup.handoff_sibling is None)


def start_handoffs(context: SchedulerContext) -> None:
    engine = context.setup.vllm_config
    has_prefix_cache = engine.cache_config.enable_prefix_caching
    if not has_prefix_cache and engine.kv_transfer_config.kv_role != "kv_producer":
        report_off(OptionalFeature.MOVES_WITH_KV, "a move takes its KV from the prefix cache, which is off", is_expected=True)
    queues = scheduling.Queues(require_on_stack("Scheduler"))
    resumed = context.features.get_hooks(ResumedRequests)
    resumed.handoffs = MoveHandoffs(queues, may_preempt=context.setup.groups.has_all_tokens and has_prefix_cache)


def start_admission(context: SchedulerContext) -> None:
    resumed = context.features.get_hooks(ResumedRequests)
    resumed.admission = MoveAdmission(scheduling.Queues(require_on_stack("Scheduler")))


class ResumedRequests(SchedulerHooks):
    """Handles, in vLLM's scheduler, the requests that fail over or migrate from one instance to another.

    Create it while vLLM creates its scheduler. ``hands_off`` is False if another connector performs the hand-offs.

    The connector API cannot end a request, and can attach data only to a request's final output. So this wraps the scheduler's
    ``update_from_output``, which turns a step's tokens into outputs.
    """

    def __init__(self, engine: VllmConfig, weights: EngineWeights, *, hands_off: bool) -> None:
        self._weights = weights
        self._outputs = OutputRestorer(engine, hands_off=hands_off)
        self._models = ModelCheck()
        self.handoffs: MoveHandoffs | None = None
        self.admission: MoveAdmission | None = None
        self._scheduler = require_on_stack("SchedulerInterface")
        intercept(self._scheduler, "update_from_output", self._finish_step)

    def add_request(self, request: Request) -> int:
        """Register a new request, and restore any output that it has produced on another instance.

        For a prefill request, that output is appended to the prompt and its number of tokens is returned. Otherwise the result is
        0.
        """
        num_outputs = self._outputs.add_request(request)
        self._models.add_request(request)
        if self.admission is not None and not self.admission.admit(request):
            self._models.refuse(request.request_id, Difference.ROOM)
        if num_outputs and self.handoffs is not None:
            self.handoffs.add_request(request, num_outputs)
        return num_outputs

    def may_schedule(self, request: Request, num_cached: int) -> bool:
        """Return whether a waiting request may be scheduled.

        A request that resumes another instance's output needs the same weights and adapter here, and its grammar must accept that
        output.
        """
        if not self._models.prepare(request, num_cached, may_have_changed=self._weights.is_checking):
            return False
        if self._outputs.prepare(request):
            return True
        self._models.refuse(request.request_id, "grammar")
        return False

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        """Assign a sequence number to a newly scheduled step.

        Ranks use these numbers to report at which step their model weights changed.
        """
        self._models.plan_step(step)
        metadata.number = self._models.last_planned_step

    @not_a_hook
    def can_report(self, req_id: str) -> bool:
        """Return whether a request may emit the first token that its prefill instance sampled, before it has run here.

        If the request can fail over, the token must come with the identity of the weights and LoRA adapter, which the API server
        records for that failover. The result is False until the engine knows both.
        """
        return self._models.can_report(req_id)

    @not_a_hook
    def take_report(self, req_id: str) -> dict[str, Any]:
        """Return ``kv_transfer_params`` that tell the API server which weights and LoRA adapter compute a request.

        The API server records them for a later failover. Call this when emitting a first token that the prefill instance sampled.
        """
        return self._models.take_report(req_id)

    def finish_request(self, request: Request, _: object) -> None:
        self._outputs.finish_request(request)
        self._models.finish_request(request.request_id)
        if self.admission is not None:
            self.admission.finish_request(request.request_id)
        if self.handoffs is not None:
            self.handoffs.finish_request(request.request_id)

    def _finish_step(self, original: Callable[..., Any], /, step: Step, runner_output: Any, *args: Any, **kwargs: Any) -> Any:
        changes: list[ModelChange] = []
        for report in scheduling.list_worker_reports(runner_output):
            if isinstance(report, RankReport):
                changes += report.model_changes
        refusals, reports = self._models.check_step(step, changes)
        # Abort the resumed requests that may not continue with this engine's weights or adapter. Doing so before vLLM reads the
        # step's output makes it discard their new tokens.
        clients = {}
        for req_id in refusals:
            clients[req_id] = scheduling.abort_request(self._scheduler, req_id)
        outputs = original(step, runner_output, *args, **kwargs)
        if reports:
            for of_client in outputs.values():
                self._models.add_reports(of_client.outputs, reports)
        for req_id, difference in refusals.items():
            scheduling.add_abort_output(outputs, clients[req_id], req_id, encode(ModelReport(difference=difference)))
        if self.handoffs is not None:
            self.handoffs.make_room()
        return outputs
