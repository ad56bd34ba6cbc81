"""Schedules the hand-offs of running requests that a router moves from this engine to another instance.

To get such a request's KV, the router sends a prefill request with the same tokens, which hits the prefix cache and takes one
step. The router waits only seconds before it has the target recompute everything, so this prefill goes to the head of the queue.
If the batch is full, the moving request is preempted to make room, and continues from the prefix cache a few steps later.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.workers.vllm.compat.requests import may_reuse_kv
from kvferry.workers.vllm.compat.scheduling import Queues, is_queued, is_running
from kvferry.workers.vllm.compat.types import Request

# How often a request that is moving to another instance may be preempted to make room for the prefill that hands off its KV. Once
# may not be enough, because that prefill cannot run while its store lookup is pending.
_MAX_PREEMPTIONS = 3


@dataclass(slots=True)
class _Move:
    prefill: Request
    moving: Request
    num_preemptions: int = 0


class MoveHandoffs:
    """Gives priority to the prefill requests that hand off the KV of running requests which move to another instance.

    ``may_preempt`` allows preempting a moving request to make room in the batch. Set it only if the prefix cache keeps all of a
    preempted request's full blocks.
    """

    def __init__(self, queues: Queues, *, may_preempt: bool) -> None:
        self._queues = queues
        self._may_preempt = may_preempt
        # The requests that are moving to another instance, keyed by the ID of the prefill request that hands off their KV.
        self._moves: dict[str, _Move] = {}

    def add_request(self, prefill: Request, num_outputs: int) -> None:
        """Find the running request whose KV a new ``prefill`` request will hand off to another instance, and track the pair.

        The prefill's prompt is that request's prompt followed by its first ``num_outputs`` output tokens.
        """
        for request in self._queues.list_started():
            if _has_produced(request, prefill, num_outputs):
                self._moves[prefill.request_id] = _Move(prefill, request)
                self._queues.cache_tail(request)
                return

    def finish_request(self, req_id: str) -> None:
        self._moves.pop(req_id, None)

    def make_room(self) -> None:
        """Put the prefills that hand off moving requests at the head of vLLM's queue. Call this between two steps."""
        if not self._moves:
            return
        queued = [move for move in self._moves.values() if is_queued(move.prefill)]
        if not queued:
            return
        self._queues.remove([move.prefill for move in queued])
        # If one move's prefill is already running, the next one gets its place in the batch, so no preemption is needed.
        has_place = any(is_running(move.prefill) for move in self._moves.values())
        # Nothing is preempted while a request with loaded KV waits, because that request would take the freed place and keep it.
        if self._may_preempt and not has_place and self._queues.is_batch_full and not self._queues.has_loaded_requests:
            self._preempt_one(queued)
        for move in reversed(queued):
            self._queues.put_first(move.prefill, move.moving)

    def _preempt_one(self, moves: list[_Move]) -> None:
        for move in moves:
            # A changed cache salt means that a weight update has hidden the request's KV from the prefix cache. Such a request is
            # not preempted, because its prefill could not hand that KV off.
            is_stale = move.moving.cache_salt != move.prefill.cache_salt
            is_cached = may_reuse_kv(move.moving) and not is_stale
            if is_running(move.moving) and is_cached and move.num_preemptions < _MAX_PREEMPTIONS:
                move.num_preemptions += 1
                self._queues.preempt(move.moving)
                return


def _has_produced(request: Request, prefill: Request, num_outputs: int) -> bool:
    num_tokens = prefill.num_prompt_tokens
    start = num_tokens - num_outputs
    return bool(
        request.num_prompt_tokens == start
        and request.cache_salt == prefill.cache_salt
        and request.lora_request == prefill.lora_request
        and list(request.output_token_ids[:num_outputs]) == list(prefill.all_token_ids[start:num_tokens])
    )
