"""Hands the KV of a running request from one decode instance to another, so that the request can move there.

The new instance (the target) continues from the output tokens that the router has recorded, and requests the KV of exactly those
tokens. With plain attention, the old instance (the source) keeps decoding meanwhile. That is safe, because later steps do not
change the KV of earlier tokens, and the source does not free the pages that leave its sliding windows.

Recurrent states and circular buffers are overwritten by every step. With those, the source suspends the request, so that its
state matches the last token that the router receives. With speculative decoding no KV is sent, because the target would also need
the last hidden states, so the KV is recomputed.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError, ProtocolError, StaleGrantError
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.device.pages import Indices
from kvferry.workers.features import report_off
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.sglang.audit.scheduler import audit_move
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat import moves as compat
from kvferry.workers.sglang.compat.disaggregation import KVPoll
from kvferry.workers.sglang.compat.runtime import gather, read_draft_settings
from kvferry.workers.sglang.compat.steps import lacks_memory, run_before_step
from kvferry.workers.sglang.compat.subscriptions import Subscriber
from kvferry.workers.sglang.handoff.decode import DecodeManager, Receiver
from kvferry.workers.sglang.handoff.pairing import Position
from kvferry.workers.sglang.handoff.protocol import pack_metadata, unpack_metadata
from kvferry.workers.sglang.handoff.rank import Transfer
from kvferry.workers.sglang.handoff.writer import PageIds
from kvferry.workers.sglang.request.inputs import describe_inputs

# How long a running request's KV waits for the instance that takes it over to ask for it, and how long the transfer may then
# take.
_OFFER_SECONDS = 10.0
_TRANSFER_SECONDS = 30.0
_POLL_SECONDS = 0.01


class _Note(msgspec.Struct):
    """A message in which a migrating request's new instance asks the old one for the KV of tokens ``start`` to ``end``.

    ``pp_size`` and ``tp_size`` are those of the new instance.
    """

    pp_size: int
    tp_size: int
    start: int
    end: int


class Moves:
    """Sends and receives one rank's KV of running requests that move between decode instances.

    Scheduler thread only. ``queue`` is SGLang's preallocation queue.
    """

    def __init__(self, features: FeatureSet, manager: DecodeManager, queue: Any) -> None:
        self._manager = manager
        self._queue = queue
        self._scheduler = queue.scheduler
        # Maps each running request that may migrate to another decode instance to the object that sends its KV. All attention
        # ranks have the same requests here, in the same order.
        self._senders: dict[Any, _Sender] = {}
        self._suspensions: compat.Suspensions | None = None
        self._can_move = self._prepare_caches(features)
        self._can_send = manager.sizes.pp == manager.sizes.cp == 1
        if self._can_move and not self._can_send:
            _report_limit("an instance with pipeline or context parallelism cannot send a running request's KV")
        self._releases = compat.Releases(queue, self._senders.__contains__, self._end)
        compat.observe_orders(self._scheduler, self._offer, self._poll, self._withdraw)
        compat.receive_offers(queue, self._create_receiver)
        run_before_step(self._scheduler, Subscriber.MOVES, self._free_memory)

    def _prepare_caches(self, features: FeatureSet) -> bool:
        """Patch SGLang so that a request's sliding windows or recurrent states stay intact while another instance reads them.

        Returns False, and reports why, if the KV of running requests cannot be transferred at all.
        """
        if read_draft_settings() is not None:
            _report_limit("speculative decoding also needs a request's last hidden states")
            return False
        if not self._manager.has_groups:
            return True
        has_only_attention = self._manager.has_only_attention
        if not features.check_part(OptionalFeature.MOVES_WITH_KV, Place.WINDOWS if has_only_attention else Place.STATES):
            return False
        if not has_only_attention:
            self._suspensions = compat.Suspensions(self._scheduler, self._senders)
        elif not compat.keep_windows(self._senders.__contains__):
            _report_limit("SGLANG_OPT_RELEASE_PREFILL_SWA lets the prefix cache evict a request's window")
            return False
        return True

    def _offer(self, name: str, request: Any, may_wait: bool) -> str | None:
        """Make a running request's KV available to the instance to which the request is migrating.

        Returns an :class:`Offer` as JSON, with the addresses of the ranks to fetch the KV from, or with none if it cannot be
        sent. If ``may_wait`` is set, it can instead return None, and the caller should retry after the next engine step.
        """
        manager = self._manager
        offer = Offer(name, is_suspended=self._suspensions is not None)
        if self._can_send and self._suspensions:
            self._suspensions.finish_step()
        if self._can_send and compat.is_running(self._scheduler, request):
            offer.num_output_tokens = compat.flush_output(self._scheduler, request)
            # A migrating request resumes on its new instance from the tokens that this scheduler has output, so the recurrent
            # state sent with it must include no later token. The scheduler may be delaying some tokens, because of its stream
            # interval or because they could start a stop string. If so, try again after the next step, or migrate without KV if
            # the caller cannot wait.
            is_ahead = offer.is_suspended and gather(self._scheduler, offer.num_output_tokens)[0] < len(request.output_ids)
            if is_ahead and may_wait:
                return None
            if self._can_move and not is_ahead:
                self._end(request)
                self._senders[request] = _Sender(manager, self._queue, name, request)
                offer.addresses = gather(self._scheduler, manager.cache.address)
        return msgspec.json.encode(offer).decode()

    def _poll(self, is_last: bool) -> None:
        """End the outgoing KV transfers that have succeeded on all ranks or failed on one.

        ``is_last`` means that the scheduler is shutting down. The call then blocks until all transfers have ended.
        """
        while self._senders:
            states = compat.agree(self._scheduler, [sender.poll() for sender in self._senders.values()])
            for request, state in zip([*self._senders], states, strict=True):
                if state == KVPoll.Success:
                    audit_move(request, self._senders[request].num_tokens)
                if state in (KVPoll.Success, KVPoll.Failed):
                    self._end(request)
            if not is_last:
                return
            time.sleep(_POLL_SECONDS)

    def _withdraw(self, name: str) -> None:
        for request, sender in list(self._senders.items()):
            if sender.name == name:
                self._end(request)

    def _free_memory(self, batch: Any) -> None:
        """If the next decode step lacks KV memory, cancel the migration transfers of finished or suspended requests.

        SGLang frees memory only by preempting requests in its running batch, and aborts the last one if that is not enough. These
        requests hold pages outside the batch. Cancelling frees the pages of the finished ones, and returns the suspended ones to
        the batch, where SGLang can preempt them.
        """
        outside = [request for request in self._senders if self._suspensions or request.finished()]
        if outside and lacks_memory(batch):
            for request in outside:
                self._end(request)
            if self._suspensions:
                self._suspensions.return_to(batch)

    def _end(self, request: Any) -> None:
        if sender := self._senders.pop(request, None):
            sender.clear()
            self._releases.resume(request)

    def _create_receiver(self, request: Any, offer: str, usual: Any) -> Any:
        if not isinstance(usual, Receiver):
            return usual
        receiver = _Receiver(usual, self._queue, request, msgspec.json.decode(offer, type=Offer))
        if not self._can_move:
            receiver.refuse("this instance needs more than a request's pages")
        return receiver


def _report_limit(reason: str) -> None:
    report_off(OptionalFeature.MOVES_WITH_KV, reason, is_expected=True)


class _Sender(Transfer):
    """Sends the KV of a running request that migrates to another decode instance, once that instance asks for a token range."""

    def __init__(self, manager: DecodeManager, queue: Any, name: str, request: Any) -> None:
        super().__init__(request.bootstrap_room)
        self._manager = manager
        self._queue = queue
        self._name = name
        self._request = request
        self._expected = manager.watch(manager.cache.expect(name, timeout=_OFFER_SECONDS))
        self._job: Job[Any] = self._expected
        # The number of the request's leading tokens whose KV the target instance will have after the transfer.
        self.num_tokens = 0

    @property
    def name(self) -> str:
        return self._name

    def _advance(self) -> int:
        if self._job is self._expected and self._expected.done() and not self._send(self._read_note()):
            return int(KVPoll.Success)
        if self._job is self._expected or not self._job.done():
            return int(KVPoll.Transferring)
        self._job.result()
        return int(KVPoll.Success)

    def _read_note(self) -> _Note:
        try:
            note = msgspec.json.decode(self._expected.result(), type=_Note)
        except msgspec.DecodeError:
            raise ProtocolError("the receiver is not a compatible SGLang decode instance") from None
        has_tokens = 0 <= note.start < note.end <= compat.count_kv_tokens(self._request)
        if not has_tokens or note.start % self._manager.spec.block_tokens or min(note.pp_size, note.tp_size) < 1:
            raise ProtocolError("the receiver has an invalid rank count, or requests KV that the request does not have")
        if not self._manager.has_only_attention and note.end != compat.count_kv_tokens(self._request):
            raise StaleGrantError("the request's state has moved on", why="the client is behind the instance")
        return note

    def _send(self, note: _Note) -> bool:
        """Start sending a migrating request's KV to its new instance, whose message ``note`` says which tokens it needs.

        Return whether a transfer was started. None is needed if other ranks hold the same KV and send it.
        """
        manager = self._manager
        self.num_tokens = note.end
        pairing = manager.pair(self._name, manager.sizes, Position(note.pp_size, 1, note.tp_size))
        if not (num_receivers := pairing.count_receivers(manager.position)):
            return False
        num_pages = len(range(note.start, note.end, manager.spec.block_tokens))
        outgoing = manager.cache.send(self._name, num_pages, num_receivers=num_receivers, timeout=_TRANSFER_SECONDS)
        self._job = manager.watch(outgoing)
        digests = describe_inputs(self._request, note.end).digests
        metadata = pack_metadata(manager.identity.weight_version, b"", digests)
        manager.writer.write(outgoing, partial(self._read_ids, note), metadata)
        return True

    def _read_ids(self, note: _Note) -> PageIds:
        """Copy the IDs of the requested pages from the device. This blocks, and runs on the writer's thread.

        The scheduler changes none of those IDs meanwhile, because it frees no page of a request that it has offered.
        """
        manager = self._manager
        tokens = self._request, note.start, note.end, manager.spec.block_tokens
        pages = compat.list_pages(self._queue.scheduler, *tokens)
        states = manager.list_other_blocks(compat.list_states(self._queue, *tokens)) if manager.has_groups else []
        return pages, states

    def _release_peers(self) -> None:
        self._manager.cache.withdraw(self._name)
        self._manager.writer.finish_reading()  # The request may be freed next.


class _Receiver(Receiver):
    """Receives the KV of a running request that migrates here from another decode instance.

    It replaces ``usual``, the receiver that SGLang has created to get the request's KV from a prefill instance.
    """

    def __init__(self, usual: Receiver, queue: Any, request: Any, offer: Offer) -> None:
        super().__init__(usual.kv_mgr, usual.bootstrap_addr, usual.bootstrap_room)
        self.inputs = usual.inputs
        self.needs_recompute = False
        self.tracker = usual.tracker
        self._queue = queue
        self._request = request
        self._name = offer.name
        self._ranks = {Position(0, 0, rank): address for rank, address in enumerate(offer.addresses)}

    def refuse(self, why: str) -> None:
        self._fail(why)

    def init(self, prefill_dp_rank: int) -> None:
        """Do nothing. No prefill ranks need to be looked up, because the request arrived with its KV senders' addresses."""

    def send_metadata(
        self,
        kv_indices: Indices,
        aux_index: int,
        state_indices: Sequence[Any] | None = None,
        *_: object,
        decode_prefix_len: int | None = None,
    ) -> None:
        if self.conclude_state is not None:
            return
        manager = self.kv_mgr
        self._aux_index = aux_index
        tokens = int(decode_prefix_len or 0), compat.count_kv_tokens(self._request)
        note = msgspec.json.encode(_Note(manager.sizes.pp, manager.sizes.tp, *tokens))
        try:
            pairing = manager.pair(self._name, Position(1, 1, len(self._ranks)), manager.sizes)
            sources = [self._ranks[rank] for rank in pairing.list_sources(manager.position)]
            states = manager.list_other_blocks(state_indices)
            # KV from another decode instance always goes through host staging. The sender may shut down at any time, and a failed
            # RDMA or NIXL transfer would keep these pages allocated.
            incoming = manager.cache.receive(
                self._name, kv_indices, sources, other_blocks=states, note=note, staged=True, timeout=_TRANSFER_SECONDS
            )
            self._job = self._incoming = manager.watch(incoming)
            if bystanders := [self._ranks[rank] for rank in pairing.list_bystanders(manager.position)]:
                self.calls.append(manager.cache.notify(self._name, bystanders, note).future)
        except KvferryError as error:
            self._fail(str(error))

    def _advance(self) -> int:
        if self._incoming is None or not self._incoming.done():
            return int(KVPoll.WaitingForInput)
        self._incoming.result()
        unpack_metadata(self._incoming.metadata, self.kv_mgr.identity.weight_version, 0, self.inputs.digests)
        for row in self.kv_mgr.view_aux(self._aux_index):
            row[:] = bytes(len(row))
        compat.fill_metadata(self._queue, self._request, self._aux_index)
        if self.tracker:
            self.tracker.note_kv(self.kv_mgr.identity.weights_name, is_moved=True)
        return int(KVPoll.Success)
