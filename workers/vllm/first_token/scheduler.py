"""Decides whether a decode request uses the first token that its prefill instance sampled, and adds it to a step's outputs.

The decision waits until all ranks have received the KV, so that no load can fail after the client has seen the token. A hand-off
succeeds only between instances with the same weights, adapter and prompt, so those need no further check.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import check_needs, report_off
from kvferry.workers.vllm.cache.groups import Groups
from kvferry.workers.vllm.compat import first_token as compat
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.compat.types import ConnectorOutput, Request, Step, VllmConfig
from kvferry.workers.vllm.first_token.messages import Sampled, StepTokens, TokenOutcome
from kvferry.workers.vllm.first_token.settings import digest_settings, find_obstacle
from kvferry.workers.vllm.identity.weights import EngineWeights, WeightView
from kvferry.workers.vllm.metadata import Load, StepPlan
from kvferry.workers.vllm.resume.core import ResumedRequests


@dataclass(slots=True)
class _Candidate:
    """A decode request whose hand-off may include the first token that the prefill instance sampled.

    ``weights`` identifies this engine's weights when the hand-off was planned, so that a weight update since then can be
    detected.
    """

    request: Request
    settings: str
    weights: WeightView
    received: Sampled | TokenOutcome = TokenOutcome.NOT_SENT


class FirstTokens:
    """Emits the first tokens that hand-offs supply.

    Create it while vLLM creates its scheduler. The connector API cannot add output, so this wraps ``update_from_output``.
    """

    def __init__(self, engine: VllmConfig, groups: Groups, weights: EngineWeights, trails: ResumedRequests) -> None:
        self._engine = engine
        self._weights = weights
        self._trails = trails
        self._scheduler = find_on_stack("SchedulerInterface")
        self._candidates: dict[str, _Candidate] = {}
        # The first tokens that prefill instances have sampled and that this engine emits with the current step, by request ID.
        self._due: dict[str, int] = {}
        # The first tokens from prefill instances, by request ID, that have been output but not yet passed to the model runner,
        # which gets each when its request is first scheduled.
        self._adopted: dict[str, int] = {}
        self._counts = Counter[TokenOutcome]()
        self._obstacle = self._check_engine(groups)
        if self._obstacle is None:
            intercept(self._scheduler, "update_from_output", self._finish_step)

    def plan_step(self, plan: StepPlan, step: Step) -> StepTokens | None:
        """Return what the ranks need in this step to hand off first output tokens from prefill to decode, or None.

        Prefill ranks get digests of the sampling settings, and decode ranks get the tokens that hand-offs have supplied. This
        also starts tracking the step's new KV loads, which may bring such tokens.
        """
        for load in plan.loads:
            self._follow(load)
        if self._obstacle is not None or not (plan.prompts or self._adopted):
            return None
        tokens = StepTokens({}, {})
        for prompt in plan.prompts:
            request = self._scheduler.requests[prompt.request]
            if find_obstacle(request) is None:
                tokens.settings[prompt.request] = digest_settings(self._engine, request)
        for req_id in self._adopted.keys() & step.num_scheduled_tokens.keys():
            tokens.adopted[req_id] = self._adopted.pop(req_id)
        return tokens

    def receive(self, received: Mapping[str, Sampled | TokenOutcome]) -> None:
        """Record the first tokens that ranks have received. Other ranks may still be loading the same requests."""
        for req_id, each in received.items():
            if (candidate := self._candidates.get(req_id)) is not None:
                candidate.received = each

    def end_loads(self, output: ConnectorOutput) -> None:
        """Decide, for each hand-off that has ended, whether to use the prefill instance's first token.

        The caller must first process the ranks' reports from the same step. They deliver the tokens, and reveal any weight update
        that would make a token unusable.
        """
        for req_id in output.finished_recving or ():
            if (candidate := self._candidates.pop(req_id, None)) is None:
                continue
            verdict = self._decide(candidate)
            if isinstance(verdict, Sampled):
                self._due[req_id] = verdict.token
                verdict = TokenOutcome.PREFILL
            self._counts[verdict] += 1

    def finish_request(self, req_id: str) -> None:
        self._candidates.pop(req_id, None)
        self._due.pop(req_id, None)
        self._adopted.pop(req_id, None)

    def take_counts(self) -> dict[str, int]:
        """Return and clear the counts of first tokens by outcome, for the metrics."""
        if not self._counts:
            return {}
        counts = {f"first_tokens:{outcome}": count for outcome, count in self._counts.items()}
        self._counts.clear()
        return counts

    def _check_engine(self, groups: Groups) -> TokenOutcome | None:
        if not groups.transfers_last_token:
            return TokenOutcome.MODEL
        if self._scheduler is None:
            report_off(OptionalFeature.FIRST_TOKEN, "the connector was not created by a SchedulerInterface")
            return TokenOutcome.ENGINE
        if why := compat.find_obstacle(self._engine):
            report_off(OptionalFeature.FIRST_TOKEN, why, is_expected=True)
            return TokenOutcome.ENGINE
        return None if check_needs(OptionalFeature.FIRST_TOKEN, compat.SCHEDULER_NEEDS) else TokenOutcome.ENGINE

    def _follow(self, load: Load) -> None:
        if self._obstacle is not None:
            self._counts[self._obstacle] += 1
            return
        request = self._scheduler.requests.get(load.request)
        # vLLM can schedule a KV load between two steps, so the request may have ended since. It then does not need the first
        # output token from the prefill instance.
        if request is None or request.is_finished():
            return
        obstacle = find_obstacle(request)
        if obstacle is None and request.num_computed_tokens < request.num_prompt_tokens:
            obstacle = TokenOutcome.SPLIT
        if obstacle is None:
            self._candidates[load.request] = _Candidate(request, digest_settings(self._engine, request), self._weights.view)
        else:
            self._counts[obstacle] += 1

    def _decide(self, candidate: _Candidate) -> Sampled | TokenOutcome:
        request = candidate.request
        # After a failed KV load, vLLM lowers num_computed_tokens to recompute the prompt. The prefill instance's first token is
        # then not used.
        if request.num_computed_tokens < request.num_prompt_tokens:
            return TokenOutcome.FAILED_LOAD
        if isinstance(candidate.received, TokenOutcome):
            return candidate.received
        if candidate.received.settings != candidate.settings:
            return TokenOutcome.SETTINGS
        if self._may_have_other_weights(candidate) or not self._trails.can_report(request.request_id):
            return TokenOutcome.WEIGHTS
        return candidate.received

    def _may_have_other_weights(self, candidate: _Candidate) -> bool:
        return self._weights.is_checking or self._weights.view != candidate.weights

    def _finish_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        outputs = original(*args, **kwargs)
        while self._due:
            req_id, token = self._due.popitem()
            self._adopted[req_id] = token
            report = self._trails.take_report(req_id)
            compat.emit_token(self._scheduler, outputs, req_id, token, report)
        return outputs
