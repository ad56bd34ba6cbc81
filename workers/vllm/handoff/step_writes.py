"""Decides how much of a prefill's cached prefix can be sent before the steps in flight have run. Pure (no I/O).

vLLM lists a block as cached as soon as it has scheduled the step that fills it. A prefix cache hit can therefore include blocks
that another request writes in the same step, or in the previous one, which may still be running. To detect that, this module
records the prefix hash of the first block that each request writes in those steps. If a new prompt has the same hash at that
position, only the tokens before the write may be sent early.

Asynchronous KV loads are not tracked, because vLLM caches their blocks only once they have succeeded on all ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvferry.types import RequestId
from kvferry.workers.vllm.compat.requests import may_load_in_step
from kvferry.workers.vllm.compat.types import Request, Step


class Written(NamedTuple):
    """How many leading tokens of a prompt had their final KV before the previous step, and how many before the current one."""

    before_previous: int = 0
    before_current: int = 0


class _Write(NamedTuple):
    """Records that an engine step writes one request's KV from token ``first`` on.

    Another prompt shares the written blocks through the prefix cache if its block hash number ``hash_index`` equals
    ``block_hash``. If ``block_hash`` is None, every prompt is assumed to share them.
    """

    first: int
    hash_index: int = 0
    block_hash: object = None


_ANYTHING = (_Write(0),)


class StepWrites:
    """Tracks which KV blocks the last two non-empty steps write, so that a hand-off does not send them before they are filled.

    ``hash_tokens`` is the number of tokens that each of vLLM's block hashes covers.

    If ``follows_all_steps`` is false, steps are inspected only while a prefill awaits a hand-off, and all others are assumed to
    write any block. That saves work on an engine that seldom prefills.
    """

    def __init__(self, hash_tokens: int, *, follows_all_steps: bool, has_siblings: bool = False) -> None:
        self._has_siblings = has_siblings
        self._hash_tokens = hash_tokens
        self._follows_all_steps = follows_all_steps
        self._previous: Sequence[_Write] = _ANYTHING
        self._current: Sequence[_Write] = _ANYTHING

    def note_step(self, step: Step, requests: Mapping[RequestId, Request], *, has_prefills: bool) -> None:
        """Record a step that has just been scheduled. Call this for every step."""
        if not step.total_num_scheduled_tokens:
            return
        self._previous = self._current
        if may_load_in_step(step, has_siblings=self._has_siblings) or not (has_prefills or self._follows_all_steps):
            self._current = _ANYTHING
        else:
            self._current = self._list_writes(step, requests)

    def count_written(self, request: Request) -> Written:
        """Return how many tokens of a new request's prefix cache hit are already computed, and so can be sent early.

        The result has two counts: the tokens whose KV was complete before the previous step, and before the current step.
        """
        before_current = _find_first_write(request, self._current, request.num_computed_tokens)
        return Written(_find_first_write(request, self._previous, before_current), before_current)

    def _list_writes(self, step: Step, requests: Mapping[RequestId, Request]) -> list[_Write]:
        writes = []
        for req_id, num_tokens in step.num_scheduled_tokens.items():
            request = requests[req_id]
            # Find the first token whose KV this step may write. That is normally num_computed_tokens. With asynchronous
            # scheduling, however, that count includes draft tokens that may yet be rejected, and this step would then rewrite
            # their positions. So go back to the request's last confirmed token if that is earlier.
            first = min(request.num_computed_tokens, request.num_tokens - 1)
            index = first // self._hash_tokens
            # Skip a request that completes no block in this step, because other requests can hit only on complete blocks.
            if (request.num_computed_tokens + num_tokens) // self._hash_tokens == index:
                continue
            if hashes := request.block_hashes:
                # Record the written block's prefix cache hash, to recognize new prompts that hit on this block. If the block's
                # last token is still being sampled, it has no hash yet, so use that of the latest block that has one. No hit is
                # missed, because a prompt that shares a block also shares all blocks before it.
                index = min(index, len(hashes) - 1)
                writes.append(_Write(first, index, hashes[index]))
            else:
                writes.append(_Write(first))
        return writes


def _find_first_write(request: Request, writes: Sequence[_Write], end: int) -> int:
    """Return how many of ``request``'s leading tokens, up to ``end``, have KV that none of the pending ``writes`` changes."""
    hashes = request.block_hashes
    for first, index, block_hash in writes:
        if first < end and (block_hash is None or (index < len(hashes) and hashes[index] == block_hash)):
            end = first
    return end
