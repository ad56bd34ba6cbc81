"""The decode side: finds a request's prefill ranks, and receives its pages and first token."""

from __future__ import annotations

import io
import time
from collections.abc import Container, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.types import DevicePath, Role
from kvferry.workers.client import BlocksHeldError, IncomingHandoff
from kvferry.workers.device.pages import Indices
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.disaggregation import (
    BaseKVReceiver,
    KVPoll,
    agree_on_releases,
    count_deferred_releases,
    defer_releases,
)
from kvferry.workers.sglang.compat.runtime import get_serving
from kvferry.workers.sglang.compat.steps import protect_retractions
from kvferry.workers.sglang.handoff import bootstrap
from kvferry.workers.sglang.handoff.bootstrap import PrefillInfo
from kvferry.workers.sglang.handoff.pairing import Position
from kvferry.workers.sglang.handoff.protocol import Note, unpack_metadata
from kvferry.workers.sglang.handoff.rank import PADDING_PAGE, Manager, Transfer

_MAX_PREFILL_INSTANCES = 4096
_MAX_RECOMPUTES = 16
_UPDATE_POLL_SECONDS = 0.25
_NO_HIDDEN_STATES_BYTES = 64  # The size of SGLang's placeholder for a drafter's input.


class DecodeManager(Manager):
    """A decode rank's KV manager. It caches each prefill instance's rank addresses until a hand-off from that instance fails.

    Attributes:
        failed: Maps each failed receive that may still write its pages to its bootstrap room, SGLang's ID of a hand-off. Several
            receives can have the same room.
    """

    role = Role.DECODE
    failed: dict[IncomingHandoff, int]
    enable_deferred_decode_kv_release = False
    # With pipeline parallelism, these are the bootstrap rooms whose pages all stages have agreed to free.
    _agreed_rooms: Container[int] | None = None

    def try_ensure_parallel_info(self, bootstrap_addr: str) -> bool:
        """Return whether the ranks of the prefill instance at ``bootstrap_addr`` are known. If not, start looking them up."""
        table = self.prefill_info_table
        args = self.kv_args
        if self.has_parallel_info(bootstrap_addr):
            if len(table) >= _MAX_PREFILL_INSTANCES:
                del table[next(iter(table))]
            table[bootstrap_addr] = self._lookups.pop(bootstrap_addr).result()
        elif bootstrap_addr not in table and bootstrap_addr not in self._lookups:
            settings = {
                "page_size": args.page_size,
                "kv_cache_dtype": args.kv_cache_dtype_str,
                "aux_item_lens": args.aux_item_lens,
            }
            aux_sizes = self._list_draftless_aux_sizes()
            lookup = self.executor.submit(bootstrap.fetch_prefill_info, bootstrap_addr, settings, aux_sizes)
            self._lookups[bootstrap_addr] = lookup
        return bootstrap_addr in table

    def has_parallel_info(self, bootstrap_addr: str) -> bool:
        return bootstrap_addr in self._lookups and self._lookups[bootstrap_addr].done()

    def should_verify_kv_checksum(self, bootstrap_addr: str) -> bool:
        """Return whether SGLang's KV checksums are comparable between the two instances' pipeline stages.

        SGLang itself compares only the shapes of two ranks' buffers, which can be equal for different layers.
        """
        info = self.prefill_info_table.get(bootstrap_addr)
        return self.sizes.pp == 1 or (info is not None and info.sizes.pp == self.sizes.pp)

    def submit_prefill_recompute(self, receiver: Receiver, payload: dict[str, Any]) -> None:
        """Ask the prefill instance to recompute the KV of a request that SGLang's ``/pause_generation`` has preempted."""
        is_needed = isinstance(receiver, Receiver) and receiver.needs_recompute and receiver.conclude_state is None
        if is_needed and not any(self.position):
            body = receiver.inputs.complete(payload)
            # The prefill instance may still have the request of an earlier hand-off, and would refuse its ID.
            body["rid"] = f"{body['rid']}-{receiver.bootstrap_room}"
            receiver.calls.append(self._recomputes.submit(self._recompute, receiver, body))

    def is_abort_release_safe(self, bootstrap_room: int, _: int) -> bool:
        """Return whether a failed request's pages may be freed: no transfer can write them, and all pipeline stages agree."""
        return self._is_quiescent(bootstrap_room) and (self._agreed_rooms is None or bootstrap_room in self._agreed_rooms)

    def clear_deferred_abort_state(self, _: int) -> None:
        self.failed = {incoming: room for incoming, room in self.failed.items() if not incoming.done()}

    def _recompute(self, receiver: Receiver, body: dict[str, Any]) -> None:
        """Send the request once the prefill instance has this one's weights, because a trainer may update either one first."""
        address = f"{receiver.bootstrap_addr.rpartition(':')[0]}:{receiver.info.http_port}"
        key = get_serving().api_key
        while receiver.conclude_state is None:
            version = self.identity.weight_version
            if version is None or not bootstrap.is_behind(address, version, key):
                bootstrap.call("POST", address, "/generate", body, self.timeout, key)
                return
            time.sleep(_UPDATE_POLL_SECONDS)

    def _list_draftless_aux_sizes(self) -> list[int] | None:
        """Return the row sizes that the metadata buffers would have without a drafter, or None if they have those."""
        args = self.kv_args
        hidden_states = self._queue.metadata_buffers.output_hidden_states
        sizes = list(args.aux_item_lens)
        sizes[args.aux_data_ptrs.index(hidden_states.data_ptr())] = _NO_HIDDEN_STATES_BYTES
        return None if sizes == args.aux_item_lens else sizes

    def _is_quiescent(self, bootstrap_room: int) -> bool:
        return all(incoming.done() for incoming, room in self.failed.items() if room == bootstrap_room)

    def _ensure_prefill_recompute_executor(self) -> ThreadPoolExecutor:
        """Return the thread pool for HTTP calls. Despite the method's name, SGLang uses it to look up prefill DP ranks."""
        return self.executor

    def _count_unfinished(self) -> int:
        num_failed = count_deferred_releases(self._queue) if self.enable_deferred_decode_kv_release else 0
        return max(0, super()._count_unfinished() - num_failed)

    def _start(self) -> None:
        self.failed = {}
        if not self.has_only_attention:
            require_core(Place.STATES)
            protect_retractions(self._queue.scheduler)
        if self.device_path is not DevicePath.STAGED:
            defer_releases(self._queue)
            self.enable_deferred_decode_kv_release = True
            if self.sizes.pp > 1:
                require_core(Place.DIRECT_PIPELINE)
                self._agreed_rooms = agree_on_releases(self._queue, self._is_quiescent)
        self.prefill_info_table: dict[str, PrefillInfo] = {}
        self._lookups: dict[str, Future[PrefillInfo]] = {}
        self._recomputes = ThreadPoolExecutor(_MAX_RECOMPUTES, "kvferry-recompute")


class Receiver(Transfer, BaseKVReceiver):
    """Receives one request's KV and first token from a prefill instance.

    ``calls`` has the futures of auxiliary calls to that instance, such as a request to prefill again. If one fails, so does the
    receive, because the KV would never arrive.
    """

    require_staging = False  # This backend does not use SGLang's own staging buffer.
    # SGLang waits for the prefill ranks in this list to acknowledge an abort. It is empty, because the end of the local receive
    # already proves that writes have stopped.
    bootstrap_infos = ()

    def __init__(self, mgr: DecodeManager, bootstrap_addr: str, bootstrap_room: int) -> None:
        super().__init__(bootstrap_room)
        self.kv_mgr = mgr
        self.bootstrap_addr = bootstrap_addr
        self.info = PrefillInfo()
        self.calls: list[Future[Any]] = []
        # Whether this receiver must send the prefill instance a request to compute the KV again, as after a preemption. It is
        # cleared for a request that resumes from another instance, because the router arranges for that request's KV.
        self.needs_recompute = True
        self._ranks: Mapping[Position, str] = {}
        self._incoming: IncomingHandoff | None = None
        self._aux_index = 0
        self._defers_release = mgr.enable_deferred_decode_kv_release

    @property
    def abort_notified(self) -> bool:
        """Whether SGLang must keep this failed request's KV pages allocated, because a transfer may still write them.

        If one rank of a pipeline stage returns True, SGLang keeps the pages on all ranks of that stage, but not on other stages.
        To keep the stages consistent, this is always True with pipeline parallelism and RDMA or NIXL.
        """
        return self._incoming in self.kv_mgr.failed or (self._defers_release and self.kv_mgr.sizes.pp > 1)

    def ensure_abort_notified(self, **_: object) -> None:
        self._fail(None)

    def init(self, prefill_dp_rank: int) -> None:
        self.info = self.kv_mgr.prefill_info_table.get(self.bootstrap_addr, self.info)
        if 0 <= prefill_dp_rank < self.info.dp_size:
            self._ranks = self.info.addresses[prefill_dp_rank]
        # The prefill ranks' addresses are unknown, so the request must fail. Defer that to SGLang's next poll() by storing a
        # failed future. An immediate failure would delete the prefill instance from prefill_info_table while other waiting
        # requests still need its entry.
        if not self._ranks:
            self.calls.append(Future())
            self.calls[-1].set_exception(self.info.error or InvalidRequestError(f"there is no prefill DP rank {prefill_dp_rank}"))

    def send_metadata(
        self,
        kv_indices: Indices,
        aux_index: int,
        state_indices: Sequence[Any] | None = None,
        *_: object,
        decode_prefix_len: int | None = None,
    ) -> None:
        if self.conclude_state is not None or not self._ranks:
            return
        manager = self.kv_mgr
        theirs = self.info.sizes
        self._aux_index = aux_index
        stages = {"prefill_pp_size": theirs.pp, "prefill_cp_size": theirs.cp, "decode_pp_size": manager.sizes.pp}
        note = Note(theirs.tp, manager.sizes.tp, int(decode_prefix_len or 0), **stages).encode()
        cache = manager.target_cache if manager.target_cache and self.info.aux_sizes else manager.cache
        try:
            pairing = manager.pair(self._name, theirs, manager.sizes, with_draft=cache is manager.cache)
            sources = [self._ranks[rank] for rank in pairing.list_sources(manager.position)]
            # If the whole prompt is cached here, only the first token is needed, and SGLang's padding page serves as a dummy
            # payload. Receive it through host memory, not directly by RDMA or NIXL. Those paths are verified by receiving a test
            # pattern into a destination page, and kernels may overwrite the padding page at any time.
            is_padding = not len(kv_indices)
            pages = PADDING_PAGE if is_padding else kv_indices
            others = manager.list_other_blocks(state_indices)
            # Receive through host staging if the hand-off also overwrites pages of a cached prefix, which other requests are
            # reading. With RDMA or NIXL, those requests could see the known bytes that kvferry sends to check a connection, or
            # the KV of a transfer that later fails.
            is_staged = is_padding or bool(decode_prefix_len and manager.rewrites_prefix)
            incoming = cache.receive(
                self._name, pages, sources, other_blocks=others, note=note, staged=is_staged, timeout=manager.timeout
            )
            self._job = self._incoming = manager.watch(incoming)
            if bystanders := [self._ranks[rank] for rank in pairing.list_bystanders(manager.position)]:
                self.calls.append(cache.notify(self._name, bystanders, note).future)
        except KvferryError as error:
            self._fail(str(error))

    def _advance(self) -> int:
        if self._incoming is None or not self._incoming.outcome.done():
            for call in filter(Future.done, self.calls):
                call.result()
            return int(KVPoll.WaitingForInput if self._ranks else KVPoll.Bootstrapping)
        try:
            self._incoming.result()
        except BlocksHeldError as held:
            raise held.error from None
        rows = self.kv_mgr.view_aux(self._aux_index)
        version = self.kv_mgr.identity.weight_version
        sizes = self.info.aux_sizes or [len(row) for row in rows]
        aux = io.BytesIO(unpack_metadata(self._incoming.metadata, version, sum(sizes), self.inputs.digests))
        for row, size in zip(rows, filter(None, sizes), strict=True):
            row[:] = aux.read(size).ljust(len(row), b"\0")
        if self.tracker:
            self.tracker.note_kv(self.kv_mgr.identity.weights_name, is_moved=False)
        return int(KVPoll.Success)

    def _release_peers(self) -> None:
        # Drop the cached rank addresses of the prefill instance, so that the next request looks them up again. Do so even if this
        # request was merely aborted, because the router may have aborted it for hanging on outdated addresses.
        if self.kv_mgr.prefill_info_table.get(self.bootstrap_addr) is self.info:
            del self.kv_mgr.prefill_info_table[self.bootstrap_addr]
        if self._incoming is None:
            # Cancelling the hand-off at one prefill rank suffices, because SGLang then fails the request on all ranks.
            with suppress(InvalidRequestError):
                _ = self.kv_mgr.cache.decline(self._name, list(self._ranks.values())[:1])
        elif not self._incoming.done():
            self.kv_mgr.failed[self._incoming] = self.bootstrap_room
