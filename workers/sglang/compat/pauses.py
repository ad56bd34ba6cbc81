"""Lets a paused scheduler flush its cache, release its memory, update its weights and abort requests, as a single server can.

A paused scheduler polls no hand-off, so a request in one would stay until the resume, and SGLang would refuse those calls. Such
requests therefore give way, but only to one of these calls, so that a plain pause loses nothing. A new request ends with
``PAUSED``, on which kvferry's router runs it again. One that has output waits for the resume, and then has its KV recomputed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from functools import partial
from http import HTTPStatus
from typing import Any

from sglang.srt.managers import io_struct
from sglang.srt.managers.req_types import FINISH_ABORT
from sglang.srt.mem_cache.common import discard_kv_cache_backup

from kvferry.common.protocol.retries import PAUSED
from kvferry.types import Role
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.runtime import get_parallel, get_serving, reduce_to_min
from kvferry.workers.sglang.constants import MEMORY_RELEASED
from kvferry.workers.sglang.server_flags import ServerFlag

_IDLE_CALLS = (io_struct.FlushCacheReqInput, io_struct.ReleaseMemoryOccupationReqInput)
# Without a pause, the API server sends these once its requests have ended. The hand-off of an aborted one may still be here.
_UPDATE_CALLS = (
    io_struct.PluginWeightUpdateReqInput,
    io_struct.UpdateWeightFromDiskReqInput,
    io_struct.UpdateWeightsFromDistributedReqInput,
    io_struct.UpdateWeightsFromIPCReqInput,
    io_struct.UpdateWeightsFromTensorReqInput,
)
_MEMORY_CALLS = (io_struct.ReleaseMemoryOccupationReqInput, io_struct.ResumeMemoryOccupationReqInput)
_POLL_SECONDS = 0.002
_MAX_WAIT_SECONDS = 10.0  # After that, SGLang refuses the call.
# An aborted hand-off's name cannot be used again. This step keeps the prefill DP rank that a bootstrap room may imply.
_ROOM_STEP = math.lcm(*range(1, 17), 256)


def install(queue: Any, role: Role) -> None:
    """Patch the scheduler of ``queue``, which is its prefill bootstrap queue, decode preallocation queue or plain pools."""
    scheduler = queue.scheduler
    side = _Plain() if role is Role.BOTH else _Prefill(queue) if role.prefills else _Decode(queue)
    is_released = ServerFlag(MEMORY_RELEASED, get_serving().host, get_serving().port)
    # Pipeline stages conclude a hand-off by a consensus, which does not run during a pause.
    can_conclude = get_parallel().pp_size == 1

    def process(original: Callable[[Any], None], /, recv_req: Any) -> None:
        is_paused = can_conclude and scheduler.pause_state.paused
        is_update = can_conclude and isinstance(recv_req, _UPDATE_CALLS)
        if is_update or (is_paused and isinstance(recv_req, _IDLE_CALLS)):
            side.give_way()
            _wait_for_copies(scheduler, side.is_receiving)
        original(recv_req)
        if is_paused and isinstance(recv_req, io_struct.AbortReq):
            side.conclude_aborted(recv_req)
        if isinstance(recv_req, _MEMORY_CALLS):
            if scheduler.weight_updater.offload_tags:
                is_released.set()
            else:
                is_released.clear()

    intercept(scheduler, "_process_input_request", process)


class _Plain:
    """A plain scheduler has no hand-offs, so only HiCache's copies can be in the way."""

    def give_way(self) -> None:
        pass

    def conclude_aborted(self, _: Any) -> None:
        pass

    def is_receiving(self) -> bool:
        return False


class _Prefill:
    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._scheduler = queue.scheduler

    def give_way(self) -> None:
        scheduler = self._scheduler
        scheduler.process_disagg_prefill_transfer_queue()  # The requests whose KV has been delivered succeed.
        _interrupt(request.disagg_kv_sender for request in (*self._queue.queue, *scheduler.disagg_prefill_transfer_queue))
        reason = FINISH_ABORT(PAUSED, HTTPStatus.SERVICE_UNAVAILABLE).to_json()
        abort = partial(io_struct.AbortReq, finished_reason=reason, abort_message=PAUSED)
        if scheduler.chunked_req is not None:  # It takes the reason only from an abort of its own ID.
            scheduler.abort_request(abort(rid=scheduler.chunked_req.rid))
        scheduler.abort_request(abort(rid="", abort_all=True))
        self.conclude_aborted(None)

    def conclude_aborted(self, _: Any) -> None:
        scheduler = self._scheduler
        scheduler.process_pending_chunked_abort()
        self._queue.move_bootstrapped(scheduler.waiting_queue)
        scheduler.process_disagg_prefill_transfer_queue()

    def is_receiving(self) -> bool:
        return False


class _Decode:
    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._transfers = queue.transfer_queue
        self._scheduler = queue.scheduler

    def give_way(self) -> None:
        if self._scheduler.pause_state.paused:
            self._hold_begun_requests()
        entries = self._list_entries()
        _interrupt(entry.kv_receiver for entry in entries)
        self._conclude(entries)

    def conclude_aborted(self, abort: Any) -> None:
        self._conclude([entry for entry in self._list_entries() if abort.matches(entry.req.rid)])

    def is_receiving(self) -> bool:
        """Free the pages of failed receives that have stopped, and return whether RDMA or NIXL can still write any."""
        self._transfers.resolve_deferred_releases()
        return bool(self._transfers.num_pending_deferred_releases())

    def _list_entries(self) -> list[Any]:
        return [*self._queue.queue.items(), *self._transfers.queue.items()]

    def _hold_begun_requests(self) -> None:
        """Make the requests that have output wait for the resume, without KV."""
        for request in list(self._queue.retracted_queue):  # Its KV is in host memory, because the device's has run out.
            if request.resumable_by_rebootstrap:
                discard_kv_cache_backup(request, self._scheduler.tree_cache)
                self._queue.hold_rebootstrap(request)
        for entry in self._list_entries():
            if entry.is_rebootstrap and getattr(entry.kv_receiver, "needs_recompute", False):
                self._hold_again(entry)

    def _hold_again(self, entry: Any) -> None:
        """Stop receiving the KV that is recomputed for a request since an earlier pause."""
        request = entry.req
        entry.kv_receiver.clear()
        self._queue.hold_rebootstrap(request)
        if entry.metadata_buffer_index >= 0:
            self._transfers.metadata_buffers.clear_slot(entry.metadata_buffer_index)
            self._transfers.req_to_metadata_buffer_idx_allocator.free(entry.metadata_buffer_index)
        if request.kv.holds_kv:
            self._scheduler.request_retirer.retract(request, evict_for_req_count=0, offload_kv=False)
        request.bootstrap_room += _ROOM_STEP

    def _conclude(self, failed: list[Any]) -> None:
        if failed:
            self._queue.move_preallocated(self._transfers.queue)
            self._transfers.move_transferred_with_outcomes(self._scheduler.waiting_queue, {each.req.rid: True for each in failed})


def _interrupt(transfers: Iterable[Any]) -> None:
    for transfer in transfers:
        if hasattr(transfer, "interrupt"):
            transfer.interrupt(PAUSED)
        else:  # A health check has SGLang's fake transfer.
            transfer.abort()


def _wait_for_copies(scheduler: Any, is_receiving: Callable[[], bool]) -> None:
    """Wait for failed receives to stop, and for HiCache's copies, whose ends a paused scheduler would never notice."""
    deadline = time.monotonic() + _MAX_WAIT_SECONDS
    while True:
        is_busy = is_receiving()
        if scheduler.enable_hierarchical_cache:
            scheduler.tree_cache.check_hicache_events()
            is_busy |= scheduler.tree_cache.transfers_in_flight()
        all_idle, all_in_time = reduce_to_min(scheduler, [int(not is_busy), int(time.monotonic() < deadline)])
        if all_idle or not all_in_time:
            return
        time.sleep(_POLL_SECONDS)
