"""Schedules the KV hand-offs of running requests that a router migrates from this engine to another instance.

To get such a request's KV, the router sends a prefill request with the same tokens, which hits the prefix cache and takes one
step. The router waits only seconds before it has the target recompute everything, so this prefill goes to the head of the queue.
If the batch is full, the migrating request is preempted to make room, and continues from the prefix cache a few steps later.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.workers.vllm.compat.requests import may_reuse_kv
from kvferry.workers.vllm.compat.scheduling import Queues, is_queued, is_running
from kvferry.workers.vllm.compat.types import Request

# When a request migrates to another instance, an extra prefill request hands its KV off. The migrating request may be preempted
# at most this many times to free a batch slot for that prefill. Once may not be enough: while the prefill waits for its KV store
# lookup, vLLM skips it and can give the slot to another request.
_MAX_PREEMPTIONS = 3


@dataclass(slots=True)
class _Move:
    prefill: Request
    moving: Request
    num_preemptions: int = 0


class MoveHandoffs:
    """Gives priority to the prefill requests that hand off the KV of running requests which migrate to another instance.

    ``may_preempt`` allows preempting the migrating request to free a batch slot for its prefill request. Set it only if the
    prefix cache keeps all of a preempted request's full blocks, because the prefill request takes the KV from there.
    """

    def __init__(self, queues: Queues, *, may_preempt: bool) -> None:
        self._queues = queues
        self._may_preempt = may_preempt
        # The requests that are moving to another instance, keyed by the ID of the prefill request that hands off their KV.
        self._moves: dict[str, _Move] = {}

    def add_request(self, prefill: Request, num_outputs: int) -> None:
        """Match a new ``prefill`` request with the running request that is migrating to another instance.

        The router sends this extra request to export the running request's KV. Its prompt consists of the running request's
        prompt and first ``num_outputs`` output tokens.
        """
        for request in self._queues.list_started():
            if _has_produced(request, prefill, num_outputs):
                self._moves[prefill.request_id] = _Move(prefill, request)
                self._queues.cache_tail(request)
                return

    def finish_request(self, req_id: str) -> None:
        self._moves.pop(req_id, None)

    def make_room(self) -> None:
        """Let requests that are migrating to another instance send their KV without waiting behind other requests.

        Each sends its KV by means of a short extra prefill request, which this puts at the head of vLLM's waiting queue. If the
        batch is full, one of the migrating requests may be preempted to free a slot. Call this between two engine steps.
        """
        if not self._moves:
            return
        queued = [move for move in self._moves.values() if is_queued(move.prefill)]
        if not queued:
            return
        self._queues.remove([move.prefill for move in queued])
        # A request migrates to another instance by means of a short prefill request that hands off its KV. If such a prefill is
        # running, it will soon free its batch slot for the next one, so no request has to be preempted.
        has_place = any(is_running(move.prefill) for move in self._moves.values())
        # Preempt only if the freed batch slot would go to a prefill that hands off a migrating request's KV. If a waiting request
        # has already loaded its KV through a connector, vLLM would give the slot to that request instead.
        if self._may_preempt and not has_place and self._queues.is_batch_full and not self._queues.has_loaded_requests:
            self._preempt_one(queued)
        for move in reversed(queued):
            self._queues.put_first(move.prefill, move.moving)

    def _preempt_one(self, moves: list[_Move]) -> None:
        for move in moves:
            # After a preemption, a migrating request's KV can be handed off only from the prefix cache. So do not preempt it if
            # its cache salt differs from that of the prefill request that hands the KV off. That happens after a weight update,
            # when running requests get a random salt to hide their stale KV.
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
