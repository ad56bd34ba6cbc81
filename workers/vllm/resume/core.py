"""Hooks into vLLM's scheduler to admit, restore and check the requests that resume a stream from another instance."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import Difference
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import check_needs, report_off
from kvferry.workers.vllm.cache.groups import Groups
from kvferry.workers.vllm.compat import scheduling
from kvferry.workers.vllm.compat.resume import can_restore_outputs
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.compat.types import Request, Step, VllmConfig
from kvferry.workers.vllm.identity.timeline import ModelChange
from kvferry.workers.vllm.identity.weights import EngineWeights
from kvferry.workers.vllm.resume.admission import MoveAdmission
from kvferry.workers.vllm.resume.handoffs import MoveHandoffs
from kvferry.workers.vllm.resume.messages import ModelReport, encode
from kvferry.workers.vllm.resume.model_check import ModelCheck
from kvferry.workers.vllm.resume.scheduler import OutputRestorer


class ResumedRequests:
    """Handles, in vLLM's scheduler, the requests that fail over or migrate from one instance to another.

    Create it while vLLM creates its scheduler. ``hands_off`` is False if another connector performs the hand-offs.

    The connector API cannot end a request, and can attach data only to a request's final output. So this wraps the scheduler's
    ``update_from_output``, which turns a step's tokens into outputs.
    """

    def __init__(self, engine: VllmConfig, groups: Groups, weights: EngineWeights, *, hands_off: bool) -> None:
        self._weights = weights
        self._outputs = OutputRestorer(engine, hands_off=hands_off)
        self._models = ModelCheck()
        self._handoffs: MoveHandoffs | None = None
        self._admission: MoveAdmission | None = None
        scheduler = find_on_stack("SchedulerInterface")
        if scheduler is None:
            report_off(OptionalFeature.FAILOVER, "the connector was not created by a SchedulerInterface")
        self._is_enabled = scheduler is not None and can_restore_outputs(engine)
        if not self._is_enabled:
            return
        self._scheduler = scheduler
        intercept(scheduler, "update_from_output", self._finish_step)
        if not engine.cache_config.enable_prefix_caching and engine.kv_transfer_config.kv_role != "kv_producer":
            report_off(OptionalFeature.MOVES_WITH_KV, "a move takes its KV from the prefix cache, which is off", is_expected=True)
        if check_needs(OptionalFeature.MOVES_WITH_KV, scheduling.QUEUE_NEEDS):
            may_preempt = groups.has_all_tokens and engine.cache_config.enable_prefix_caching
            self._handoffs = MoveHandoffs(scheduling.Queues(scheduler), may_preempt=may_preempt)
        if check_needs(OptionalFeature.MOVE_ADMISSION, scheduling.ROOM_NEEDS):
            self._admission = MoveAdmission(scheduling.Queues(scheduler))

    def add_request(self, request: Request) -> int:
        """Register a new request, and restore any output that it has produced on another instance.

        For a prefill request, that output is appended to the prompt and its number of tokens is returned. Otherwise the result is
        0.
        """
        num_outputs = self._outputs.add_request(request)
        if self._is_enabled:
            self._models.add_request(request)
        if self._admission is not None and not self._admission.admit(request):
            self._models.refuse(request.request_id, Difference.ROOM)
        if num_outputs and self._handoffs is not None:
            self._handoffs.add_request(request, num_outputs)
        return num_outputs

    def prepare(self, request: Request, num_cached: int) -> bool:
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

    def plan_step(self, step: Step) -> int:
        """Assign a sequence number to a newly scheduled step, and return it.

        Ranks use these numbers to report at which step their model weights changed.
        """
        if self._is_enabled:
            self._models.plan_step(step)
        return self._models.last_planned_step

    def can_report(self, req_id: str) -> bool:
        """Return whether a request may emit the first token that its prefill instance sampled, before it has run here.

        If the request can fail over, the token must come with the identity of the weights and LoRA adapter, which the API server
        records for that failover. The result is False until the engine knows both.
        """
        return self._models.can_report(req_id)

    def take_report(self, req_id: str) -> dict[str, Any]:
        """Return ``kv_transfer_params`` that tell the API server which weights and LoRA adapter compute a request.

        The API server records them for a later failover. Call this when emitting a first token that the prefill instance sampled.
        """
        return self._models.take_report(req_id)

    def finish_request(self, request: Request) -> None:
        self._outputs.finish_request(request)
        self._models.finish_request(request.request_id)
        if self._admission is not None:
            self._admission.finish_request(request.request_id)
        if self._handoffs is not None:
            self._handoffs.finish_request(request.request_id)

    def _finish_step(self, original: Callable[..., Any], /, step: Step, runner_output: Any, *args: Any, **kwargs: Any) -> Any:
        changes: list[ModelChange] = []
        for report in scheduling.list_worker_reports(runner_output):
            changes += getattr(report, "model_changes", ())
        refusals, reports = self._models.check_step(step, changes)
        # Abort the resumed requests that may not continue with this engine's weights or adapter. Doing so before vLLM reads the
        # step's output makes it discard their new tokens.
        clients = {req_id: scheduling.abort_request(self._scheduler, req_id) for req_id in refusals}
        outputs = original(step, runner_output, *args, **kwargs)
        if reports:
            for of_client in outputs.values():
                self._models.add_reports(of_client.outputs, reports)
        for req_id, difference in refusals.items():
            scheduling.add_abort_output(outputs, clients[req_id], req_id, encode(ModelReport(difference=difference)))
        if self._handoffs is not None:
            self._handoffs.make_room()
        return outputs
