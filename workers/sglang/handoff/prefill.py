"""The prefill side: publishes the rank's address, and sends each request's pages chunk by chunk."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from itertools import count
from typing import Any, NoReturn

from kvferry.common.supervisor import restarting
from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.types import Role
from kvferry.workers.client import OutgoingHandoff
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.pages import Indices
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.disaggregation import (
    BaseKVSender,
    KVPoll,
    KVTransferMetric,
    NetworkAddress,
    StageStates,
    envs,
    get_disagg,
)
from kvferry.workers.sglang.compat.runtime import get_parallel, get_serving
from kvferry.workers.sglang.constants import BACKEND
from kvferry.workers.sglang.handoff import bootstrap
from kvferry.workers.sglang.handoff.pairing import Position
from kvferry.workers.sglang.handoff.protocol import Note, pack_metadata
from kvferry.workers.sglang.handoff.rank import PADDING_PAGE, Manager, Transfer
from kvferry.workers.sglang.handoff.writer import PageIds

log = logging.getLogger(__name__)

_ADDRESS_CHECK_SECONDS = 0.2
_WARNING_SECONDS = 30.0


class PrefillManager(Manager):
    """A prefill rank's KV manager, which publishes the rank's address in SGLang's bootstrap server.

    With pipeline parallelism, SGLang polls only the first stage for a transfer's state. The attribute ``stages`` therefore
    reports the other stages' states to the first.
    """

    role = Role.PREFILL
    stages: StageStates | None = None
    # SGLang expects every prefill KV manager to have `deferred_bootstrap`. It stays None, because kvferry does not support the KV
    # allocation policy that uses it.
    deferred_bootstrap = None
    # These tell SGLang that a sender sends all the pages that it gets, so that the scheduler need not read their IDs.
    kv_shard_size = 1
    enable_all_cp_ranks_for_transfer = False

    def register_to_bootstrap(self) -> None:
        bootstrap.call("PUT", self._bootstrap, "/route", self._route | {"rank_ip": self.cache.address})

    def publish_dp_rank(self, room: int) -> Future[bytes] | None:
        """Start telling the decode side which DP rank has a request, unless its bootstrap room implies it.

        Raises InvalidRequestError if the bootstrap room implies a DP rank other than this one.
        """
        parallel = get_parallel()
        size, rank = (
            (parallel.attn_dp_size, parallel.attn_dp_rank) if parallel.dp_size == 1 else (parallel.dp_size, parallel.dp_rank)
        )
        if size == 1 or any(self.position):
            return None
        if (
            parallel.load_balance_method != "follow_bootstrap_room"
            or envs.SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK.get()
        ):
            body = {"bootstrap_room": room, "dp_rank": rank}
            return self.executor.submit(bootstrap.call, "POST", self._bootstrap, "/register_dp_rank", body)
        if room % size != rank:
            raise InvalidRequestError(f"the bootstrap room does not select DP rank {rank}", hint="Set disagg_prefill_dp_rank.")
        return None

    def _start(self) -> None:
        parallel = get_parallel()
        serving = get_serving()
        port = get_disagg().disaggregation_bootstrap_port
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(serving.host, serving.host)  # noqa: S104
        if parallel.nnodes > 1:
            host = NetworkAddress.parse(parallel.dist_init_addr).host
            port = parallel.world_group.broadcast_object(port, src=0)
        self._bootstrap = NetworkAddress(host, port).to_host_port_str()
        positions = (f"{axis}_{kind}" for axis in ("attn_tp", "attn_cp", "attn_dp", "pp") for kind in ("size", "rank"))
        self._route = {name: getattr(parallel, name) for name in (*positions, "load_balance_method")} | {
            "system_dp_size": parallel.dp_size,
            "system_dp_rank": parallel.dp_rank or 0,
            "rank_port": 0,
            "page_size": self.spec.block_tokens,
            "kv_cache_dtype": self.kv_args.kv_cache_dtype_str,
            "aux_item_lens": self.kv_args.aux_item_lens,
            "transfer_backend": BACKEND,
            "prefill_http_port": serving.port,
        }
        # This counter numbers the KV senders, so that pipeline stages can tell each other about the sender of one request. All
        # stages create senders in the same order. SGLang's own hand-off ID, the bootstrap room, is unsuitable because it can be
        # reused.
        self.numbers = count()
        if parallel.pp_size > 1:
            require_core(Place.PIPELINE)
            self.stages = StageStates(parallel)
        threading.Thread(target=self._keep_registered, name="kvferry-bootstrap", daemon=True).start()

    @restarting("bootstrap registration")
    def _keep_registered(self) -> None:
        """Register once the bootstrap server is up, and again whenever the sidecar restarts on another port."""
        registered = ""
        warned_at = time.monotonic()
        while True:
            if (address := self.cache.address) != registered:
                try:
                    self.register_to_bootstrap()
                    registered = address
                except KvferryError as error:
                    if time.monotonic() - warned_at > _WARNING_SECONDS:
                        warned_at = time.monotonic()
                        log.warning("decode instances cannot find this rank: %s", error)
            time.sleep(_ADDRESS_CHECK_SECONDS)


class Sender(Transfer, BaseKVSender):
    """Sends one request's KV: waits for the decode side's request, and then offers the pages to the ranks that need them."""

    # SGLang then passes page IDs that are still on their way to the host, instead of blocking its scheduler until they arrive.
    supports_host_tensor_indices = True

    def __init__(
        self,
        mgr: PrefillManager,
        bootstrap_room: int,
        req_has_disagg_prefill_dp_rank: bool = False,
        **_: object,
    ) -> None:
        super().__init__(bootstrap_room)
        self.kv_mgr = mgr
        # SGLang sets this to a device event if another stream computes the next chunk. The send of that chunk then waits for it.
        self._next_send_wait_event: DeviceEvent | None = None
        # The completion events of HiCache's host-to-device loads that may still write the KV pages. A send waits for them.
        self.load_events: Sequence[DeviceEvent] = ()
        self._note: Note | None = None
        self._outgoing: OutgoingHandoff | None = None
        self._publishing: Future[bytes] | None = None
        self._num_unsent = 0
        self._aux_index = 0
        self._is_written = False
        seconds = envs.SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT.get()
        self._number = next(mgr.numbers)
        self._job = self._expected = mgr.watch(mgr.cache.expect(self._name, timeout=seconds))
        if mgr.stages:
            mgr.stages.add(self._number, self._get_state)
            self._expected.future.add_done_callback(self._report)
        try:
            self._publishing = None if req_has_disagg_prefill_dp_rank else mgr.publish_dp_rank(bootstrap_room)
        except KvferryError as error:
            self._fail(str(error))

    def pop_decode_prefix_len(self) -> int:
        # Call poll() to parse the decode instance's hand-off request, which has the length of its cached prefix. That may not
        # have happened yet, because SGLang calls poll() only on the first pipeline stage.
        self.poll()
        return self._note.prefix_tokens if self._note else 0

    def init(self, num_kv_indices: int, aux_index: int) -> None:
        self._num_unsent = num_kv_indices
        self._aux_index = aux_index
        if self._note is None or self.conclude_state is not None:
            return
        manager = self.kv_mgr
        try:
            pairing = manager.pair(self._name, manager.sizes, Position(self._note.decode_pp_size, 1, self._note.decode_tp_size))
        except KvferryError as error:
            self._fail(str(error))
            return
        if num_receivers := pairing.count_receivers(manager.position):
            # The hand-off is named after SGLang's bootstrap_room ID. That name must be reusable, because a request that
            # /pause_generation preempts is prefilled and sent again under the same ID.
            outgoing = manager.cache.send(
                self._name, max(1, num_kv_indices), num_receivers=num_receivers, reusable=True, timeout=manager.timeout
            )
            self._job = self._outgoing = manager.watch(outgoing)
            if manager.stages:
                outgoing.future.add_done_callback(self._report)

    def send(
        self,
        kv_indices: Indices,
        state_indices: Sequence[Any] | None = None,
        *_: object,
        indices_event: DeviceEvent | None = None,
        **__: object,
    ) -> None:
        """Send the request's next pages. The values of both kinds of indices are valid only after ``indices_event``."""
        kv_events = list(self.load_events)
        if self._next_send_wait_event is not None:
            kv_events.append(self._next_send_wait_event)
        self._next_send_wait_event = None
        self._num_unsent -= len(kv_indices)
        self._is_written = self._num_unsent <= 0
        self._report()
        if self._outgoing is None or self.conclude_state is not None:
            return
        metadata = b""
        is_last = self._is_written
        if is_last:
            digests = self.inputs.digests
            aux = b"".join(self.kv_mgr.view_aux(self._aux_index))
            metadata = pack_metadata(self.kv_mgr.identity.weight_version, aux, digests)

        def read_ids() -> PageIds:
            pages = kv_indices if len(kv_indices) else PADDING_PAGE
            others = self.kv_mgr.list_other_blocks(state_indices) if is_last else []
            return pages, others

        self.kv_mgr.writer.write(self._outgoing, read_ids, metadata, ids_event=indices_event, kv_events=kv_events)

    def get_transfer_metric(self) -> Any:
        reports = self._outgoing.result() if self._outgoing and self.conclude_state == KVPoll.Success else []
        return KVTransferMetric(transfer_total_bytes=sum(report.bytes for report in reports))

    def poll_pp_consensus(self) -> int:
        """Return the sender's state on the pipeline stage that is furthest behind. SGLang calls this only on the first stage."""
        return min(self.poll(), *self._list_later_stages(KVPoll.Bootstrapping))

    def poll_pp_release(self) -> int:
        """Return the least advanced ``KVPoll`` state of this request's senders on this and the later pipeline stages.

        SGLang uses it to decide when to free the request's KV pages. A failure on one stage is returned even if others are still
        sending. That is safe, because each stage stops its own transfer before it frees its pages.
        """
        return min(self.poll(), *self._list_later_stages(KVPoll.Failed))

    def clear(self) -> None:
        super().clear()
        self._forget()

    def failure_exception(self) -> NoReturn:
        self._forget()
        super().failure_exception()

    def _advance(self) -> int:
        if self._note is None:
            if self._publishing and self._publishing.done():
                self._publishing.result()
            if not self._expected.done():
                return int(KVPoll.Bootstrapping)
            sizes = self.kv_mgr.sizes
            self._note = Note.decode(self._expected.result(), sizes.tp, self.kv_mgr.spec.block_tokens, sizes.pp, sizes.cp)
        if (state := self._get_state()) == KVPoll.Failed and self._outgoing is not None:
            self._outgoing.result()
        return state

    def _get_state(self) -> int:
        """Derive the sender's ``KVPoll`` state from its background jobs. Any thread may call this."""
        outgoing = self._outgoing
        job = outgoing or self._expected
        is_done = job.done()
        if self.conclude_state == KVPoll.Failed or (is_done and job.future.exception()):
            return int(KVPoll.Failed)
        if outgoing is None and not is_done:
            return int(KVPoll.Bootstrapping)
        if not self._is_written:
            return int(KVPoll.WaitingForInput)
        return int(KVPoll.Success if is_done else KVPoll.Transferring)

    def _list_later_stages(self, default: int) -> list[int]:
        return self.kv_mgr.stages.list_later(self._number, default) if self.kv_mgr.stages else []

    def _report(self, _: object = None) -> None:
        if self.kv_mgr.stages:
            self.kv_mgr.stages.update(self._number)

    def _forget(self) -> None:
        if self.kv_mgr.stages:
            self.kv_mgr.stages.remove(self._number)

    def _release_peers(self) -> None:
        self._report()
        self.kv_mgr.cache.withdraw(self._name)
