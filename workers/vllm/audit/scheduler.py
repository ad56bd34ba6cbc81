"""Runs KV audits in vLLM's scheduler.

It follows the requests that a router has marked, and returns a *sketch* of their KV, which consists of hashes and random
projections, for the router to compare.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from kvferry.common.protocol.audits import HANDOFF, PARAM, STORE, Action, Engine, Order, Sketch
from kvferry.common.protocol.digest import hash_values
from kvferry.workers.audit.availability import report_missing_key
from kvferry.workers.audit.host import describe_host, find_port_rate
from kvferry.workers.audit.keeper import NOT_KEPT, Keeper
from kvferry.workers.audit.orders import read_key, read_order
from kvferry.workers.audit.projection import derive_seed
from kvferry.workers.audit.replies import Reply, take_records
from kvferry.workers.vllm.audit.spans import RequestBlocks, count_unit_tokens
from kvferry.workers.vllm.audit.tasks import Results, Tasks
from kvferry.workers.vllm.compat import audit as compat
from kvferry.workers.vllm.compat.requests import (
    copy_tokens,
    disable_cascade_attention,
    get_adapter,
    get_first_sample_id,
    truncate_prompt,
)
from kvferry.workers.vllm.compat.runtime import watch_prefix_cache_resets
from kvferry.workers.vllm.compat.types import BlockPool, Request, Step, VllmConfig
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.identity.weights import EngineWeights
from kvferry.workers.vllm.messages.audit import RankSketch, SketchTask, Span
from kvferry.workers.vllm.store.blocks import EngineBlocks

_OTHER_CONNECTOR = "another connector"
_UNREADABLE = "the audit cannot read any page of this prompt's KV"


@dataclass(slots=True, eq=False)
class _Audit:
    """A request whose KV is audited.

    If the request resumes a stream from another instance, its ``num_restored`` earlier output tokens count as part of its prompt.

    Attributes:
        source: Where the request's external KV comes from: a hand-off, the store or another connector.
        is_own_load: Whether kvferry's connector, and not another one, loads the external KV.
        has_waited: Whether a step has passed since vLLM looked the request up in its prefix cache. If not, any load runs within
            the request's first step, so the KV cannot be hashed on arrival.
        num_cached: The number of tokens that vLLM found in its prefix cache at the latest lookup.
        num_reused: The number of cached and loaded tokens with which the request started to compute, or None until it starts.
        num_scheduled: The number of the request's tokens that have KV after its latest scheduled step.
    """

    order: Order
    request: Request
    results: Results
    transfer_id: str
    is_handed_off: bool
    num_restored: int
    arrived: float = field(default_factory=time.monotonic)
    wait_seconds: float = 0.0
    source: str = STORE
    is_own_load: bool = False
    has_waited: bool = False
    num_cached: int = 0
    num_reused: int | None = None
    num_scheduled: int = 0
    is_first_token_received: bool = False
    is_repeated: bool = False
    reply: Reply | None = None
    tokens: Sequence[int] = ()
    seed: int = 0

    def copy_prompt(self) -> None:
        """Copy the request's prompt tokens into the audit, and derive from them the seed that selects the KV blocks to check.

        Repeated calls do nothing unless the prompt's length has changed, as it does when a KV connector truncates the prompt.
        """
        if len(self.tokens) != self.length and compat.has_token_prompt(self.request):
            self.tokens = copy_tokens(self.request, self.length)
            self.seed = derive_seed(self.tokens)

    @property
    def length(self) -> int:
        return int(self.request.num_prompt_tokens) + self.num_restored

    @property
    def is_complete(self) -> bool:
        """Whether the step that completes the prompt has been scheduled."""
        return self.num_scheduled >= self.length

    @property
    def is_settled(self) -> bool:
        """Whether the audited prefill is final: the request has output a token, so vLLM cannot roll back its last step."""
        return self.is_complete and self.request.num_tokens > self.length


class AuditScheduler:
    """Tells the ranks which KV to read for audits, which check that reused KV is correct, and gathers their results.

    While no request is audited, its methods return at once.

    Args:
        sibling_hands_off: Whether vLLM runs exactly one other KV connector beside kvferry, and that one transfers KV from prefill
            to decode.
        replay_tokens: The number of tokens at the end of a cache hit that vLLM runs again to rebuild a sliding window. vLLM does
            not rewrite their KV in other layers, so they still count as reused.
    """

    def __init__(
        self,
        engine: VllmConfig,
        groups: Groups,
        pool: BlockPool,
        weights: EngineWeights,
        num_ranks: int,
        *,
        sibling_hands_off: bool = False,
        replay_tokens: int = 0,
    ) -> None:
        self._engine = engine
        self._groups = groups
        self._pool = pool
        self._weights = weights
        self._sibling_hands_off = sibling_hands_off
        self._replay_tokens = replay_tokens
        self._tasks = Tasks(pool, num_ranks)
        # The KV audit of each unfinished request that a router has marked for one, by request ID.
        self._running: dict[str, _Audit] = {}
        # A router fetches an audit's results by sending a further request. This maps the ID of each such request to the router's
        # instruction.
        self._collecting: dict[str, Order] = {}
        # The KV audits of requests that have ended since the last engine step. The ranks must still hash each request's final
        # recurrent (such as Mamba) state.
        self._responses: list[_Audit] = []
        self._kept: Keeper[_Audit] = Keeper()
        # Audit reports describe the engine's settings and hardware. Collect that description at start-up, because doing so at the
        # first audit would stall an engine step.
        self._description = self._describe_engine() if read_key() else None
        report_missing_key()
        watch_prefix_cache_resets(pool, self._reset_prefix_cache)

    @property
    def is_busy(self) -> bool:
        """Whether unfinished audits need further engine steps, even if there are no requests."""
        return self._tasks.is_busy or bool(self._responses)

    def add_request(self, request: Request) -> None:
        """If the router has marked a new request for a KV audit, start the action that it asks for.

        In an audit, the router checks KV by comparing summaries of it, such as hashes. Call this before vLLM queues the request.
        """
        params = request.kv_transfer_params
        if (order := read_order(params)) is None:
            return
        if order.action.is_background:
            compat.lower_priority(request)
        if order.action in (Action.RELOAD, Action.EVICT):
            compat.evict_prompt(self._pool, request, len(self._groups.members))
        if order.action is Action.EVICT and compat.has_token_prompt(request):
            truncate_prompt(request, 1)
        if order.action is Action.COLLECT:
            self._collecting[request.request_id] = order
        # Only a request's first sample is audited, because only that one is handed off.
        if not order.action.is_sketched or get_first_sample_id(request) in self._running:
            return
        is_handed_off = bool(params.get("do_remote_decode"))
        transfer = params.get("transfer_id") or (request.request_id if is_handed_off else params.get("remote_request_id"))
        results = Results(self._weights.identity)
        audit = _Audit(order, request, results, hash_values(str(transfer)), is_handed_off, request.num_output_tokens)
        if not compat.has_token_prompt(request):
            results.obstacle = "the prompt has media or embeddings"
        elif not all(group.is_transferred for group in self._groups.members):
            results.obstacle = _UNREADABLE
        if replaced := self._kept.get(order.id):
            self._tasks.cancel(replaced.results, NOT_KEPT)
        self._running[request.request_id] = audit
        self._kept.put(order.id, audit)

    def note_lookup(self, request: Request, num_cached: int) -> None:
        """Record a request's hit in vLLM's prefix cache. vLLM looks it up again after a preemption or a failed load."""
        if (audit := self._running.get(request.request_id)) is None or audit.is_settled:
            return
        self._restart(audit)
        audit.results.identity = self._weights.identity
        audit.num_cached = num_cached
        # The audit reports whether external KV came from a hand-off or from the store. The request's do_remote_prefill flag tells
        # which, and must be read now, because the connector clears it when it plans the load.
        audit.source = HANDOFF if request.kv_transfer_params.get("do_remote_prefill") else STORE
        audit.is_own_load = False
        audit.has_waited = False

    def note_load(self, request: Request) -> None:
        """Record that this connector, and not another, loads KV for a request."""
        if audit := self._running.get(request.request_id):
            audit.is_own_load = True

    def plan(self, step: Step) -> tuple[SketchTask, ...]:
        """Return the tasks that the ranks must start or cancel in ``step`` to hash requests' KV for the router to verify."""
        self._kept.expire()
        if not (self._running or self.is_busy):
            return ()
        # Hash the final recurrent state of each audited request that has finished since the last step. That could not be done as
        # it finished, because vLLM puts the state into its prefix cache only afterwards, when it frees the request.
        while self._responses:
            self._digest_response(self._responses.pop(), [()] * len(self._groups.members))
        for req_id, audit in self._running.items():
            # Copy the prompt's token IDs for the audit in the earliest possible step, to keep that cost out of the last prefill
            # step, which already has the most audit work.
            audit.copy_prompt()
            if req_id in step.num_scheduled_tokens and not (audit.is_settled or audit.results.obstacle):
                self._follow(audit, step)
            audit.has_waited = True
        if self._tasks.is_busy:
            disable_cascade_attention(step)
        return self._tasks.take_unsent()

    def apply(self, sketches: Iterable[RankSketch]) -> None:
        """Record the audit results that the ranks have reported with a step.

        The caller must first update the engine's weight identity from the same step's reports. This method cancels an audit if
        that identity has changed since the audit began, and would miss the change otherwise.
        """
        for sketch in sketches:
            self._tasks.apply(sketch, self._weights.identity)

    def cancel_tasks(self, obstacle: str) -> None:
        """End the audits for which the ranks are still reading KV, and release their blocks."""
        self._tasks.cancel_all(obstacle)

    def finish_request(self, request: Request, tables: Sequence[Sequence[int]] = ()) -> dict[str, Any] | None:
        """Update the audits for a finished request.

        If a router sent the request to fetch audit results, return those as ``kv_transfer_params``. Otherwise return None.
        """
        if order := self._collecting.pop(request.request_id, None):
            return {PARAM: self._collect(order)}
        if (audit := self._running.pop(request.request_id, None)) is None:
            return None
        if not audit.is_settled:
            self._tasks.cancel(audit.results, NOT_KEPT)
        elif tables and audit.order.wants_digests and not request.num_preemptions:
            self._digest_response(audit, tables)
            if any(group.is_state for group in self._groups.members):
                self._responses.append(audit)
        # Restart the expiry timer of the audit's results, because the router fetches them only after the request has ended.
        if self._kept.get(audit.order.id) is audit:
            self._kept.put(audit.order.id, audit)
        return None

    def _restart(self, audit: _Audit) -> None:
        """Discard an audit's results so far, because vLLM will recompute its request's KV after a preemption or a failed load."""
        if audit.num_reused is None or audit.results.obstacle:
            return
        self._tasks.cancel(audit.results, NOT_KEPT)
        # The router fetches an audit's results in parts. If it has fetched any, the audit stays cancelled, because starting over
        # would give it a mix of results for the discarded KV and for the recomputed KV.
        if audit.reply is None:
            audit.results = Results(audit.results.identity)
        audit.num_reused = None
        audit.num_scheduled = 0
        audit.is_repeated = True

    def _follow(self, audit: _Audit, step: Step) -> None:
        request = audit.request
        start = request.num_computed_tokens
        if start < min(audit.num_scheduled, audit.length):
            # vLLM has rewound the request because a synchronous KV load failed, so its audit starts over.
            self._restart(audit)
            audit.source = _OTHER_CONNECTOR if start > audit.num_cached else audit.source
        if audit.is_complete:
            return
        audit.num_scheduled = start + step.num_scheduled_tokens[request.request_id]
        tables = step.kv_connector_block_state.get_block_ids(request.request_id)
        if audit.num_reused is None:
            self._begin(audit, tables)
        # The audit reads the KV after a step that ends exactly at the end of the prompt. A request that already has its own
        # output tokens here was preempted. vLLM recomputes its prompt and output together, so there may be no such step, and the
        # audit is cancelled.
        if request.num_tokens > audit.length and not audit.is_first_token_received:
            self._tasks.cancel(audit.results, "the request was preempted")
        elif audit.num_scheduled >= audit.length:
            blocks = self._view_blocks(audit, tables)
            spans: list[Span] = list(blocks.list_sketched(audit.length, audit.num_scheduled))
            if audit.order.wants_digests and not audit.order.action.is_background:
                spans += blocks.list_prompt(audit.length, is_handed_off=audit.is_handed_off)
            self._tasks.start(audit.results, spans, audit.seed, get_adapter(request), is_urgent=not audit.order.wants_digests)

    def _begin(self, audit: _Audit, tables: Sequence[Sequence[int]]) -> None:
        """At a request's first step, record how many of its tokens got their KV from a cache or a hand-off.

        If the router wants exact hashes, also have the ranks hash any loaded KV that the prefill will change or free.
        """
        request = audit.request
        num_replayed = self._replay_tokens if compat.is_replaying(request) else 0
        audit.num_reused = min(request.num_computed_tokens + num_replayed, audit.length)
        audit.wait_seconds = time.monotonic() - audit.arrived
        audit.is_first_token_received = audit.source == HANDOFF and request.num_tokens > audit.length
        if audit.num_reused <= audit.num_cached:
            return
        if not (audit.is_own_load or (audit.source == HANDOFF and self._sibling_hands_off)):
            audit.source = _OTHER_CONNECTOR
        elif audit.order.wants_digests and audit.has_waited:
            has_all_groups = audit.source == HANDOFF and not num_replayed
            self._tasks.start(audit.results, list(self._view_blocks(audit, tables).list_arrived(has_all_groups=has_all_groups)))

    def _digest_response(self, audit: _Audit, tables: Sequence[Sequence[int]]) -> None:
        """Have the ranks hash the KV of a request's output tokens, which the store may keep for a conversation's next turn."""
        unit = count_unit_tokens(self._groups)
        end = (audit.request.num_tokens - 1) // unit * unit
        if end > audit.length:
            self._tasks.start(audit.results, list(self._view_blocks(audit, tables).list_storable(audit.length, end)))

    def _view_blocks(self, audit: _Audit, tables: Sequence[Sequence[int]]) -> RequestBlocks:
        def find_cached(num_tokens: int, group: int) -> int:
            block = EngineBlocks(self._pool).find_cached(audit.request.block_hashes, num_tokens, group)
            return 0 if block is None else int(block.block_id)

        return RequestBlocks(self._groups, tables, audit.num_reused or 0, compat.count_draft_tokens(self._engine), find_cached)

    def _collect(self, order: Order) -> dict[str, Any]:
        if self._description is None:
            self._description = self._describe_engine()
        if (audit := self._kept.get(order.id)) is None:
            return Reply().encode(order, Sketch(self._description, NOT_KEPT), (), has_more=False)
        results = audit.results
        if not audit.is_complete or (results.pending and not order.wants_digests):
            self._tasks.cancel(results, NOT_KEPT)
        elif not (results.pending or results.has_records):
            self._tasks.cancel(results, _UNREADABLE)
        if audit.reply is None:
            audit.copy_prompt()
            audit.reply = Reply(audit.tokens)
        records = take_records(results.records, order)
        header = self._describe_request(audit, self._description)
        has_more = bool(results.pending or results.records or audit in self._responses)
        if not has_more:
            header = replace(header, output_tokens=tuple(audit.request.output_token_ids[audit.num_restored :]))
        fields = audit.reply.encode(order, header, records, has_more)
        if "has_more" not in fields:
            self._kept.take(order.id)
            # The router has fetched the audit's last results. Cancel the audit, because if its request is still running, the
            # ranks would go on hashing KV whose results the router will never fetch.
            self._tasks.cancel(results, NOT_KEPT)
        return fields

    def _describe_request(self, audit: _Audit, engine: Engine) -> Sketch:
        results = audit.results
        num_reused = audit.num_reused or 0
        num_cached = min(audit.num_cached, num_reused)
        return Sketch(
            engine,
            results.obstacle,
            weights=hash_values(*(weights for _, weights in sorted(results.weights.items()))),
            num_cached=num_cached,
            num_loaded=num_reused - num_cached,
            source=audit.source,
            wait_seconds=audit.wait_seconds,
            is_first_token_received=audit.is_first_token_received,
            transfer_id=audit.transfer_id,
            is_repeated=audit.is_repeated or audit.request.num_preemptions > 0,
            num_draft_tokens=self._groups.lookahead,
            skipped=tuple(sorted(results.skipped)),
        )

    def _describe_engine(self) -> Engine:
        model = self._engine.model_config
        return Engine(
            count_unit_tokens(self._groups),
            self._engine.scheduler_config.max_num_batched_tokens,
            model.max_model_len,
            model.get_vocab_size(),
            find_port_rate(),
            describe_host() | compat.describe_settings(self._engine),
        )

    def _reset_prefix_cache(self, reset: Callable[[], bool]) -> bool:
        """Cancel all audit tasks before vLLM resets its prefix cache, which it refuses to do while any block is held."""
        self.cancel_tasks("the prefix cache was reset during the audit")
        return reset()
