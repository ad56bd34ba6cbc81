"""Patches a scheduler to load prefixes from the store in the order of its queue, each when the host pool has room for it.

SGLang starts a request's prefetch on arrival. If the host pool is full then, or later arrivals evict the prefix before the
request's turn, it computes the prompt again. The longer the queue, the fewer hits it therefore has.

All decisions follow from the queue and the radix tree, so the ranks of a scheduler agree on them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache.base_prefix_cache import EvictParams
from sglang.srt.runtime_context import get_memory, get_parallel

from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.sglang.request.prefetch_room import PrefetchRoom

# The passes of the scheduler for which a prefetch waits for one write. The ranks would not agree on a time.
_MAX_WRITE_WAITS = 200


def install() -> None:
    """Patch this process's scheduler, which may not exist yet. Raises FeatureUnavailableError."""
    if get_parallel().pp_size > 1:
        raise FeatureUnavailableError("pipeline stages free their KV at different times", is_expected=True)
    if get_memory().hicache_host_memory_mode != "cache":
        raise FeatureUnavailableError("SGLang queues the prefetches of --hicache-host-memory-mode buffer_only", is_expected=True)
    intercept(Scheduler, "_prefetch_kvcache", _defer)
    intercept(Scheduler, "_process_hicache_events", _start_due)


def _defer(prefetch: Callable[..., Any], scheduler: Any, /, req: Any, *args: Any, **kwargs: Any) -> None:
    if not scheduler.enable_hicache_storage:
        prefetch(scheduler, req, *args, **kwargs)
        return
    if not hasattr(scheduler, "kvferry_prefetches"):
        scheduler.kvferry_prefetches = _PrefetchQueue(scheduler)
    scheduler.kvferry_prefetches.add(req, partial(prefetch, scheduler, req, *args, **kwargs))


def _start_due(process: Callable[..., None], scheduler: Any, /, *args: Any, **kwargs: Any) -> None:
    process(scheduler, *args, **kwargs)
    if queue := getattr(scheduler, "kvferry_prefetches", None):
        queue.start_due()


class _PrefetchQueue:
    """The prefetches that have not started. SGLang takes them to be in progress, so it does not admit their requests."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._tree = scheduler.tree_cache
        self._deferred: dict[object, Callable[[], object]] = {}  # By the request's handle in the cache.
        self._oldest_write: int | None = None
        self._num_write_waits = 0
        intercept(self._tree, "check_prefetch_progress", self._is_complete)

    def add(self, req: Any, start: Callable[[], object]) -> None:
        self._deferred[req.cache_request_handle] = start

    def start_due(self) -> None:
        if not self._deferred:
            return
        requests = self._list_waiting()
        handles = {req.cache_request_handle for req in requests}
        for aborted in self._deferred.keys() - handles:
            del self._deferred[aborted]
        num_ahead = 0
        for req in requests:
            if req.cache_request_handle in self._deferred and not self._try_start(req, num_ahead):
                return  # Later requests wait too, or they could starve a long one.
            num_ahead += _count_uncached(req)

    def _try_start(self, req: Any, num_ahead: int) -> bool:
        tree = self._tree
        if tree.cache_controller.prefetch_rate_limited():
            return False
        room = self._measure_room()
        num_tokens = _count_uncached(req)
        # Matching takes time in proportion to the prompt, so it is skipped if the result cannot matter.
        if not room.fits(num_ahead, num_tokens) or room.count_excess(num_ahead + num_tokens):
            req.init_next_round_input(tree, cow_mamba=False)
            num_tokens = _count_uncached(req)
        if not room.fits(num_ahead, num_tokens):
            return False
        if room.count_excess(num_ahead + num_tokens) and self._waits_for_writes():
            return False
        if num_evicted := room.count_evictions(num_ahead + num_tokens):
            tree.evict(EvictParams(num_tokens=num_evicted))
        start = self._deferred.pop(req.cache_request_handle)
        start()
        return True

    def _waits_for_writes(self) -> bool:
        """Return whether a write is in progress, which keeps its whole prefix in the host pool. One that is stuck is ignored."""
        oldest = next(chain(self._tree.ongoing_backup, self._tree.ongoing_write_through), None)
        if oldest != self._oldest_write:
            self._oldest_write = oldest
            self._num_write_waits = 0
        self._num_write_waits += 1
        return oldest is not None and self._num_write_waits <= _MAX_WRITE_WAITS

    def _list_waiting(self) -> list[Any]:
        requests = list(self._scheduler.waiting_queue)
        if (bootstrapping := self._scheduler.disagg_prefill_bootstrap_queue) is not None:
            requests += bootstrapping.queue
            requests += bootstrapping.room_waiters
        return requests

    def _measure_room(self) -> PrefetchRoom:
        scheduler = self._scheduler
        tree = self._tree
        active = scheduler.running_reqs, scheduler.chunked_reqs, scheduler.prefill_launched_reqs
        is_busy = any(active) or bool(scheduler.disagg_prefill_transfer_queue)
        return PrefetchRoom(
            host_tokens=tree.cache_controller.mem_pool_host.logical_size,
            device_tokens=scheduler.max_total_num_tokens,
            num_locked=tree.full_protected_size(),
            num_evictable=tree.full_evictable_size(),
            will_unlock=is_busy and not scheduler.enable_priority_preemption,
        )

    def _is_complete(self, check: Callable[[Any], bool], /, request: Any) -> bool:
        return request not in self._deferred and check(request)


def _count_uncached(req: Any) -> int:
    """Return the tokens that the device lacked when the request was last matched, or all if it never was."""
    return int(len(req.origin_input_ids) + len(req.output_ids) - req.prefix_len)
