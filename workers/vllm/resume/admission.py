"""Admits or refuses running requests that a router moves to this engine, by the room in its KV cache and its batch."""

from __future__ import annotations

from kvferry.workers.resume.room import Occupancy, Room
from kvferry.workers.vllm.compat.scheduling import Queues, is_running
from kvferry.workers.vllm.compat.types import Request
from kvferry.workers.vllm.resume.messages import read_order


class MoveAdmission:
    """Decides whether a request that a router moves here from another instance fits into the KV cache and the batch.

    With ``n`` above 1, the samples share their prompt's blocks, so the decision for the first sample applies to all.
    """

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._room = Room()
        # Maps the ID of each request that migrates here from another instance to the ID of its response. With ``n`` above 1, the
        # samples of one response are separate requests, and are admitted or refused together.
        self._streams: dict[str, str] = {}
        # The requests that tried to migrate here and were refused. They stay in vLLM's queue until the next step ends, but must
        # not count against the capacity of the KV cache or the batch.
        self._refused: set[str] = set()

    def admit(self, request: Request) -> bool:
        """Return whether to accept a new request. Only one that migrates here from another instance can be refused.

        It is refused if the KV cache or the batch has no room for it.
        """
        order = read_order(request.sampling_params and request.sampling_params.extra_args)
        if order is None or not order.is_move:
            return True
        req_id = request.request_id
        if sibling := next((other for other, stream in self._streams.items() if stream == order.stream), None):
            is_admitted = sibling not in self._refused
        else:
            is_admitted = self._room.admit(req_id, self._queues.count_missing_blocks(request), self._measure(request))
        self._streams[req_id] = order.stream
        if not is_admitted:
            self._refused.add(req_id)
        return is_admitted

    def finish_request(self, req_id: str) -> None:
        self._streams.pop(req_id, None)
        self._refused.discard(req_id)

    def _measure(self, arriving: Request) -> Occupancy:
        queues = self._queues
        others = [each for each in queues.list_unfinished() if each is not arriving and each.request_id not in self._refused]
        unallocated = [each for each in others if not is_running(each) or each.num_computed_tokens < each.num_prompt_tokens]
        num_free = queues.count_free_blocks() - sum(map(queues.count_missing_blocks, unallocated))
        return Occupancy({each.request_id for each in others}, queues.max_batch_size, num_free)
