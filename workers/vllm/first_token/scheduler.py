"""Decides whether a decode request uses the first token that its prefill instance sampled, and adds it to a step's outputs.

The decision waits until all ranks have received the KV, so that no load can fail after the client has seen the token. A hand-off
succeeds only between instances with the same weights, adapter and prompt, so those need no further check.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.compat import first_token as compat
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import ConnectorOutput, Request, Step, VllmConfig
from kvferry.workers.vllm.first_token.settings import digest_settings, find_obstacle
from kvferry.workers.vllm.hooks.contexts import SchedulerContext
from kvferry.workers.vllm.hooks.events import SchedulerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata
from kvferry.workers.vllm.identity.weights import EngineWeights, WeightView
from kvferry.workers.vllm.messages.first_token import Sampled, StepTokens, TokenOutcome
from kvferry.workers.vllm.metadata import EMPTY_PLAN, Load
from kvferry.workers.vllm.resume.core import ResumedRequests
from kvferry.workers.vllm.worker_side import RankReport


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


def start(context: SchedulerContext) -> FirstTokens | UnusedTokens:
    engine = context.setup.vllm_config
    if not context.setup.groups.transfers_last_token:
        return UnusedTokens(TokenOutcome.MODEL)
    if why := compat.find_obstacle(engine):
        raise FeatureUnavailableError(why, is_expected=True)
    features = context.features
    trails = features.get_hooks(ResumedRequests) if features.is_on(OptionalFeature.FAILOVER) else None
    return FirstTokens(engine, context.side.weights, trails)


def count_unused(_: SchedulerContext, __: str) -> UnusedTokens:
    return UnusedTokens(TokenOutcome.ENGINE)


class UnusedTokens(SchedulerHooks):
    """Counts every hand-off under the ``outcome`` for which this engine samples all first tokens itself."""

    def __init__(self, outcome: TokenOutcome) -> None:
        self._outcome = outcome
        self._num_loads = 0

    def plan_step(self, _: Step, metadata: StepMetadata) -> None:
        if metadata.plan is not None:
            self._num_loads += len(metadata.plan.loads)

    def take_counts(self) -> dict[str, int]:
        counts = {f"first_tokens:{self._outcome}": self._num_loads} if self._num_loads else {}
        self._num_loads = 0
        return counts


class FirstTokens(SchedulerHooks):
    """Emits the first tokens that hand-offs supply.

    Create it while vLLM creates its scheduler. The connector API cannot add output, so this wraps ``update_from_output``.
    """

    def __init__(self, engine: VllmConfig, weights: EngineWeights, trails: ResumedRequests | None) -> None:
        self._engine = engine
        self._weights = weights
        self._trails = trails
        self._scheduler = require_on_stack("SchedulerInterface")
        self._candidates: dict[str, _Candidate] = {}
        # The first tokens that prefill instances have sampled and that this engine emits with the current step, by request ID.
        self._due: dict[str, int] = {}
        # The first tokens from prefill instances, by request ID, that have been output but not yet passed to the model runner,
        # which gets each when its request is first scheduled.
        self._adopted: dict[str, int] = {}
        self._counts = Counter[TokenOutcome]()
        intercept(self._scheduler, "update_from_output", self._finish_step)

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        """Add what the ranks need in this step to hand off first output tokens from prefill to decode.

        Prefill ranks get digests of the sampling settings, and decode ranks get the tokens that hand-offs have supplied. This
        also starts tracking the step's new KV loads, which may bring such tokens.
        """
        plan = metadata.plan or EMPTY_PLAN
        for load in plan.loads:
            self._follow(load)
        if not (plan.prompts or self._adopted):
            return
        tokens = StepTokens({}, {})
        for prompt in plan.prompts:
            request = self._scheduler.requests[prompt.request]
            if find_obstacle(request) is None:
                tokens.settings[prompt.request] = digest_settings(self._engine, request)
        for req_id in self._adopted.keys() & step.num_scheduled_tokens.keys():
            tokens.adopted[req_id] = self._adopted.pop(req_id)
        metadata.first_tokens = tokens

    def apply_output(self, output: ConnectorOutput, report: RankReport) -> None:
        """Record the tokens that ranks have received, and decide on each whose hand-off has ended on all ranks."""
        for req_id, each in report.first_tokens.items():
            if (candidate := self._candidates.get(req_id)) is not None:
                candidate.received = each
        for req_id in output.finished_recving or ():
            if (candidate := self._candidates.pop(req_id, None)) is None:
                continue
            verdict = self._decide(candidate)
            if isinstance(verdict, Sampled):
                self._due[req_id] = verdict.token
                verdict = TokenOutcome.PREFILL
            self._counts[verdict] += 1

    def finish_request(self, request: Request, _: object) -> None:
        req_id = request.request_id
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

    def _follow(self, load: Load) -> None:
        request = self._scheduler.requests.get(load.request)
        # vLLM can schedule a KV load between two steps, so the request may have ended since. It then does not need the first
        # output token from the prefill instance.
        if request is None or request.is_finished():
            return
        obstacle = find_obstacle(request)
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
        can_report = self._trails is None or self._trails.can_report(request.request_id)
        if self._may_have_other_weights(candidate) or not can_report:
            return TokenOutcome.WEIGHTS
        return candidate.received

    def _may_have_other_weights(self, candidate: _Candidate) -> bool:
        return self._weights.is_checking or self._weights.view != candidate.weights

    def _finish_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        outputs = original(*args, **kwargs)
        while self._due:
            req_id, token = self._due.popitem()
            self._adopted[req_id] = token
            report = {} if self._trails is None else self._trails.take_report(req_id)
            compat.emit_token(self._scheduler, outputs, req_id, token, report)
        return outputs
