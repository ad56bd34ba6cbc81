"""SGLang's interface for transfer backends, and the patches that hand-offs need in a scheduler."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Container
from typing import Any

from sglang.srt.disaggregation.base.conn import BaseKVManager, BaseKVReceiver, BaseKVSender, KVArgs, KVPoll, KVTransferMetric
from sglang.srt.disaggregation.common.conn import CommonKVBootstrapServer, KVTransferError
from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.disaggregation.utils import ABORT_REASON_REQUEST
from sglang.srt.environ import envs
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool
from sglang.srt.runtime_context import get_disagg
from sglang.srt.utils.network import NetworkAddress

from kvferry.types import Role
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.runtime import get_parallel, reduce_to_min
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

__all__ = [
    "ABORT_REASON_REQUEST",
    "BaseKVManager",
    "BaseKVReceiver",
    "BaseKVSender",
    "CommonKVBootstrapServer",
    "KVArgs",
    "KVPoll",
    "KVTransferError",
    "KVTransferMetric",
    "MHATokenToKVPool",
    "MLATokenToKVPool",
    "NetworkAddress",
    "StageStates",
    "agree_on_releases",
    "count_deferred_releases",
    "defer_releases",
    "envs",
    "get_disagg",
    "list_tail_slots",
    "observe_transfers",
    "run_when_idle",
]


class StageStates:
    """Reports each KV sender's ``KVPoll`` state to the first pipeline stage, the only one that SGLang polls. Thread-safe."""

    def __init__(self, parallel: Any) -> None:
        from sglang.srt.disaggregation.pp_consensus_store import PPConsensusStore

        self._store = PPConsensusStore(parallel.pp_size, parallel.pp_rank, parallel.pp_group)
        self._getters: dict[int, Callable[[], int]] = {}
        self._lock = threading.Lock()

    def add(self, number: int, get_state: Callable[[], int]) -> None:
        self._getters[number] = get_state

    def update(self, number: int) -> None:
        with self._lock:
            if (get_state := self._getters.get(number)) and (state := get_state()) != self._store.get(number):
                self._store[number] = state

    def remove(self, number: int) -> None:
        with self._lock:
            self._getters.pop(number, None)
            self._store.pop(number)

    def list_later(self, number: int, default: int) -> list[int]:
        """Return a sender's ``KVPoll`` state on each later pipeline stage, or ``default`` where a stage has reported none."""
        return [int(default if state is None else state) for state in self._store.collect(number)[1:]]


def list_tail_slots(payload: list[int]) -> Any:
    """Return the slots that hold a request's latest sparse-attention tokens (SGLang's DSA tail), in token order.

    Each request keeps those tokens in a circular buffer. The slot numbers index the concatenation of all these buffers.
    """
    # Import locally, so that an SGLang version without dsa_tail_slot_rows still works for models that do not need it.
    from sglang.srt.disaggregation.utils import dsa_tail_slot_rows

    return dsa_tail_slot_rows(payload)[0]


def observe_transfers(queue: Any, role: Role, callback: Callable[[object, Any], None]) -> None:
    """Call ``callback(transfer, request)`` for each sender or receiver that ``queue`` creates. SGLang gives them no request."""

    def create_sender(create: Callable[..., Any], /, req: Any, *args: Any, **kwargs: Any) -> Any:
        created = create(req, *args, **kwargs)
        callback(req.disagg_kv_sender, req)
        return created

    def create_receiver(create: Callable[..., Any], owner: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
        created = create(owner, req, *args, **kwargs)
        callback(created.kv_receiver, req)
        return created

    if role.prefills:
        intercept(queue, "create_sender", create_sender)
    else:
        subscribe(DecodePreallocQueue, "_create_receiver_and_enqueue", Subscriber.CORE, create_receiver)


def defer_releases(queue: Any) -> None:
    """Make a decode scheduler keep a failed request's pages until no transfer can write them on any of its ranks.

    This forces SGLang's deferred KV release on, and removes its 30 s timeout. It also keeps that mechanism running while the
    engine is paused, because pages that stay held would keep a weight update from flushing the cache.
    """
    transfers = queue.transfer_queue
    transfers.enable_deferred_kv_release = True
    transfers.deferred_kv_release_timeout = math.inf

    def extended(record: Callable[[], None]) -> None:
        transfers.resolve_deferred_releases()
        record()

    intercept(queue.scheduler, "_record_scheduler_state_for_paused_engine", extended)


def agree_on_releases(queue: Any, is_quiescent: Callable[[int], bool]) -> Container[int]:
    """Make all stages of a decode pipeline free a failed request's pages together, once no transfer can write them.

    ``is_quiescent(room)`` says whether this rank's transfers for a bootstrap room have stopped.

    SGLang lets each stage decide alone, after which they would admit different requests. This patch adds the bootstrap rooms of
    failed requests to SGLang's consensus message on finished transfers, which passes through all stages twice: to collect their
    votes, and to apply the result.

    Returns:
        A live set of the bootstrap rooms whose pages this stage may free now.
    """
    scheduler = queue.scheduler
    transfers = queue.transfer_queue
    agreed = set[int]()
    received: Any = None

    def list_holds() -> dict[str, int]:
        rooms = [entry[0].req.bootstrap_room for entry in transfers._deferred_releases.items()]
        return {f"kvferry holds room {room}": room for room in rooms}

    def remember(receive: Callable[[], Any]) -> Any:
        nonlocal received
        received = receive()
        return received

    def vote(list_transferred: Callable[[], dict[str, bool]]) -> dict[str, bool]:
        # All pipeline stages must agree before a failed request's KV pages are freed. Call SGLang's original method first,
        # because it also receives the earlier stages' votes, which are needed below.
        transferred = list_transferred()
        holds = list_holds()
        votes = reduce_to_min(scheduler, [int(is_quiescent(room)) for room in holds.values()])
        ours = [key for key, is_ready in zip(holds, votes, strict=True) if is_ready]
        return transferred | {key: True for key in ours if get_parallel().pp_rank == 0 or key in received}

    def apply(process: Callable[..., dict[str, bool] | None], release_rids: dict[str, bool] | None) -> dict[str, bool] | None:
        ended = {key: room for key, room in list_holds().items() if key in (release_rids or ())}
        agreed.update(ended.values())
        outcomes = process(release_rids)
        agreed.clear()
        return None if outcomes is None else outcomes | dict.fromkeys(ended, True)

    intercept(scheduler, "_pp_recv_pyobj_from_prev_stage", remember)
    intercept(scheduler, "_pp_pd_get_decode_transferred_ids", vote)
    intercept(scheduler, "process_decode_transfer_queue", apply)
    return agreed


def count_deferred_releases(queue: Any) -> int:
    return int(queue.transfer_queue.num_pending_deferred_releases())


def run_when_idle(scheduler: Any, callback: Callable[[], None]) -> None:
    """Call ``callback`` after each iteration in which the scheduler has no batch to run."""

    def extended(on_idle: Callable[[], None]) -> None:
        on_idle()
        callback()

    intercept(scheduler, "on_idle", extended)
