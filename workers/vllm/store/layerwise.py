"""Lets a request compute while its stored prefix still arrives, so that a turn takes about the longer of the two, not their sum.

The scheduler tells the ranks how long the request's first step will take. A rank copies the low layers first, and reports the
read as finished once the rest fits within that step. Each layer of the step then waits for its KV, which is normally there.

Until all ranks have really finished, the scheduler holds the blocks and keeps other requests from hitting on them. If the read
fails, the step's output is dropped, and the request is computed again.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvferry.common import logs
from kvferry.common.protocol import audits
from kvferry.types import BlockId
from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.compat.nans import restart_request
from kvferry.workers.vllm.compat.requests import disable_cascade_attention, is_loading
from kvferry.workers.vllm.compat.runtime import get_graph_mode, require_on_stack
from kvferry.workers.vllm.compat.types import ConnectorOutput, KVCacheBlock, Request, Step
from kvferry.workers.vllm.features.hooks import SchedulerHooks, WorkerHooks
from kvferry.workers.vllm.metrics.prompt_meter import StepTime
from kvferry.workers.vllm.metrics.step_estimates import StepEstimator
from kvferry.workers.vllm.metrics.step_work import StepRecorder, count_pairs
from kvferry.workers.vllm.roles.messages import StepMetadata
from kvferry.workers.vllm.roles.scheduler import SchedulerContext
from kvferry.workers.vllm.roles.setup import Setup
from kvferry.workers.vllm.roles.worker import WorkerContext
from kvferry.workers.vllm.store.blocks import EngineBlocks
from kvferry.workers.vllm.store.messages import Copy
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide

log = logging.getLogger(__name__)


def start_in_scheduler(context: SchedulerContext) -> EarlyRequests | None:
    return EarlyRequests(context) if _is_suitable(context.setup) else None


def start_in_rank(context: WorkerContext) -> LayerWaits | None:
    return LayerWaits() if _is_suitable(context.setup) else None


def _is_suitable(setup: Setup) -> bool:
    """Return whether only the model's own attention layers read a loaded block, and no other engine waits for their step."""
    has_other_readers = setup.has_siblings or setup.vllm_config.speculative_config is not None
    has_waiting_peers = setup.topology.pp_size > 1 or setup.topology.is_lockstep
    is_plain = setup.groups.has_all_tokens and len(setup.groups.members) == 1
    return setup.is_staged and is_plain and not (has_other_readers or has_waiting_peers)


def _list_failed_copies(report: RankReport | None) -> set[int]:
    return set() if report is None else {number for number, is_complete in report.store.copies if not is_complete}


@dataclass(slots=True, eq=False)
class _Read:
    """A read that the ranks may report as finished too early.

    Attributes:
        request: The request that relies on the read. It is None once the request has been told of a failure.
        prefix_hashes: The hash of the first block that is read, by which other requests that would hit on it are recognized.
        blocks: The blocks that are read, and those that the request has since computed from them.
        num_ranks: The ranks that are still copying.
        is_received: Whether vLLM has been told that the read has finished.
    """

    request: Request | None
    first_token: int
    prefix_hashes: Sequence[object]
    blocks: Sequence[BlockId]
    num_ranks: int
    held: Sequence[KVCacheBlock] = ()
    is_received: bool = False
    has_failed: bool = False


class EarlyRequests(SchedulerHooks):
    """Create it while vLLM creates its scheduler. The connector API sees a step only after its tokens have been output."""

    def __init__(self, context: SchedulerContext) -> None:
        config = context.setup.vllm_config.scheduler_config
        self._max_step_tokens: int = config.long_prefill_token_threshold or config.max_num_batched_tokens
        self._block_tokens = context.setup.groups.block_tokens
        self._num_ranks = context.setup.topology.num_ranks
        self._side = context.side
        self._pool = context.block_pool
        self._blocks = EngineBlocks(context.block_pool)
        self._estimator = StepEstimator()
        self._recorder = StepRecorder(context.side.requests, self._estimator.add, is_pipelined=False)
        self._reads: dict[int, _Read] = {}
        self._counts = Counter[str]()
        self._scheduler = require_on_stack("Scheduler")
        intercept(self._scheduler, "update_from_output", self._check_step)

    def may_schedule(self, request: Request, num_cached: int) -> bool:
        for read in self._reads.values():
            is_beyond = read.is_received and num_cached > read.first_token
            if is_beyond and self._list_hashes(request, read.first_token) == read.prefix_hashes:
                return False
        return True

    def plan_step(self, step: Step, metadata: StepMetadata) -> None:
        self._recorder.plan_step(step, metadata)
        for number, read in self._reads.items():
            if read.request is not None and read.request.request_id in step.num_scheduled_tokens:
                [table] = step.kv_connector_block_state.get_block_ids(read.request.request_id)
                read.blocks = table[read.first_token // self._block_tokens :]
                metadata.awaited_reads += (number,)
        if self._blocks.num_held:
            disable_cascade_attention(step)
        if (plan := metadata.plan) is not None and plan.stored.reads:
            reads = tuple(map(self._allow_overlap, plan.stored.reads))
            metadata.plan = replace(plan, stored=replace(plan.stored, reads=reads))

    def end_step(self, time: StepTime | None) -> None:
        self._recorder.end_step(time)

    def apply_output(self, output: ConnectorOutput, report: RankReport) -> None:
        for number, _ in report.store.copies:
            if (read := self._reads.get(number)) is not None:
                read.num_ranks -= 1
        for number, read in list(self._reads.items()):
            name = read.request.request_id if read.request is not None else None
            if name in (output.failed_recving or ()):
                read.request = None
            if not read.is_received and name in (output.finished_recving or ()):
                read.is_received = True
                if read.num_ranks:  # vLLM would free the blocks of a request that fails or is aborted.
                    read.held = list(map(self._pool.blocks.__getitem__, read.blocks))
                    self._blocks.hold(read.held)
                    self._counts["overlapped_prompts"] += 1
            self._retire(number)

    def take_counts(self) -> dict[str, int]:
        counts = dict(self._counts)
        self._counts.clear()
        return counts

    def _allow_overlap(self, copy: Copy) -> Copy:
        """Return ``copy`` with the time of its request's first step, unless a hand-off or an audit reads its blocks earlier."""
        request = self._side.requests.get(copy.request)
        if request is None or copy.request in self._side.prefills or audits.PARAM in (request.kv_transfer_params or {}):
            return copy
        num_loaded = request.num_computed_tokens
        num_new = min(request.num_tokens - num_loaded, self._max_step_tokens)
        # Without new tokens, vLLM computes the last one again, and would write it into a block that is still arriving.
        if not (copy.blocks and num_new > 0):
            return copy
        first_token = num_loaded - len(copy.blocks) * self._block_tokens
        self._reads[copy.number] = _Read(
            request, first_token, self._list_hashes(request, first_token), copy.blocks, self._num_ranks
        )
        return replace(copy, step_seconds=self._estimator.estimate(num_new, count_pairs(num_new, num_loaded)))

    def _list_hashes(self, request: Request, token: int) -> Sequence[object]:
        index = token // self._pool.hash_block_size
        return list(request.block_hashes[index : index + 1])

    def _check_step(self, original: Callable[..., Any], /, step: Step, output: Any, *args: Any, **kwargs: Any) -> Any:
        if self._reads:
            failed = _list_failed_copies(getattr(output.kv_connector_output, "kv_connector_worker_meta", None))
            for number, read in list(self._reads.items()):
                read.has_failed |= number in failed
                if read.has_failed and read.is_received and read.request is not None:
                    self._contain(read, read.request)
                    self._retire(number)
        return original(step, output, *args, **kwargs)

    def _contain(self, read: _Read, request: Request) -> None:
        """Drop all that has come of a failed read. A request that waits with its blocks is restarted once it runs."""
        is_unfinished = self._side.requests.get(request.request_id) is request
        if is_unfinished and request in self._scheduler.running:
            restart_request(self._scheduler, request)
        elif is_unfinished and (is_loading(request) or request.num_computed_tokens):
            return
        elif request.num_stale_output_tokens:
            request.drop_stale_output = True
        self._pool.evict_blocks(set(read.blocks))
        read.request = None
        self._counts["lost_prompts"] += 1
        log.warning("a read from the store has failed; recomputing the prompt: %s", logs.shown(request=request.request_id))

    def _retire(self, number: int) -> None:
        read = self._reads[number]
        is_tainted = read.has_failed and read.request is not None
        if not (read.num_ranks or is_tainted):
            self._blocks.release(self._reads.pop(number).held)


class LayerWaits(WorkerHooks):
    """Makes a step wait for the reads that its requests need.

    A full CUDA graph skips vLLM's hook in each attention layer, and some models lack it. So a step waits layer by layer only in
    a graph mode in which an earlier step has called the hook of every layer. Any other step waits for all layers at its start.
    """

    def __init__(self) -> None:
        self._side: WorkerSide
        self._hooked_modes: set[object] = set()
        self._mode: object = None
        self._seen: set[str] = set()
        self._awaited: Sequence[int] = ()

    def attach(self, side: WorkerSide) -> None:
        self._side = side

    def begin_step(self, metadata: StepMetadata) -> None:
        self._mode = get_graph_mode()
        self._seen.clear()
        self._awaited = metadata.awaited_reads
        if self._awaited and self._mode not in self._hooked_modes:
            self._side.wait_for_reads(self._awaited)

    def begin_layer(self, name: str) -> None:
        side = self._side
        if self._mode in self._hooked_modes:
            if self._awaited and name in side.layer_numbers:
                side.wait_for_reads(self._awaited, side.layer_numbers[name] + 1)
        elif name in side.layer_numbers:
            self._seen.add(name)
            if len(self._seen) == len(side.layer_numbers):
                self._hooked_modes.add(self._mode)
                side.may_overlap_reads = True
