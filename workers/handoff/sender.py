"""The prefill side of a rank: offers prompts' KV to decode ranks, and makes the blocks readable as they are computed.

A direct transfer would wait behind an early download, so a rank downloads early only if it expects readers that stage.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple

import numpy as np
from msgspec import Struct, field

from kvferry.control import Piece
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.reading import WHERE, make_refusal
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.slots import Lease, Purpose
from kvferry.workers.handoff.credits import choose_segment
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import Blocks, Copies, Memory, Payload, cut_blocks, when_copied

new_key = count(1).__next__
"""Returns a number that is unique in this process, to identify a send or a receive request in messages to the sidecar."""

_Ready = m.Pages | m.Staged | m.Resident
_NUM_REMEMBERED = 8
_PREFETCHED = b"\1"
_UNWANTED = b"\2"  # Marks a block that the decode ranks already have, and that is therefore not copied to the host.


class _Held(Struct, frozen=True):
    first: int
    blocks: Blocks
    after: DeviceEvent | None


class _AllOf(NamedTuple):
    events: Sequence[DeviceEvent]

    def query(self) -> bool:
        return all(event.query() for event in self.events)

    def synchronize(self) -> None:
        for event in self.events:
            event.synchronize()


class _Staging(Struct, eq=False):
    """Host staging slots for blocks that are being sent. They are freed once the sidecar and the GPU copy are done with them."""

    lease: Lease | None = None
    # Identifies the prefill chunk of these blocks, so that all its GPU-to-host copies can be reported to the sidecar together.
    chunk: object = None
    copies: Copies = field(default_factory=list)
    is_wanted: bool = True
    has_waited: bool = False


class Outgoing(Struct, eq=False):
    """A prefill rank's state for one prompt whose KV it has made available to decode ranks.

    Attributes:
        on_end: Called once, under the hand-off engine's lock, when nothing reads the prompt's blocks any more.
        pack: Returns the data to copy into the staging buffer if a decode rank requests slices of the KV tensors instead of whole
            blocks. Its arguments are the slices and the slot of the transfer's staging buffer at which the copy starts.
    """

    terms: m.Offer
    on_end: Callable[[Sequence[HandoffReport], KvferryError | None], None]
    pack: Callable[[Sequence[Piece], int], Payload] | None = None
    # Tracks which blocks need no further prefetch from the GPU to host memory, with one byte per block. It is _PREFETCHED if that
    # copy has started, _UNWANTED if the decode ranks already have the block, and otherwise 0.
    exposed: bytearray = field(default_factory=bytearray)
    held: list[_Held] = field(default_factory=list)
    # The GPU-to-host copies that started before a decode rank asked, keyed by their first block's position in the hand-off.
    prefetches: dict[int, _Staging] = field(default_factory=dict)
    jobs: dict[int, _Staging] = field(default_factory=dict)
    copying: set[_Staging] = field(default_factory=set)
    # Messages about finished GPU-to-host copies. While no decode rank waits, they are batched here to save the sidecar wake-ups.
    unreported: list[m.Pages] = field(default_factory=list)
    num_layers: int = 0
    # Prefill chunks are normally copied to host memory before decode ranks request them. This is True while that is paused
    # because one chunk was skipped. Decode ranks read in order, so copies of later chunks would only tie up staging slots.
    # Copying resumes once decode ranks can request the skipped chunk from the GPU cache.
    has_gap: bool = False
    is_watched: bool = False
    is_closed: bool = False
    is_read_in_place: bool = False
    has_ended: bool = False
    reports: Sequence[HandoffReport] = ()
    error: KvferryError | None = None
    is_direct: bool | None = None  # Whether its decode ranks read by RDMA or NIXL. It is None until one has asked.

    def list_downloads(self) -> Copies:
        """Return the futures of this hand-off's GPU-to-host copies that may still be reading the KV cache."""
        return [copy for staging in self.copying for copy in staging.copies]


class Sender:
    """Manages a prefill rank's *offers*, each of which makes one prompt's KV available to decode ranks.

    Call every method through ``outbox.serial.run``, which serializes them.
    """

    def __init__(self, memory: Memory, outbox: Outbox) -> None:
        self._is_exposed = False
        # The unsent messages that tell the sidecar how peers can read the cache by RDMA or NIXL.
        self._views: Sequence[m.Exposed] = ()
        # The keys of unfinished hand-offs that began before RDMA or NIXL became usable. This rank never sent the sidecar their
        # GPU block IDs, so a GPU-to-GPU request for them could not be served. The rank therefore tells the sidecar that those
        # paths are usable only once this set is empty.
        self._unexposed: set[int] = set()
        self._were_direct: deque[bool] = deque(maxlen=_NUM_REMEMBERED)  # Whether each recent hand-off took RDMA or NIXL.
        self._memory = memory
        self._outbox = outbox
        self._run = outbox.serial.run
        self._offers: dict[int, Outgoing] = {}  # The outgoing hand-offs that the sidecar has not yet reported as ended, by key.

    @property
    def offers(self) -> list[Outgoing]:
        return list(self._offers.values())

    def expose(self, exposed: Sequence[m.Exposed]) -> None:
        """Tell the sidecar which GPU-to-GPU transports (RDMA, NIXL) can now send KV straight from this rank's cache.

        The announcement is delayed until hand-offs that predate these transports have ended. The sidecar was not given their GPU
        block IDs, so it could not serve them that way.
        """
        if not self._is_exposed:
            self._unexposed = set(self._offers)
        self._is_exposed = bool(exposed)
        self._were_direct.clear()
        self._views = exposed
        self._post_views()

    def offer(self, out: Outgoing) -> None:
        if self._outbox.link is None:
            self._release(out, PeerUnavailableError("the engine has no sidecar attached", where=WHERE))
        elif not out.is_closed:
            self._offers[out.terms.key] = out
            out.exposed = bytearray(sum(out.terms.lengths))
            self._outbox.post(out.terms)

    def prefetch(self, out: Outgoing, first: int, blocks: Blocks, after: DeviceEvent | None, copies: Copies) -> None:
        """Copy a prefill chunk's KV from the GPU to spare host staging slots before a decode rank asks for it.

        Copying starts once the device event ``after`` has completed. The copies' futures are appended to ``copies``, and the
        caller must keep ``blocks`` allocated until they finish.

        If a chunk finds no free slots, the prompt's later chunks are skipped too. Decode ranks read in order, so those chunks
        would only occupy slots that other prefills need. Prefetching resumes once :meth:`hold` has made the skipped chunk
        available on demand.
        """
        memory = self._memory
        end = first + _count(blocks)
        if out.is_closed or out.has_gap or out.terms.needs_pieces or memory.in_place is PageState.ON_DEVICE:
            return
        if self._expects_direct(out):
            out.has_gap = True
            return
        start = out.exposed.find(0, first, end)
        chunk = object()
        while start >= 0 and not out.is_closed:
            stop = min(end, start + (choose_segment(memory, end - first) or end))
            stop -= len(out.exposed[start:stop].lstrip(b"\0"))
            segment = cut_blocks(blocks, start - first, stop - first)
            staging = _Staging(lease := memory.lease(Purpose.PREFETCH, segment, stop - start, _ignore), chunk)
            if not lease.slots:
                out.has_gap = True
                return
            out.prefetches[start] = staging
            out.exposed[start:stop] = _PREFETCHED * (stop - start)
            out.is_read_in_place = memory.in_place is not None
            ready = m.Pages(out.terms.key, start, stop - start, PageState.READY, lease.slots, memory.in_place is None)
            self._download(out, staging, segment, after, ready)
            copies += staging.copies
            start = out.exposed.find(0, stop, end)

    def hold(
        self,
        out: Outgoing,
        first: int,
        blocks: Blocks,
        after: DeviceEvent | None,
        metadata: bytes = b"",
        other_groups: Sequence[Blocks] = (),
        *,
        is_deferred: bool = False,
        end_token: int = 0,
    ) -> None:
        """Make blocks available to decode ranks once the GPU has computed them, which the event ``after`` signals.

        The caller must keep the blocks in the cache until the hand-off ends.

        Args:
            other_groups: A hybrid model's block tables for KV cache groups 1 and up. Pass them with the last blocks of group 0.
            is_deferred: Hide the blocks from the sidecar until they are computed. Otherwise it could batch them into one
                GPU-to-host copy with finished blocks, and so delay those.
            end_token: The length in tokens of the prompt prefix whose full-attention KV is complete at ``after``. Pass it only
                with ``is_deferred``.
        """
        key = out.terms.key
        state = self._memory.in_place
        count = _count(blocks)
        if out.is_closed:
            return
        out.held.append(_Held(first, blocks, after))
        out.has_gap = False
        if state is None:
            is_prefetched = 0 < count == out.exposed.count(_PREFETCHED, first, first + count)
            # Tell the sidecar that it can have these blocks copied from the GPU to host memory when it needs them. That is
            # unnecessary if all of them were copied in advance, unless the message also carries metadata or the number of
            # computed tokens (end_token).
            if metadata or end_token or not is_prefetched:
                promise = m.Pages(key, first, count, PageState.ON_DEMAND, metadata=metadata, end_token=end_token)
                if is_deferred:
                    self._download(out, _Staging(), (), after, promise)
                else:
                    self._outbox.post(promise)
            if self._is_exposed:
                resident = m.Resident(key, first, _merge_layers(blocks), tuple(map(_merge_layers, other_groups)))
                self._download(out, _Staging(), (), after, resident)
        else:
            out.is_read_in_place = True
            pages = m.Pages(key, first, count, state, tuple(blocks), metadata=metadata, end_token=end_token)
            self._download(out, _Staging(), (), after, pages)

    def compute(self, out: Outgoing, blocks: Sequence[int]) -> None:
        """Tell the sidecar that a prompt's ``blocks`` are being computed in shared memory, so that it can send them by layer.

        Call :meth:`report_layer` after each layer. At the end, call :meth:`hold` to make the finished blocks available to decode
        ranks.
        """
        if not out.is_closed and (first := out.exposed.find(0)) >= 0:
            out.is_read_in_place = True
            self._outbox.post(m.Pages(out.terms.key, first, len(blocks) - first, PageState.COMPUTING, tuple(blocks[first:])))

    def report_layer(self, out: Outgoing) -> None:
        out.num_layers += 1
        if out.is_watched and not out.is_closed:
            self._outbox.post(m.Layers(out.terms.key, out.num_layers))

    def withdraw(self, out: Outgoing, error: KvferryError | None = None, *, may_return: bool = False) -> None:
        """Cancel an outgoing hand-off.

        With host staging, the sidecar never reads the cache, so the blocks are free as soon as their copies to the host stop.
        """
        if not out.is_closed:
            if out.terms.key in self._offers and self._outbox.link is not None:
                self._outbox.link.revoke(out.terms.key)
                self._outbox.post(m.Withdraw(out.terms.key, error, may_return))
            self._close(out, error)

    def release_all(self, error: KvferryError) -> None:
        """Fail all outgoing hand-offs, because the sidecar session has ended and no transfer can be confirmed any more."""
        self._views = ()
        for out in self.offers:
            self._release(out, error)

    def handle(self, message: m.Stage | m.Unstage | m.Drained | m.Watched | m.Released) -> None:
        if (out := self._offers.get(message.key)) is None:
            return
        match message:
            case m.Released():
                out.reports = message.reports
                if message.is_direct is not None:
                    self._were_direct.append(message.is_direct)
                self._release(out, message.error)
            case m.Drained() if staging := out.prefetches.pop(message.first, None):
                self._drop(out, staging)
            case m.Unstage() if staging := out.jobs.pop(message.job, None):
                self._drop(out, staging)
            case m.Stage() if not out.is_closed:
                staging = out.jobs[message.job] = _Staging()
                on_granted = partial(self._run, self._stage, out, staging, message)
                staging.lease = self._memory.lease(Purpose.SEND, (), sum(end - first for first, end in message.runs), on_granted)
                staging.has_waited = not staging.lease.slots
            case m.Watched():
                out.is_watched = True
                if message.is_direct is not None:
                    out.is_direct = message.is_direct
                for first, end in message.unwanted:
                    out.exposed[first:end] = out.exposed[first:end].replace(b"\0", _UNWANTED)
                self._report_downloads(out)
                if out.num_layers:
                    self._outbox.post(m.Layers(message.key, out.num_layers))
            case _:  # Any other message concerns a hand-off that was already cancelled, and is ignored.
                pass

    def _expects_direct(self, out: Outgoing) -> bool:
        """Return whether a prompt will probably be read by RDMA or NIXL, so that it should not be copied to the host in advance.

        In doubt it is not copied. A direct transfer would wait behind the copy, whereas a staged one can still request it.
        """
        if out.is_direct is not None:
            return out.is_direct
        return self._is_exposed and (not self._were_direct or any(self._were_direct))

    def _stage(self, out: Outgoing, staging: _Staging, order: m.Stage) -> None:
        if out.is_closed or not staging.is_wanted or staging.lease is None:
            return
        parts = [
            _Held(low, cut_blocks(held.blocks, low - held.first, high - held.first), held.after)
            for first, end in ([(0, len(out.exposed))] if order.pieces else order.runs)
            for held in out.held
            if (low := max(first, held.first)) < (high := min(end, held.first + _count(held.blocks)))
        ]
        try:
            if order.pieces and out.pack is not None:
                payload = out.pack(order.pieces, order.runs[0][0])
            elif sum(_count(part.blocks) for part in parts) == staging.lease.num_slots:
                payload = np.concatenate([part.blocks for part in parts], axis=-1)
            else:
                raise make_refusal(out.terms.name, "its blocks have already been sent to other readers")
        except KvferryError as error:
            self.withdraw(out, error)
            return
        after = join_events([part.after for part in parts if part.after is not None and not order.is_computed])
        self._download(out, staging, payload, after, m.Staged(order.job, staging.lease.slots, staging.has_waited))

    def _download(self, out: Outgoing, staging: _Staging, payload: Payload, after: DeviceEvent | None, ready: _Ready) -> None:
        """Start a copy from the device to staging slots, and post the message ``ready`` to the sidecar when it has ended."""
        try:
            staging.copies = self._memory.copy(payload, staging.lease.slots if staging.lease else (), after, to_host=True)
        except KvferryError as error:
            self.withdraw(out, error)
            return
        if not staging.copies:
            self._outbox.post(ready)
            return
        if isinstance(ready, m.Pages) and ready.state is not PageState.ON_DEMAND:
            self._outbox.post_downloading(ready.key, ready.first, ready.count)
        out.copying.add(staging)
        when_copied(staging.copies, partial(self._run, self._end_download, out, staging, ready))

    def _end_download(self, out: Outgoing, staging: _Staging, ready: _Ready, error: KvferryError | None) -> None:
        out.copying.remove(staging)
        if not staging.is_wanted:
            self._drop(out, staging)
        elif error is not None:
            self.withdraw(out, error)
        elif isinstance(ready, m.Pages):
            out.unreported.append(ready)
        elif not out.is_closed:
            self._outbox.post(ready)
        if out.is_watched or staging.chunk is None or not any(each.chunk is staging.chunk for each in out.copying):
            self._report_downloads(out)
        self._end_if_idle(out)

    def _report_downloads(self, out: Outgoing) -> None:
        """Tell the sidecar which of a hand-off's pages have been copied from GPU to host memory, and are ready to send.

        To wake the sidecar less often, this is called only once per prefill chunk, unless a decode rank is already waiting for
        the KV.
        """
        if not out.is_closed:
            for ready in out.unreported:
                self._outbox.post(ready)
        out.unreported = []

    def _drop(self, out: Outgoing, staging: _Staging) -> None:
        staging.is_wanted = False
        if staging in out.copying:
            _cancel(staging)
        elif staging.lease is not None:
            self._memory.release(staging.lease)

    def _release(self, out: Outgoing, error: KvferryError | None) -> None:
        self._offers.pop(out.terms.key, None)
        out.is_read_in_place = False
        for staging in (*out.jobs.values(), *out.prefetches.values()):
            self._drop(out, staging)
        out.jobs = {}
        out.prefetches = {}
        self._close(out, error)
        if self._unexposed:
            self._unexposed.discard(out.terms.key)
            self._post_views()

    def _post_views(self) -> None:
        if not self._unexposed:
            for view in self._views:
                self._outbox.post(view)
            self._views = ()

    def _close(self, out: Outgoing, error: KvferryError | None) -> None:
        if not out.is_closed:
            out.is_closed = True
            out.error = error
            out.held = []
            for staging in out.copying:
                _cancel(staging)
        self._end_if_idle(out)

    def _end_if_idle(self, out: Outgoing) -> None:
        if out.is_closed and not (out.copying or out.is_read_in_place or out.has_ended):
            out.has_ended = True
            out.on_end(out.reports, out.error)


def join_events(events: Sequence[DeviceEvent]) -> DeviceEvent:
    """Return an event that completes when all of ``events`` have."""
    distinct = list({id(event): event for event in events}.values())
    return distinct[0] if len(distinct) == 1 else _AllOf(distinct)


def _cancel(staging: _Staging) -> None:
    for copy in staging.copies:
        copy.cancel()


def _merge_layers(blocks: Blocks) -> tuple[int, ...]:
    """Reduce block IDs that may be given per layer to one tuple for all layers, or to () if the layers use different blocks."""
    if not isinstance(blocks, np.ndarray):
        return tuple(blocks)
    rows = np.atleast_2d(blocks)
    return tuple(rows[0].tolist()) if (rows == rows[0]).all() else ()


def _count(blocks: Blocks) -> int:
    return int(blocks.shape[-1]) if isinstance(blocks, np.ndarray) else len(blocks)


def _ignore() -> None:
    pass
