"""The decode side of a rank: requests KV from prefill ranks when it is a load's turn, and uploads what arrives."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Hashable
from functools import partial
from itertools import chain

from msgspec import Struct, field
from msgspec.structs import replace

from kvferry.control import Receive
from kvferry.errors import KvferryError, OverloadedError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.turns import Turn, Turns, is_tiny
from kvferry.types import BlockId, DevicePath, RequestId
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.slots import Lease, Purpose
from kvferry.workers.handoff.credits import MAX_CREDITS, BlockCredits, Credit, Credits, Sources
from kvferry.workers.handoff.direct.timing import LoadTimer
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import Copies, Memory, cut_blocks, when_copied
from kvferry.workers.handoff.sender import new_key

_NO_LEASE = Lease(Purpose.RECEIVE, 0)
_RETRY_SECONDS = 0.1
_MAX_PEERS = 4096
# Small parts cost CPU time and help only if loads compete. If none have for a while, this many make one request.
_MAX_IDLE_PARTS = 12
_CONTENTION_SECONDS = 60.0
# A brief load should leave the link within these seconds.
_BRIEF_SECONDS = 0.01
# A request is too recent to have kept the link busy if its age is below this fraction of the time that a response takes.
_RECENT = 0.1


class Demand(Struct, frozen=True):
    """What decides a load's place among the others.

    Attributes:
        request: Any of its requests, for the hand-off's name and timeout.
        peer: Identifies the prefill engine.
        num_blocks: The number of blocks to receive, which is the same on all ranks.
        num_tokens: The tokens in those blocks. If it is 0, each block counts as one of the pool's layout.
    """

    request: m.BaseRequest
    peer: Hashable
    num_blocks: int
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0


class Incoming(Struct, eq=False):
    """The state of one load, in which a decode rank receives a request's KV from the prefill ranks.

    Attributes:
        name: Identifies the load to the sidecar. It must be unique among the rank's loads.
        watched: The requests that ask the prefill ranks to report when blocks are ready to send. It is empty if the load need not
            wait for that.
        after: A device event recorded after the last use of the destination blocks.
        on_end: Called once, under the hand-off engine's lock, when nothing writes the destination blocks any more. ``error`` is
            then final.
        checks_size: Whether to check the number of bytes received. If the caller chose the prefill ranks, they may lack some of
            this rank's layers or heads.
        on_held: Called before ``on_end`` if the load has failed but its blocks cannot be reused yet, because an RDMA or NIXL
            transfer may still write them.
        is_staged: Whether the KV must pass through host memory, because other loads write the same blocks. A direct RDMA or NIXL
            path is verified with a test pattern in those blocks, which the other loads would overwrite.
        order: The paths to try, best first. It is empty unless the rank chooses by speed.
        timer: Set if the speed of this load is measured.
        demand: If it is None, the load does not wait for its turn.
        idle_since: Since when it has had nothing in flight, although its prefill has ended.
        unannounced: Its requests, for telling the prefill ranks if it has to wait before it sends any.
        is_brief: Whether it needs no turn, because it was alone and too short to make others wait.
    """

    name: RequestId
    plan: Credits | None
    watched: tuple[tuple[str, m.Request], ...]
    after: DeviceEvent | None
    on_end: Callable[[Incoming], None]
    checks_size: bool = False
    on_held: Callable[[Incoming], None] | None = None
    is_staged: bool = False
    reports: list[HandoffReport] = field(default_factory=list)
    metadata: bytes = b""
    error: KvferryError | None = None
    promised: tuple[int, ...] | None = None
    watch: int = 0
    segments: set[_Segment] = field(default_factory=set)
    num_credits: int = 0
    has_ended: bool = False
    allows_offset: bool = False
    order: tuple[DevicePath, ...] = ()
    timer: LoadTimer | None = None
    demand: Demand | None = None
    turn: Turn[Incoming] | None = None
    idle_since: float = math.inf
    unannounced: Sources = ()
    is_brief: bool = False


class _Segment(Struct, eq=False):
    """One batch of blocks of a KV load, which is received into host staging slots and then uploaded to the GPU.

    The batch first waits for free slots, and then asks the sidecar to receive into them. ``fill`` is the ID of that request.
    Uploads start as blocks arrive, and the batch ends once the sidecar has responded and all uploads have finished.
    """

    load: Incoming
    credit: Credit
    number: int
    lease: Lease = _NO_LEASE
    is_owed: bool = False
    fill: int = 0
    posted_at: float = 0.0
    may_await_prefill: bool = False
    part_bytes: int = 0  # What it counts for on the link, from getting its slots until its response.
    uploads: list[Copies] = field(default_factory=list)  # The host-to-GPU copies of this batch of blocks that are still running.
    num_uploaded: int = 0  # The number of host staging slots, counted from the first, whose copy to the GPU has started.


class Receiver:
    """Receives one decode rank's KV from prefill ranks, through the sidecar's shared-memory pool that ``layout`` describes.

    Call every method through ``outbox.serial.run``, which serializes them. ``loop`` runs the timer that lets waiting loads pass
    a stalled one.
    """

    def __init__(self, memory: Memory, outbox: Outbox, layout: Layout, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._memory = memory
        self._outbox = outbox
        self._block_tokens = layout.block_tokens
        self._block_bytes = layout.block_bytes
        self._run = outbox.serial.run
        self._watches: dict[int, Incoming] = {}
        self._fills: dict[int, _Segment] = {}
        self._loads: dict[Incoming, None] = {}
        # A peer gets the next load's requests early. It orders them itself, and can then switch without a round trip.
        self._turns = Turns[Incoming](max_parts_ahead=MAX_CREDITS + 1)
        # The peers whose responses have shown that they can fill a cache in place in several parts.
        self._splitting_peers: set[Hashable] = set()
        self._loop = loop
        self._now = loop.time if loop else time.monotonic
        self._has_timer = False
        self._contended_at = -math.inf

    def load(self, load: Incoming) -> None:
        """Start receiving a request's KV from its prefill ranks.

        A ``load`` without a transfer plan receives no KV. It only sends control requests to those ranks, such as a notification.
        """
        if load.has_ended:
            return
        self._loads[load] = None
        if load.demand is not None:
            self._enqueue(load, load.demand)
        if self._outbox.link is None:
            self.abort(load, PeerUnavailableError("the engine has no sidecar attached", where=WHERE))
        elif load.plan is not None and not self._memory.reserve_for_receives():
            hint = "Give an instance that also receives KV the role kv_both."
            self.abort(load, OverloadedError("the staging pool is full of KV that waits to be sent", where=WHERE, hint=hint))
        elif load.watched and load.error is None:
            load.watch = new_key()
            load.promised = ()
            self._watches[load.watch] = load
            self._outbox.post(m.Fill(load.watch, load.watched))
        self._advance(load)

    def abort(self, load: Incoming, error: KvferryError) -> None:
        """Fail a KV load.

        With host staging, the sidecar never writes the cache, so the load's blocks are free as soon as their uploads have
        stopped.
        """
        if load.error is None and not load.has_ended:
            load.error = error
            if self._watches.pop(load.watch, None):
                self._outbox.post(m.Cancel(load.watch))
            load.watch = 0
            for segment in sorted(load.segments, key=lambda segment: -segment.number):
                if segment.fill:
                    self._outbox.post(m.Cancel(segment.fill))
                self._finish_if_idle(segment)
                for upload in list(chain(*segment.uploads)):
                    upload.cancel()
        self._advance(load)

    def abort_all(self, error: KvferryError) -> None:
        """Fail all loads after the sidecar session has ended. That sidecar must no longer be able to write the rank's memory."""
        for load in list(self._loads):
            self.abort(load, error)
        for fill in list(self._fills):
            self.handle(m.Answer(fill, error=error))

    def handle(self, message: m.Answer | m.Arrived) -> None:
        if isinstance(message, m.Arrived):
            if (segment := self._fills.get(message.id)) and segment.load.error is None:
                self._upload(segment, message.end_token // self._block_tokens - len(segment.credit.before))
            return
        if (segment := self._fills.pop(message.id, None)) is not None:
            load = segment.load
            segment.fill = 0
            self._end_part(segment)
            if load.demand is not None and load.error is None:
                self._learn(load.demand.peer, segment, message)
            load.reports += message.reports
            load.metadata = message.metadata or load.metadata
            if message.metadata and segment.credit.on_metadata:
                segment.credit.on_metadata(message.metadata)
            # Upload the received blocks to the GPU, unless max_blocks is 0, which means that the sidecar wrote them straight into
            # the KV cache.
            if self._memory.max_blocks and not (message.error or load.error):
                self._upload(segment, segment.credit.num_slots)
            self._finish_if_idle(segment)
        elif (watched := self._watches.get(message.id)) is not None:
            load = watched
            watched.promised = message.promised
            load.allows_offset = message.allows_offset
            if message.promised is None:
                del self._watches[message.id]
                load.watch = 0
        else:
            return
        if message.error is not None:
            self.abort(load, message.error)
        self._advance(load)

    def _enqueue(self, load: Incoming, demand: Demand) -> None:
        """Give a load its place in the order.

        A load in place whose prefill may still run does without, unless it could hold up others. It then saves the watch and
        arrives layer by layer, and only its sender orders it.
        """
        request = demand.request
        is_alone = len(self._loads) == 1
        if is_alone and self._is_brief(demand):
            load.is_brief = True
            if not self._memory.max_blocks:
                load.watched = ()
            return
        if not is_alone and any(other.demand and other.demand.request.name != request.name for other in self._loads):
            self._contended_at = self._now()
        if load.watched and not self._memory.max_blocks:
            is_short = demand.num_blocks <= MAX_CREDITS * self._count_part_blocks(demand.peer)
            is_harmless = self._turns.is_empty and (is_short or not self._is_contended())
            if is_harmless or demand.peer not in self._splitting_peers:
                load.watched = ()
                return
        num_tokens = demand.num_tokens or demand.num_blocks * self._block_tokens
        load.turn = self._turns.create(load, request.name, demand.peer, demand.namespace, num_tokens, request.seconds / 2)
        load.turn.is_long = demand.num_blocks > self._count_part_blocks(demand.peer)

    def _is_brief(self, demand: Demand) -> bool:
        """Return whether a load is too short to make others wait. If it is also alone, it needs no turn."""
        num_bytes = demand.num_blocks * self._block_bytes
        return is_tiny(num_bytes) or (self._turns.is_brief(demand.peer, num_bytes) and not self._is_contended())

    def _advance(self, load: Incoming) -> None:
        """Request more of a load or end it, and then go on with the loads that may have waited for it."""
        self._request(load)
        self._end_if_over(load)
        if self._turns.waiting:
            self._run(self._resume)  # This is deferred, so that it follows the fills whose slots have just been granted.

    def _resume(self) -> None:
        for turn in self._turns.iterate_waiting():
            self._request(turn.owner)
            self._end_if_over(turn.owner)
        if self._turns.waiting and self._loop is not None and not self._has_timer:
            self._has_timer = True
            self._loop.call_soon_threadsafe(self._loop.call_later, _RETRY_SECONDS, self._run, self._end_timer)

    def _end_timer(self) -> None:
        self._has_timer = False
        self._resume()

    def _request(self, load: Incoming) -> None:
        """Request the next batches of blocks that the prefill ranks can supply, for as long as it is the load's turn."""
        plan = load.plan
        turn = load.turn
        lacks_room = False
        if turn is not None:
            self._turns.waiting.pop(turn, None)
        while plan and not plan.is_spent and load.error is None:
            max_part = self._choose_part(load)
            num_slots = min(max_part, self._memory.max_blocks or max_part)
            if lacks_room := self._lacks_room(load, num_slots):
                break
            if turn is not None and not self._turns.admit(turn, num_slots * self._block_bytes, self._now()):
                break
            if (credit := self._take_credit(plan, load.promised, max_part)) is None:
                break
            self._open_segment(load, credit.with_offset() if load.allows_offset else credit)
        if turn is not None:
            self._note_waits(load, turn, lacks_room=lacks_room)

    def _choose_part(self, load: Incoming) -> int:
        """Return the most blocks to request at once. A request cannot be taken back if a shorter load arrives."""
        if load.turn is None or not isinstance(load.plan, BlockCredits):
            return m.MAX_BLOCKS
        if not (self._memory.max_blocks or load.turn.peer in self._splitting_peers):
            return load.plan.num_left
        num_blocks = self._count_part_blocks(load.turn.peer)
        num_idle_blocks = self._count_part_blocks(load.turn.peer, _MAX_IDLE_PARTS)
        max_unsplit = MAX_CREDITS * num_blocks if self._is_contended() else num_idle_blocks
        if not load.segments and load.plan.num_left <= max_unsplit:
            return load.plan.num_left
        if load.num_credits >= MAX_CREDITS and not self._is_contended():  # It was not the first of a burst.
            return num_idle_blocks
        # Equal parts that start together also end together, and would leave the link idle until the next ones arrive.
        return max(1, num_blocks * (len(load.segments) + 1) // MAX_CREDITS)

    def _count_part_blocks(self, peer: Hashable, num_parts: int = 1) -> int:
        return max(num_parts, num_parts * self._turns.choose_part_bytes(peer) // self._block_bytes)

    def _is_contended(self) -> bool:
        return bool(self._turns.waiting) or self._now() - self._contended_at <= _CONTENTION_SECONDS

    def _lacks_room(self, load: Incoming, num_slots: int) -> bool:
        """Return whether a load must end a segment first. Only one without any queues for slots, so that queue stays short."""
        if not load.segments:
            return False
        lacks_slots = self._memory.max_blocks > 0 and self._memory.count_receivable() < num_slots
        return lacks_slots or len(load.segments) >= MAX_CREDITS

    def _take_credit(self, plan: Credits, promised: tuple[int, ...] | None, max_part: int) -> Credit | None:
        num_receivable = self._memory.count_receivable()
        if isinstance(plan, BlockCredits):
            return plan.take(promised, num_receivable, max_part)
        return plan.take(promised, num_receivable)

    def _open_segment(self, load: Incoming, credit: Credit) -> None:
        segment = _Segment(load, credit, load.num_credits)
        load.segments.add(segment)
        load.num_credits += 1
        if credit.finish is not None:
            segment.fill = new_key()
            self._fills[segment.fill] = segment
            self._outbox.post(m.Fill(segment.fill, (credit.finish,)))
            return
        on_granted = partial(self._run, self._fill, segment)
        segment.lease = self._memory.lease(Purpose.RECEIVE, credit.cargo, credit.num_slots, on_granted)
        if load.turn is not None:
            segment.is_owed = load.turn.is_owed
            if segment.lease.slots:
                self._begin_part(segment, load.turn)

    def _note_waits(self, load: Incoming, turn: Turn[Incoming], *, lacks_room: bool) -> None:
        now = self._now()
        awaits_slots = any(segment.lease.num_slots and not segment.lease.slots for segment in load.segments)
        self._turns.set_backlogged(turn, lacks_room or awaits_slots, now)
        is_waiting = awaits_slots or turn in self._turns.waiting
        if is_waiting and load.promised is None and not turn.bytes_in_flight:
            load.idle_since = min(load.idle_since, now)
            if load.unannounced and load.error is None:
                self._announce(load)

    def _announce(self, load: Incoming) -> None:
        """Tell the prefill ranks that a load is queued here, so that they free its KV if this rank is lost."""
        renewals = tuple([(address, request.derive(m.Renew, is_queued=True)) for address, request in load.unannounced])
        load.unannounced = ()
        self._outbox.post(m.Fill(new_key(), renewals))

    def _begin_part(self, segment: _Segment, turn: Turn[Incoming]) -> None:
        segment.part_bytes = segment.credit.num_slots * self._block_bytes
        self._turns.begin_part(turn, segment.part_bytes, self._now())

    def _end_part(self, segment: _Segment) -> None:
        load = segment.load
        if load.turn is not None and segment.part_bytes:
            self._turns.end_part(load.turn, segment.part_bytes, self._now())
            segment.part_bytes = 0

    def _learn(self, peer: Hashable, segment: _Segment, answer: m.Answer) -> None:
        """Record what a response shows about a peer's abilities and speed."""
        if len(self._splitting_peers) >= _MAX_PEERS:
            self._splitting_peers.clear()
        if answer.allows_offset:
            segment.load.allows_offset = True
            self._splitting_peers.add(peer)
        else:
            self._splitting_peers.discard(peer)
        if answer.reports:
            now = self._now()
            if answer.reports[0].queue_seconds:
                self._contended_at = now
            if self._has_run_dry(segment, now):
                self._turns.note_stall()
            seconds = now - segment.posted_at
            if segment.may_await_prefill:  # The senders' times leave out that wait, but can include earlier segments.
                reported = max([max(report.transfer_seconds, report.tail_seconds) for report in answer.reports])
                seconds = min(reported, seconds)
            if seconds >= _BRIEF_SECONDS or not segment.load.is_brief:  # Otherwise it shows only the latency.
                self._turns.measure(peer, segment.credit.num_slots * self._block_bytes, seconds, now)

    def _has_run_dry(self, segment: _Segment, now: float) -> bool:
        """Return whether the link has nothing left to carry after this segment, although its load has used all its credits."""
        load = segment.load
        if load.turn is None or not load.turn.is_backlogged or len(load.segments) < MAX_CREDITS:
            return False
        recent_from = now - _RECENT * (now - segment.posted_at)
        return all(other.posted_at > recent_from for other in self._fills.values() if other.part_bytes)

    def _stamp_requests(self, segment: _Segment, turn: Turn[Incoming]) -> Sources:
        """Return a segment's requests with the load's place in the order, and with the wait that ends now."""
        load = segment.load
        waited = max(0.0, segment.posted_at - load.idle_since)
        load.idle_since = math.inf
        stamp = partial(replace, load_tokens=turn.num_tokens, is_owed=segment.is_owed, queue_seconds=waited)
        return tuple([(address, stamp(request)) for address, request in segment.credit.sources])

    def _end_if_over(self, load: Incoming) -> None:
        plan = load.plan
        if load.error is None:
            is_over = not load.segments and (plan.is_spent if plan else not load.watch)
        else:
            is_over = not any(segment.uploads or not self._memory.max_blocks for segment in load.segments)
        if is_over and not load.has_ended:
            load.has_ended = True
            self._loads.pop(load, None)
            for segment in load.segments:
                self._end_part(segment)
            load.turn = None  # It refers back to the load.
            load.on_end(load)

    def _fill(self, segment: _Segment) -> None:
        load = segment.load
        credit = segment.credit
        slots = segment.lease.slots
        size = self._block_tokens
        if segment not in load.segments:
            return
        before = credit.before
        if len(before) and self._memory.max_blocks:
            # The sender derives token positions from the destination block table, which matters if its block size differs. So pad
            # the table with a placeholder slot for each block of the prompt before this batch. These entries are declared as
            # already cached, and are never written.
            before = (min(set(range(len(slots) + 1)).difference(slots)),) * len(before)
        table: tuple[BlockId, ...] = (*before, *slots)  # type: ignore[arg-type]
        name = RequestId(f"{load.name}#s{segment.number}") if segment.number else load.name
        wanted = Receive(name, len(table) * size, table, len(before) * size, credit.sources[0][1].seconds)
        num_bytes = len(slots) * self._block_bytes * load.checks_size
        load.unannounced = ()
        segment.fill = new_key()
        self._fills[segment.fill] = segment
        segment.posted_at = self._now()
        segment.may_await_prefill = load.promised is not None or (load.turn is None and credit.sources[0][1].early)
        sources = credit.sources if load.turn is None else self._stamp_requests(segment, load.turn)
        self._outbox.post(m.Fill(segment.fill, sources, wanted, num_bytes, reports_progress=credit.has_segments))
        if load.turn is not None and not segment.part_bytes:  # It has waited for its slots.
            self._begin_part(segment, load.turn)
            self._advance(load)

    def _upload(self, segment: _Segment, end: int) -> None:
        """Start copying a batch's received staging slots to the GPU, from where the previous call stopped up to index ``end``.

        The sender may not have confirmed the transfer yet. That is safe, because without its confirmation the whole KV load
        fails, and the blocks are not used.
        """
        first = segment.num_uploaded
        payload = segment.credit.cargo
        slots = segment.lease.slots
        if end <= first:
            return
        segment.num_uploaded = end
        if end - first < len(slots):
            assert not callable(payload)  # noqa: S101 - a packed credit is one segment
            payload = cut_blocks(payload, first, end)
            slots = slots[first:end]
        load = segment.load
        if load.timer is not None:
            load.timer.begin_upload()
        try:
            copies = self._memory.copy(payload, slots, load.after, to_host=False)
        except KvferryError as error:
            self.abort(load, error)
            copies = []
        if copies:
            segment.uploads.append(copies)
            when_copied(copies, partial(self._run, self._end_upload, segment, copies))
        elif load.timer is not None:
            load.timer.end_upload()

    def _end_upload(self, segment: _Segment, copies: Copies, error: KvferryError | None) -> None:
        segment.uploads.remove(copies)
        if segment.load.timer is not None:
            segment.load.timer.end_upload()
        self._finish_if_idle(segment)
        if error is not None:
            self.abort(segment.load, error)
        self._advance(segment.load)

    def _finish_if_idle(self, segment: _Segment) -> None:
        if not (segment.fill or segment.uploads) and segment in segment.load.segments:
            segment.load.segments.remove(segment)
            self._end_part(segment)
            self._memory.release(segment.lease)


def to_watches(sources: Sources, **fields: object) -> tuple[tuple[str, m.Watch], ...]:
    """Turn a load's requests for KV into watches, which ask each prefill rank to report when blocks are ready to send.

    Prefill ranks whose KV this rank does not need are left out.
    """
    return tuple((address, each.derive(m.Watch, **fields)) for address, each in sources if not each.is_redundant)
