"""Admits or refuses running requests that move here from another decode instance, by the room in the KV pool and the batch."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.resume.room import Occupancy, Room
from kvferry.workers.sglang.compat.plain import is_plain
from kvferry.workers.sglang.compat.runtime import get_parallel


def install(queue: Any) -> None:
    """Make a decode scheduler refuse requests that move here from another instance if they do not fit its KV pool or batch.

    ``queue`` is its ``DecodePreallocQueue``, or the pools of a plain scheduler. All its TP ranks reach the same decision.
    """
    if get_parallel().pp_size > 1:
        raise FeatureUnavailableError("pipeline stages free their KV at different times", is_expected=True)
    queue.scheduler.kvferry_admit = partial(_admit, Room(), queue)


def admit(scheduler: Any, rid: str, num_tokens: int) -> bool:
    """Return whether the scheduler has room for a request of ``num_tokens`` that is moving here from another instance."""
    check = getattr(scheduler, "kvferry_admit", None)
    return check is None or bool(check(rid, num_tokens))


def _admit(room: Room, queue: Any, rid: str, num_tokens: int) -> bool:
    scheduler = queue.scheduler
    if is_plain(scheduler):
        unallocated = list(scheduler.waiting_queue)
        prefilling = scheduler.last_batch.reqs if scheduler.last_batch else ()
        allocated = [*scheduler.running_reqs, *prefilling, *filter(None, [scheduler.chunked_req])]
        num_reserved = 0
    else:
        unallocated = [*queue.queue, *queue.retracted_queue]
        allocated = [*scheduler.running_reqs, *scheduler.waiting_queue, *queue.transfer_queue.queue]
        num_reserved = queue.num_reserved_decode_tokens
    ids = {each.rid for each in (*unallocated, *allocated) if not each.finished()}
    _, usage = scheduler.pool_stats_observer.get_pool_stats().get_kv_token_stats()
    num_free = (1 - usage) * scheduler.max_total_num_tokens - sum(map(_count_tokens, unallocated))
    # SGLang reserves KV slots for the future output of every request, so those do not count as free. A migrating request that was
    # admitted without room for this reserve would wait in the queue instead of decoding.
    num_free -= num_reserved * (len(ids) + 1)
    return room.admit(rid, num_tokens, Occupancy(ids, scheduler.get_max_running_requests(), num_free))


def _count_tokens(req: Any) -> int:
    return len(req.origin_input_ids) + len(req.output_ids)
