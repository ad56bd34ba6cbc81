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
    """How many leading tokens of a prompt have KV that can be sent without waiting for the engine steps in flight.

    Attributes:
        before_previous: The tokens whose KV was written before the previous step, which may still be running.
        before_current: The tokens whose KV is complete once the previous step has ended.
    """

    before_previous: int = 0
    before_current: int = 0


class _Write(NamedTuple):
    """Records that an engine step writes a request's KV from token position ``first`` on, so that KV cannot be sent yet.

    Another request can get a prefix cache hit on these unfinished blocks. To detect that, ``block_hash`` is vLLM's prefix hash of
    the first written block, and ``hash_index`` is its index in the request's list of hashes. A ``block_hash`` of None matches
    every request.
    """

    first: int
    hash_index: int = 0
    block_hash: object = None


_ANYTHING = (_Write(0),)


class StepWrites:
    """Tracks which KV blocks the last two non-empty engine steps write, so that no block is sent before it is filled.

    ``hash_tokens`` is the number of tokens that each of vLLM's block hashes covers.

    An engine that seldom prefills can save work by setting ``follows_all_steps`` to False. Steps are then tracked only while some
    request has KV to send. For safety, an untracked step is assumed to write every block.
    """

    def __init__(self, hash_tokens: int, *, follows_all_steps: bool, has_siblings: bool = False) -> None:
        self._has_siblings = has_siblings
        self._hash_tokens = hash_tokens
        self._follows_all_steps = follows_all_steps
        self._previous: Sequence[_Write] = _ANYTHING
        self._current: Sequence[_Write] = _ANYTHING

    def note_step(self, step: Step, requests: Mapping[RequestId, Request], *, has_prefills: bool) -> None:
        """Record which KV blocks a newly scheduled step will write, so that no hand-off sends them before they are filled.

        Call this for every step.
        """
        if not step.total_num_scheduled_tokens:
            return
        self._previous = self._current
        if not (has_prefills or self._follows_all_steps) or may_load_in_step(step, has_siblings=self._has_siblings):
            self._current = _ANYTHING
        else:
            self._current = self._list_writes(step, requests)

    def count_written(self, request: Request) -> Written:
        """Return how many tokens of a new request's prefix cache hit already have their KV, and so can be sent early.

        vLLM counts a block as cached once it has scheduled the step that fills it, but the last two steps may not have finished.
        The result therefore has two counts: the tokens computed before the previous step, and those computed before the current
        step.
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
    """Return the first token of ``request`` whose KV a pending engine step may write, or ``end`` if that is earlier."""
    hashes = request.block_hashes
    for first, index, block_hash in writes:
        if first < end and (block_hash is None or (index < len(hashes) and hashes[index] == block_hash)):
            end = first
    return end
