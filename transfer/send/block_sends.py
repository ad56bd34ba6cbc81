"""The fast path for KV blocks that are fully computed and fit in one write. Most transfers from staging memory take it.

The general path runs a state machine for each transfer, which splits the KV into writes (frames), shares the link fairly and
cleans up after a failure. The fast path skips it as long as the single write succeeds and its checksums can be sent. If anything
else happens, the transfer is *promoted*: the general path takes it over, with the write in flight. Only the general path
therefore has to handle failures.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from msgspec import Struct

from kvferry.errors import KvferryError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.keys import Namespace
from kvferry.layout import Layout
from kvferry.native.status import Status
from kvferry.transfer import native
from kvferry.transfer.integrity.checksummer import RunningChecksums
from kvferry.transfer.plan import Plans, find_block_geometry, find_overlap
from kvferry.transfer.send.checksum_sender import ChecksumSender
from kvferry.transfer.send.frame_size import choose_oversize
from kvferry.transfer.send.handoff import Handoff, HandoffLink, OnEnd
from kvferry.transfer.send.open_handoffs import OpenHandoffs
from kvferry.transfer.send.scheduler import frame_bytes
from kvferry.transfer.send.session import FRAME_BYTES, Session
from kvferry.transfer.send.transmitter import TAG
from kvferry.transfer.transport import Batch, Completion, Op, Scope, TrafficClass
from kvferry.types import BlockId, NodeAddress

_INT64 = np.dtype(np.int64)
_OK = Status.OK
_HANDOFF = TrafficClass.HANDOFF


class BlockSendLink(HandoffLink, Protocol):
    """The operations that a single-write transfer (:class:`BlockSend`) needs from its connection to the peer."""

    target: NodeAddress

    @property
    def detail(self) -> str: ...

    def promote_sends(self) -> None: ...


class BlockSend(Struct, eq=False):
    """A KV transfer in flight on the fast path, which sends all blocks in a single write.

    If the transfer needs more handling, for example after a failure, it is converted to a :class:`Handoff`, which is stored in
    ``handoff``.
    """

    link: BlockSendLink
    ticket: Ticket
    blocks: Sequence[BlockId]
    namespace: Namespace
    checksums: RunningChecksums | None
    on_end: OnEnd | None
    started_at: float
    deadline: float
    num_bytes: int
    num_pages: int
    handoff: Handoff | None = None
    traffic: TrafficClass = TrafficClass.HANDOFF

    def abort(self, error: KvferryError) -> None:
        """Abort the transfer and notify the peer, like :meth:`Handoff.abort`."""
        self.link.promote_sends()
        if self.handoff is not None:
            self.handoff.abort(error)


class BlockPlanner:
    """Plans frames of whole blocks from a pool with layout ``source`` to one with ``target``. Raises LayoutMismatchError.

    Attributes:
        block_bytes: The bytes to send per block, counting only the layers and heads that both pools hold.
        block_pages: The number of pages in those bytes. A page is one layer's K, V or MLA latent for one block.
    """

    def __init__(self, source: Layout, target: Layout) -> None:
        (self._layers, _), cell_bytes, _ = find_overlap(source, target)
        self.target = target
        self.block_bytes = len(self._layers) * target.block_tokens * cell_bytes
        self.block_pages = len(self._layers) * source.tensors
        self._max_blocks = 0
        if pools := find_block_geometry(source, target):
            pattern = pools.find_block_pattern(self._layers)
            ours, theirs = (
                (side.blocks, side.block_step, runs.tolist()) for side, runs in zip(pools.sides, pattern.offsets, strict=True)
            )
            self._runs = native.BlockRuns(ours, theirs, pattern.length)
            self._steps = pools.steps(self._layers)
            self._max_blocks = max(1, choose_oversize(pattern.length)) * FRAME_BYTES // self.block_bytes

    def plan(self, batch: int, blocks: Sequence[BlockId], grant: Grant) -> Batch | None:
        """Return one batched write, with the ID ``batch``, that copies the local ``blocks`` to the receiver.

        ``grant`` lists the destination blocks that the receiver has reserved. Return None if a block ID is invalid, a block is
        partial, or the blocks exceed the size limit of one write.
        """
        size = self.target.block_tokens
        first = grant.cached_tokens
        end = grant.tokens
        if first % size or end % size or not 0 <= first < end <= first + self._max_blocks * size:
            return None
        if (runs := self._runs.place(blocks, grant.blocks, first // size, end // size)) is None:
            return None
        return Batch(
            batch,
            Op.WRITE,
            np.frombuffer(runs[0], _INT64),
            np.frombuffer(runs[1], _INT64),
            np.frombuffer(runs[2], _INT64),
            Scope(grant.grant, grant.epoch),
            TAG.pack(self._layers.start, len(self._layers), first, end - first),
            local_steps=self._steps[0],
            remote_steps=self._steps[1],
        )


class BlockSender:
    """Runs one link's fast path, which sends all blocks of a KV transfer in a single write.

    A transfer that the fast path cannot finish, for example after a failure, is converted to a general :class:`Handoff`.

    Attributes:
        in_flight: The fast-path transfers by batch ID. It is empty while the link has any open :class:`Handoff`.
    """

    def __init__(self, shared: OpenHandoffs, checksum_sender: ChecksumSender, source: NodeAddress, layout: Layout) -> None:
        self.in_flight: dict[int, BlockSend] = {}
        self._shared = shared
        self._checksum_sender = checksum_sender
        self._source = source
        self._layout = layout
        self._planner: BlockPlanner | None = None

    def submit(
        self,
        link: BlockSendLink,
        ticket: Ticket,
        blocks: Sequence[BlockId],
        seconds: float,
        namespace: Namespace,
        checksums: RunningChecksums | None,
        on_end: OnEnd,
        traffic: TrafficClass,
    ) -> BlockSend | None:
        """Send ``blocks`` to the destination blocks that ``ticket`` names, in a single write.

        Return None if this fast path does not apply, for example because the link is busy or a block is partial. The caller must
        then open a :class:`Handoff`, which splits the KV into several writes and queues them.
        """
        shared = self._shared
        transmitter = shared.transmitter
        planner = self._planner
        grant = ticket.grant
        sends = self.in_flight
        if planner is None or (planner.target is not ticket.layout and planner.target != ticket.layout):
            planner = self._planner = BlockPlanner(self._layout, ticket.layout)
        num_blocks = (grant.tokens - grant.cached_tokens) // ticket.layout.block_tokens
        num_bytes = num_blocks * planner.block_bytes
        if traffic is not _HANDOFF and num_bytes > frame_bytes(traffic):
            return None
        num_pages = num_blocks * planner.block_pages
        now = shared.clock.now()
        with shared.lock:
            if shared.error is not None or (sends and next(iter(sends.values())).namespace != namespace):
                return None
            batch_id = transmitter.reserve_unqueued(len(sends))
            batch = planner.plan(batch_id, blocks, grant) if batch_id else None
            if batch is not None and traffic is not _HANDOFF:
                batch = batch._replace(traffic=traffic)
            if batch is not None and checksums is not None:
                # Start hashing before submitting the write, because hashing can raise. The caller must not get an exception while
                # a write still reads its blocks.
                checksums.advance_all()
            if batch is None or not transmitter.submit_unqueued(batch, num_bytes, now, is_first=not sends):
                return None
            deadline = now + seconds
            shared.last_deadline = deadline
            send = BlockSend(
                link, ticket, blocks, namespace, checksums, on_end, now, deadline, num_bytes, num_pages, None, traffic
            )
            sends[batch_id] = send
            if deadline < transmitter.sleeps_until:
                shared.carrier.wake()
        return send

    def end(self, completion: Completion) -> bool:
        """Handle the completion of a transfer that was sent as a single write: send its checksums and report its success.

        Return False if the link's general :class:`Handoff` code must handle the completion instead, for example because the write
        has failed or too many bytes remain to be hashed.
        """
        shared = self._shared
        transmitter = shared.transmitter
        batch_id, status, num_bytes, latency = completion
        with shared.lock:
            send = self.in_flight.get(batch_id)
            now = shared.clock.now()
        if send is None or status is not _OK:
            return False
        checksums = send.checksums.finish_inline() if send.checksums else ()
        with shared.lock:
            # Leave the transfer to the general Handoff state machine if this fast path cannot finish it. Either another thread
            # has already moved it there while the lock was released (`on_end` is None), or too much data remains to checksum on
            # this thread (`checksums` is None).
            if (on_end := send.on_end) is None or checksums is None:
                return False
            if checksums:
                self._checksum_sender.enqueue(send.ticket, checksums)
                transmitter.send()
            transmitter.end_unqueued(send.num_bytes, send.traffic)
            transmitter.record_rate(num_bytes, latency, now)
            del self.in_flight[batch_id]
            shared.used_at = now
            send.on_end = None  # Drop the callback, which usually refers back to this transfer, to break the reference cycle.
        link = send.link
        grant = send.ticket.grant
        seconds = now - send.started_at
        sizes = grant.tokens, send.num_bytes, send.num_pages
        on_end(HandoffReport(grant.request, self._source, link.target, link.path, *sizes, seconds, seconds, link.detail), None)
        return True

    def promote(self) -> None:
        """Convert the transfers on the single-write fast path to :class:`Handoff` objects, which handle aborts and failures.

        The caller must hold the link's lock.
        """
        for batch_id, send in self.in_flight.items():
            ticket = send.ticket
            session = Session(self._layout, ticket, self._source, send.link.path, send.link.detail, send.num_bytes)
            session.ready_all(send.started_at)
            session.take(batch_id, send.started_at)
            plans = Plans(self._layout, send.blocks, ticket.layout, ticket.grant.blocks)
            handoff = Handoff(
                send.link,
                session,
                ticket,
                plans,
                send.started_at,
                send.deadline,
                send.traffic,
                send.namespace,
                None,
                send.on_end,
            )
            handoff.running_checksums = send.checksums
            send.handoff = handoff
            send.on_end = None
            self._shared.handoffs[handoff] = None
            self._shared.transmitter.adopt(batch_id, handoff, send.num_bytes)
        self.in_flight.clear()
