"""Plans which blocks each prefill step makes readable, and keeps vLLM from reusing blocks that a transfer may still access.

vLLM frees the blocks of an aborted or preempted request at once, and may zero them before a rank learns of it. The scheduler
therefore takes its own references, called a hold, on those blocks until every rank has reported that its transfers are done with
them.

Decode ranks can read a prompt's finished blocks from its first step on, but the scheduler holds all of them only from its last
step on. If it held them earlier, preempting the prefill would free no memory, and a paused engine would never become idle. A
decode rank may thus read reused blocks of an abandoned prefill, but never uses that data: its load cannot complete without each
KV cache group's last block, which is sent only after the last step.

vLLM also frees all blocks of a failed load, before it recomputes the prompt. If a peer may still write to them from its GPU, the
rank asks for a hold in the step in which it reports the failure. No other request can hit on those blocks meanwhile, because vLLM
adds loaded blocks to its prefix cache only after a success.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, count
from typing import NamedTuple

from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.requests import disable_cascade_attention
from kvferry.workers.vllm.compat.types import BlockPool, KVCacheBlock, Request, Step
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.handoff.step_writes import Written
from kvferry.workers.vllm.metadata import Chunk, LoadHold, Prefix, StepPlan, Writer


@dataclass(slots=True)
class _Hold:
    blocks: list[KVCacheBlock]
    # The number of ranks whose transfers may still access the blocks. At 0, the scheduler drops its references on them.
    num_ranks: int


class _Attempt(NamedTuple):
    """The progress of a request's prefill. A request that restarts after a preemption gets a new one.

    ``is_offered`` is set once the prefill's last step is scheduled, which offers all its blocks to decode instances.
    """

    request: Request
    num_preemptions: int
    is_offered: bool
    lengths: tuple[int, ...]  # The number of blocks that the prefill hands off in each KV cache group.
    num_scheduled: int  # The number of prompt tokens that have KV once the prefill's latest scheduled step has run.


class StagingPlanner:
    """Plans, in vLLM's scheduler, which KV blocks can be sent to decode instances after each prefill step.

    It keeps vLLM from reusing those blocks until all ``num_ranks`` ranks of this engine have finished reading them. That is not
    needed if the KV cache is in the sidecar's shared memory.

    ``count_written`` returns how much of a new request's prefix-cache hit is fully written, and so can be sent without waiting
    for the current step. By default, all of the hit waits for that step.
    """

    def __init__(
        self,
        pool: BlockPool,
        groups: Groups,
        num_ranks: int,
        *,
        is_staged: bool = True,
        count_written: Callable[[Request], Written] = lambda _: Written(),
    ) -> None:
        self._count_written = count_written
        self._is_staged = is_staged
        self._pool = pool
        self._groups = groups
        self._num_ranks = num_ranks
        self._ids = count(1)
        self._holds: dict[int | LoadHold, _Hold] = {}
        # The requests whose loads have failed on one rank since the last step. The next step makes the other ranks abort them.
        self._failed: set[RequestId] = set()
        self._started: dict[RequestId, _Attempt] = {}

    @property
    def has_holds(self) -> bool:
        return bool(self._holds)

    def extend(self, plan: StepPlan, step: Step, prefills: Mapping[RequestId, tuple[RequestId, Request]]) -> StepPlan:
        """Add to a step's plan the prefill blocks that decode instances may now read, and keep vLLM from reusing them.

        ``prefills`` has the unfinished requests that will be handed off.
        """
        if self._holds:
            disable_cascade_attention(step)
        if self._failed:
            plan = replace(plan, failed=tuple(sorted(self._failed)))
            self._failed = set()
        if not (prefills or self._started):
            return plan
        abandoned = self._take_abandoned(prefills)
        chunks = []
        prefixes = []
        announced = {prompt.request: prompt.lengths for prompt in (*plan.started, *plan.prompts)}
        completed = {prompt.request: prompt.blocks for prompt in plan.prompts}
        for req_id, num_tokens in step.num_scheduled_tokens.items():
            if req_id not in prefills:
                continue
            request = prefills[req_id][1]
            start = request.num_computed_tokens
            end = request.num_computed_tokens + num_tokens
            lengths = announced.get(req_id) or self._get_lengths(req_id, request)
            if req_id in completed:
                tables = completed[req_id]
                offered = tuple(chain.from_iterable(tables))
                computed = offered[start // self._groups.block_tokens :] if self._groups.has_all_tokens else offered
                chunks += [Chunk(req_id, computed, self._hold(offered))] if self._is_staged else []
            elif end < request.num_prompt_tokens:
                tables = step.kv_connector_block_state.get_block_ids(req_id)
                chunks += self._cut(req_id, lengths, tables, start, end)
            else:
                continue
            if start and req_id not in self._started:
                prefixes += self._cut_prefix(req_id, request, lengths, tables)
            self._started[req_id] = _Attempt(request, request.num_preemptions, req_id in completed, lengths, end)
        copied = [chunk.blocks for chunk in chunks if not chunk.offer_hold]
        hold = self._hold(chain.from_iterable(copied)) if copied and self._is_staged else 0
        return replace(plan, chunks=tuple(chunks), prefixes=tuple(prefixes), abandoned=abandoned, hold=hold)

    def hold_loads(self, holds: Iterable[LoadHold]) -> None:
        """Take references on the blocks of failed GPU-to-GPU loads, so that vLLM cannot reuse them while a peer may write them.

        The references are dropped when the receiving rank reports that the writes have ended.
        """
        for hold in holds:
            self._holds[hold] = _Hold(self._touch(hold.blocks), 1)
            self._failed.add(hold.request)

    def release(self, holds: Iterable[int | LoadHold]) -> None:
        """Record that one rank is done with the blocks of each of ``holds``, and free those that no rank uses any more.

        A hold is a set of extra references with which the scheduler keeps blocks allocated while a transfer may access them.
        """
        for key in holds:
            hold = self._holds[key]
            hold.num_ranks -= 1
            if not hold.num_ranks:
                # Free the last blocks first. vLLM evicts blocks in the order in which they were freed, and should keep a prompt's
                # start longest.
                self._pool.free_blocks(reversed(self._holds.pop(key).blocks))

    def _get_lengths(self, req_id: RequestId, request: Request) -> tuple[int, ...]:
        if (attempt := self._started.get(req_id)) is not None:
            return attempt.lengths
        return self._groups.count_blocks(request.num_prompt_tokens + self._groups.num_held_back)

    def _cut_prefix(
        self, req_id: RequestId, request: Request, lengths: Sequence[int], tables: Sequence[Sequence[BlockId]]
    ) -> list[Prefix]:
        """Split a prefill's prefix cache hit into ranges by when they can be sent: now, after the previous step, or after this.

        vLLM counts a block as cached once the step that fills it is scheduled, so part of a hit may not be computed yet.
        """
        written = self._count_written(request)
        spans = (
            (Writer.EARLIER, 0, written.before_previous),
            (Writer.PREVIOUS, written.before_previous, written.before_current),
            (Writer.CURRENT, written.before_current, request.num_computed_tokens),
        )
        prefixes = []
        for writer, start, end in spans:
            prefixes += [Prefix(chunk, writer) for chunk in self._cut(req_id, lengths, tables, start, end)]
        return prefixes

    def _cut(
        self, req_id: RequestId, lengths: Sequence[int], tables: Sequence[Sequence[BlockId]], start: int, end: int
    ) -> list[Chunk]:
        """Return the full-attention blocks that can be sent once the tokens [start, end) have been computed.

        Sliding windows and recurrent states are left out, because they change until the prefill's last step.
        """
        chunks = []
        first = 0
        end_token = end
        for group, table, length in zip(self._groups.members, tables, lengths, strict=True):
            low = start // group.block_tokens
            high = min(end // group.block_tokens, length - 1)
            if group.has_all_tokens:
                end_token = min(end_token, high * group.block_tokens)
                if low < high:
                    chunks.append(Chunk(req_id, tuple(table[low:high]), first=first + low))
            first += length
        if chunks:
            chunks[-1] = replace(chunks[-1], end_token=end_token)
        return chunks

    def _take_abandoned(self, prefills: Mapping[RequestId, tuple[RequestId, Request]]) -> tuple[RequestId, ...]:
        """Return and forget the prefills that were preempted, or that were rewound or ended before their last step."""
        abandoned = []
        for req_id, attempt in list(self._started.items()):
            is_preempted = attempt.request.num_preemptions != attempt.num_preemptions
            # If another connector's synchronous load fails, vLLM lowers the request's num_computed_tokens to compute those tokens
            # again. Decode ranks may already have read the invalid KV, so abandon the hand-off as after a preemption.
            is_rewound = not attempt.is_offered and attempt.request.num_computed_tokens < attempt.num_scheduled
            if is_preempted or is_rewound or req_id not in prefills:
                del self._started[req_id]
                if is_preempted or not attempt.is_offered:
                    abandoned.append(req_id)
        return tuple(abandoned)

    def _hold(self, block_ids: Iterable[BlockId]) -> int:
        number = next(self._ids)
        self._holds[number] = _Hold(self._touch(block_ids), self._num_ranks)
        return number

    def _touch(self, block_ids: Iterable[BlockId]) -> list[KVCacheBlock]:
        blocks = list(map(self._pool.blocks.__getitem__, block_ids))
        self._pool.touch(blocks)
        return blocks
