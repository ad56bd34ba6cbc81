"""The audit's part of the scheduler side."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count
from math import lcm
from typing import Any

from kvferry.common.protocol.audits import PARAM, Action, Engine, Order, Sketch
from kvferry.common.protocol.digest import hash_values
from kvferry.workers.audit.availability import report_missing_key
from kvferry.workers.audit.host import describe_host, find_port_rate
from kvferry.workers.audit.keeper import NOT_KEPT, WEIGHTS_CHANGED, Keeper
from kvferry.workers.audit.orders import read_order
from kvferry.workers.audit.projection import derive_seed
from kvferry.workers.vllm.audit.messages import RankSketch, SketchTask
from kvferry.workers.vllm.compat.audit import describe_settings, evict_prompt, has_token_prompt, lower_priority
from kvferry.workers.vllm.compat.requests import get_adapter, truncate_prompt
from kvferry.workers.vllm.compat.types import BlockPool, Request, Step, VllmConfig
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.identity.weights import EngineWeights, WeightIdentity

__all__ = ["AuditScheduler"]


@dataclass(slots=True, eq=False)
class _Audit:
    """A request with an order.

    Attributes:
        weights: The engine's weights when vLLM last looked the request up, before which it had no KV.
        source: Where KV that vLLM loads for it comes from. Connectors clear the parameter that tells.
        num_cached: The tokens that vLLM had when it last asked for more.
        num_reused: The tokens that it had when it then started to compute, or None before that.
        task: The number of the task whose ``ranks`` count, or 0.
    """

    order: Order
    request: Request
    weights: WeightIdentity
    source: str
    arrived: float = field(default_factory=time.monotonic)
    wait_seconds: float = 0.0
    num_cached: int = 0
    num_reused: int | None = None
    task: int = 0
    ranks: list[RankSketch] = field(default_factory=list)
    obstacle: str = ""


class AuditScheduler:
    """Follows the requests that have an order. For all others, each method returns after one test."""

    def __init__(self, engine: VllmConfig, groups: Groups, pool: BlockPool, weights: EngineWeights, num_ranks: int) -> None:
        self._engine = engine
        self._groups = groups
        self._pool = pool
        self._weights = weights
        self._num_ranks = num_ranks
        self._running: dict[str, _Audit] = {}  # by request ID
        self._kept: Keeper[_Audit] = Keeper()
        self._numbers = count(1)
        report_missing_key()

    def add_request(self, request: Request) -> None:
        """Register a request before vLLM queues it."""
        if (order := read_order(request.kv_transfer_params)) is None:
            return
        if order.action.is_background:
            lower_priority(request)
        if order.action in (Action.RELOAD, Action.EVICT):
            evict_prompt(self._pool, request, len(self._groups.members))
        if order.action is Action.EVICT and has_token_prompt(request):
            truncate_prompt(request, 1)
        source = "hand-off" if request.kv_transfer_params.get("do_remote_prefill") else "store"
        self._running[request.request_id] = audit = _Audit(order, request, self._weights.identity, source)
        if not has_token_prompt(request):
            audit.obstacle = "the prompt has media or embeddings"

    def note_lookup(self, request: Request, num_cached: int) -> None:
        """Record a request's hit in vLLM's prefix cache. vLLM looks it up again after a preemption or a failed load."""
        if audit := self._running.get(request.request_id):
            audit.weights, audit.num_cached, audit.num_reused = self._weights.identity, num_cached, None

    def plan(self, step: Step) -> tuple[SketchTask, ...]:
        """Return the prompts to sketch after a step."""
        self._kept.expire()
        if not self._running:
            return ()
        tasks = []
        for req_id, audit in self._running.items():
            request, num_tokens = audit.request, step.num_scheduled_tokens.get(req_id, 0)
            start, length = request.num_computed_tokens, request.num_prompt_tokens
            if not (num_tokens and audit.order.action.is_sketched) or audit.obstacle or request.num_output_tokens:
                continue
            if audit.num_reused is None or start < audit.num_reused:  # A load that fails in its step moves the request back.
                audit.num_reused, audit.wait_seconds = start, time.monotonic() - audit.arrived
            if start < length <= start + num_tokens:
                audit.task, audit.ranks = next(self._numbers), []
                tables = tuple(map(tuple, step.kv_connector_block_state.get_block_ids(req_id)))
                seed, has_drafts = derive_seed(request.prompt_token_ids), start + num_tokens > length
                tasks.append(SketchTask(audit.order.id, audit.task, length, seed, tables, get_adapter(request), has_drafts))
                self._kept.put(audit.order.id, audit)
        return tuple(tasks)

    def apply(self, sketches: Iterable[RankSketch]) -> None:
        """Take in the ranks' sketches, after their reports of the weights."""
        for sketch in sketches:
            if (audit := self._kept.get(sketch.id)) is not None and audit.task == sketch.number:
                audit.ranks.append(sketch)
                if audit.weights.salt is None or audit.weights != self._weights.identity:
                    audit.obstacle = WEIGHTS_CHANGED

    def finish_request(self, request: Request) -> dict[str, Any] | None:
        """Return the ``kv_transfer_params`` of a request that collects a sketch, and otherwise None."""
        if (audit := self._running.pop(request.request_id, None)) is None:
            return None
        if audit.order.action is Action.COLLECT:
            return {PARAM: self._build_sketch(self._kept.take(audit.order.id)).encode()}
        if audit.obstacle or self._kept.get(audit.order.id) is audit:  # The router collects it only now.
            self._kept.put(audit.order.id, audit)
        return None

    def _build_sketch(self, audit: _Audit | None) -> Sketch:
        sketch = Sketch(self._description, NOT_KEPT)
        if audit is None or audit.num_reused is None or len(audit.ranks) < self._num_ranks:
            return replace(sketch, obstacle=(audit and audit.obstacle) or NOT_KEPT)
        ranks, num_cached = sorted(audit.ranks, key=lambda each: each.rank), min(audit.num_cached, audit.num_reused)
        obstacle = audit.obstacle or next((each.obstacle for each in ranks if each.obstacle), "")
        parts = () if obstacle else tuple(part for each in ranks for part in each.parts)
        return replace(
            sketch,
            obstacle="" if parts else obstacle or "the audit cannot read any page of this prompt's KV",
            tokens=tuple(audit.request.prompt_token_ids),
            weights=hash_values(*(each.weights for each in ranks)),
            num_cached=num_cached,
            num_loaded=audit.num_reused - num_cached,
            source=audit.source,
            wait_seconds=audit.wait_seconds,
            parts=parts,
        )

    @cached_property
    def _description(self) -> Engine:
        model = self._engine.model_config
        return Engine(
            lcm(*(group.block_tokens for group in self._groups.members if not group.is_ring)),
            self._engine.scheduler_config.max_num_batched_tokens,
            model.max_model_len,
            model.get_vocab_size(),
            find_port_rate(),
            describe_host() | describe_settings(self._engine),
        )
