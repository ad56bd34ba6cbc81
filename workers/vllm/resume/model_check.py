"""Reports which weights and adapter produce a request's tokens, and refuses to resume a request under different ones.

A resumed request is first checked before it gets any blocks, so that a refusal wastes no transfer or prefill. But the weights can
change while the request waits, and the ranks load an adapter only in the step that needs it. The check is therefore repeated
after each of the request's steps until it has a new token, and runs before vLLM emits that token.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from kvferry.common.protocol.trails import Computation, Difference
from kvferry.workers.resume.computation import find_model_difference
from kvferry.workers.vllm.compat.types import Request, Step
from kvferry.workers.vllm.identity.timeline import BASE, ModelChange, ModelTimeline, draw_unknown_name
from kvferry.workers.vllm.resume.messages import ModelOrder, ModelReport, encode, read_order


@dataclass(slots=True)
class _Sequence:
    """A request whose model weights and LoRA adapter are tracked, so that a failover never resumes it under others.

    Attributes:
        adapter_id: The ID of the request's LoRA adapter, or 0 if it has none.
        cache_salt: The request's cache salt on arrival. The connector changes the salt when a weight update makes the request's
            KV stale.
        first_step: The first engine step in which the request may have KV. A later weight change makes that KV stale.
        first_version: The name of the weights at that step, if they were known. KV that it loads or finds cached is theirs.
        versions: Its keys name the weights that have computed it so far.
    """

    order: ModelOrder
    adapter_id: int
    cache_salt: str | None
    first_step: int = 0
    first_version: str = ""
    versions: dict[str, None] = field(default_factory=dict)


class ModelCheck:
    """Tracks which weights and LoRA adapter compute each request that may later resume on another instance.

    It reports them with a request's first token and after they change, and does no work for other tokens.

    Attributes:
        last_planned_step: The sequence number of the latest scheduled engine step, counting from 1.
    """

    def __init__(self) -> None:
        self.last_planned_step = 0
        self._timeline = ModelTimeline()
        # The scheduled engine steps whose output has not been processed yet, each with its sequence number.
        self._steps: deque[tuple[Step, int]] = deque()
        self._sequences: dict[str, _Sequence] = {}
        self._unproven: set[str] = set()
        self._unreported: set[str] = set()
        self._refusals: dict[str, str] = {}

    def add_request(self, request: Request) -> None:
        order = read_order(request.sampling_params and request.sampling_params.extra_args)
        if order is None:
            return
        adapter_id = BASE if request.lora_request is None else request.lora_request.lora_int_id
        self._sequences[request.request_id] = _Sequence(order, adapter_id, request.cache_salt)
        self._unreported.add(request.request_id)
        if order.weights is not None:
            self._unproven.add(request.request_id)

    def finish_request(self, req_id: str) -> None:
        self._sequences.pop(req_id, None)
        self._unproven.discard(req_id)
        self._unreported.discard(req_id)
        self._refusals.pop(req_id, None)

    def refuse(self, req_id: str, difference: str) -> None:
        if req_id in self._sequences:
            self._refusals.setdefault(req_id, difference)

    def prepare(self, request: Request, num_cached: int, *, may_have_changed: bool) -> bool:
        """Return whether a waiting request may be scheduled. One resumed from another instance needs the same weights here.

        ``num_cached`` of its tokens are in vLLM's prefix cache. ``may_have_changed`` means that the ranks are still rechecking
        their weights, so the comparison is postponed.
        """
        req_id = request.request_id
        if (sequence := self._sequences.get(req_id)) is None:
            return True
        finds_own_stale_kv = num_cached > 0 and request.cache_salt != sequence.cache_salt
        if not finds_own_stale_kv:
            sequence.first_step = self.last_planned_step + 1
            sequence.first_version = self._timeline.version if self._timeline.get_name(BASE) else ""
            self._unreported.add(req_id)
        if req_id in self._unproven and not may_have_changed and not self._timeline.has_pending_changes:
            # Keep the request waiting while the weights are unknown. The ranks report them only with their first step.
            if self._timeline.get_name(BASE) is None:
                return False
            self._check(req_id, has_run=False)
        return req_id not in self._refusals

    def plan_step(self, step: Step) -> None:
        self.last_planned_step += 1
        self._steps.append((step, self.last_planned_step))

    def check_step(self, step: Step, changes: Sequence[ModelChange]) -> tuple[dict[str, str], dict[str, ModelReport]]:
        """After an engine step, check that requests resumed from another instance ran with the same weights as there.

        ``changes`` are the changes of weights or LoRA adapters that the ranks reported with the step's output.

        Return two dicts by request ID. The first says why a request failed the check, and the caller must end it before vLLM
        reads the output. The second says which weights computed a request, and is to be passed to :meth:`add_reports`.
        """
        number = self._take_number(step)
        if not (changes or self._unproven or self._unreported or self._refusals or self._timeline.has_pending_changes):
            return {}, {}
        self._timeline.add(changes, self.last_planned_step)
        if self._timeline.has_pending_changes and self._timeline.advance(number):
            self._unreported.update(self._sequences)
        for req_id in self._unproven:
            if req_id in step.num_scheduled_tokens:
                self._check(req_id, has_run=True)
        scheduled = [req_id for req_id in self._unreported if req_id in step.num_scheduled_tokens]
        return dict(self._refusals), {req_id: self._report(self._sequences[req_id]) for req_id in scheduled}

    def add_reports(self, outputs: Iterable[Any], reports: dict[str, ModelReport]) -> None:
        """Tell the API server which weights and LoRA adapter have produced each request's new tokens.

        The request's entry in ``reports`` goes into the ``kv_transfer_params`` of its ``EngineCoreOutput``, if that has a new
        token.
        """
        for output in outputs:
            req_id = output.request_id
            if req_id not in reports or not output.new_token_ids:
                continue
            output.kv_transfer_params = (output.kv_transfer_params or {}) | encode(reports[req_id])
            self._unreported.discard(req_id)
            # Stop comparing weights for all ``n`` samples of this resumed response. As soon as one of them emits a token here,
            # the router ends the whole response on the previous instance. If this engine refused another sample after that, the
            # sample would have no instance left to run on.
            if req_id in self._unproven:
                order = self._sequences[req_id].order
                self._unproven = {other for other in self._unproven if self._sequences[other].order != order}

    def can_report(self, req_id: str) -> bool:
        """Return whether a request may emit its prefill instance's first token before it has run a step on this engine.

        A resumable request must report which weights and LoRA adapter produce its tokens, so it may do so only if both are
        already known. Other requests always may.
        """
        if (sequence := self._sequences.get(req_id)) is None:
            return True
        if req_id in self._unproven or self._timeline.has_pending_changes:
            return False
        return all(self._timeline.get_name(part) is not None for part in (BASE, sequence.adapter_id))

    def take_report(self, req_id: str) -> dict[str, Any]:
        """Return the ``kv_transfer_params`` that report a request's weights and adapter, or {} if it is not resumable.

        They are emitted with the first token that the request's prefill instance sampled.
        """
        if (sequence := self._sequences.get(req_id)) is None:
            return {}
        self._unreported.discard(req_id)
        return encode(self._report(sequence))

    def _take_number(self, step: Step) -> int:
        # Skip over older steps that never finished, because vLLM drops the steps in flight when it recovers from a fault.
        while self._steps:
            planned, number = self._steps.popleft()
            if planned is step:
                return number
        return self.last_planned_step

    def _report(self, sequence: _Sequence) -> ModelReport:
        """Describe a sequence that the current weights are computing."""
        if sequence.first_version and self._timeline.is_stale(BASE, sequence.first_step):
            sequence.versions.setdefault(sequence.first_version)
        sequence.versions.setdefault(self._timeline.version)
        return replace(self._describe(sequence), versions=tuple(sequence.versions))

    def _describe(self, sequence: _Sequence) -> ModelReport:
        weights = self._timeline.get_name(BASE) or draw_unknown_name()
        adapter = ""
        if sequence.adapter_id != BASE:
            adapter = self._timeline.get_name(sequence.adapter_id) or draw_unknown_name()
        is_stale = any(self._timeline.is_stale(part, sequence.first_step) for part in (BASE, sequence.adapter_id))
        return ModelReport(weights, adapter, is_stale)

    def _check(self, req_id: str, *, has_run: bool) -> None:
        sequence = self._sequences[req_id]
        earlier = Computation(sequence.order.weights or "", sequence.order.adapter)
        own = self._describe(sequence)
        is_loaded = has_run or self._timeline.get_name(sequence.adapter_id) is not None
        if difference := find_model_difference(earlier, own.weights, own.adapter if is_loaded else earlier.adapter):
            self.refuse(req_id, difference)
        elif own.has_stale_kv:
            # The current weights and adapter match those of the request's previous instance, but were loaded after the request
            # started here. Refuse to resume it, because some of its KV may come from the weights or adapter before that load.
            had_other_weights = self._timeline.is_stale(BASE, sequence.first_step)
            self.refuse(req_id, Difference.WEIGHTS if had_other_weights else Difference.ADAPTER)
