"""Tracks a sidecar's *grants*, each of which lets a peer write one request's KV to certain blocks.

This module does no I/O. The caller passes in the time, and carries out the commands that are returned.

The transport checks each write against the grant's *window*, the bytes that the peer may modify, and then reports it to this
table. A grant moves through these states according to :data:`TRANSITIONS`:

- GRANTED: the peer may write.

- COMPLETING: all pages and required checksums have arrived, and the window is closing.

- CHECKING: no more writes can arrive, and the pages are being verified.

- COMPLETE: the pages match the writer's checksums, and the engine may use them.

- REVOKING: the transfer has failed. Its blocks are not reused until no write can reach them (design invariant I1).

- GONE: the grant has been removed from the table.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from msgspec import Struct

from kvferry.errors import (
    ChecksumMismatchError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    ProtocolError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.handoff import Grant, PagesReady
from kvferry.layout import Layout
from kvferry.transfer.grants.arrivals import Arrivals
from kvferry.transfer.grants.states import (
    TRANSITIONS,
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantEvent,
    GrantState,
    OpenWindow,
)
from kvferry.transfer.invariants import hold_true
from kvferry.transfer.plan import Extents, find_overlap, find_planes, shorten_prefix
from kvferry.transfer.runs import Planes
from kvferry.types import BlockId, Epoch, GrantId, OwnerId


def writable(layout: Layout, grant: Grant) -> Extents:
    """Return the byte ranges of the receiver's pool that the sender of the incoming transfer ``grant`` may write.

    They include the tokens before a layer's sliding window, because an early prefill chunk may send tokens that the final window
    no longer covers. Raises ProtocolError if the receiver has cached all tokens, so that there is nothing to write.
    """
    (offsets,), lengths = find_writable_planes(layout, grant).one_by_one()
    return Extents(offsets, lengths)


def find_writable_planes(layout: Layout, grant: Grant) -> Planes:
    """Return the pool's byte ranges that ``grant``, a sender's permission to write one transfer's blocks, covers.

    The result is compact: one list of ranges, and the base offsets (such as one per layer) at which that list repeats.
    """
    num_skipped, first_token = divmod(grant.cached_tokens, layout.block_tokens)
    expected = PagesReady(layout.first_layer, layout.layers, first_token, grant.tokens - grant.cached_tokens)
    return find_planes(replace(layout, windows=()) if layout.windows else layout, grant.blocks[num_skipped:], expected)


_HANDOFF = Where(stage=Stage.HANDOFF)


class _Entry(Struct):
    grant: Grant
    owner: OwnerId
    deadline: float
    arrivals: Arrivals
    writable: frozenset[BlockId]  # The blocks that this transfer's senders may write.
    state: GrantState = GrantState.GRANTED


class GrantTable:
    """The state machine for one pool's grants. A grant lets peers write a request's KV into blocks reserved for it.

    Unless documented otherwise, methods raise StaleGrantError if the grant is unknown, has ended or was reissued under another
    ``epoch`` number, and InternalError for an invalid transition. An error leaves the table unchanged. ``now`` and deadlines are
    seconds on the same monotonic clock.

    Several ranks can write under one grant, so methods identify the writer by its KV layout, ``source``. It may be omitted if the
    writer has the same shard of the KV as this pool.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._overlap = find_overlap(layout)
        self._entries: dict[GrantId, _Entry] = {}
        self._writable: set[BlockId] = set()
        self._deadlines: list[tuple[float, GrantId]] = []

    def __len__(self) -> int:
        return len(self._entries)

    def open(self, grant: Grant, owner: OwnerId, deadline: float) -> tuple[Command, ...]:
        """Start tracking ``grant``, a peer's permission to write KV blocks, and return the commands that the caller must run.

        ``owner`` is the holder of the blocks, such as a request. A grant with nothing to transfer completes immediately.

        Raises:
            InternalError: The grant's ID is in use, its blocks do not match its token count, or another grant can write to them.
        """
        uncached = frozenset(grant.blocks[grant.cached_tokens // self._layout.block_tokens :])
        blocks = uncached if grant.cached_tokens < grant.tokens else frozenset()
        if why := self._find_open_error(grant, uncached, blocks):
            raise InternalError(f"grant {grant.grant} cannot be opened", why=why)
        entry = _Entry(grant, owner, deadline, Arrivals(self._layout, grant, self._overlap), blocks)
        self._entries[grant.grant] = entry
        self._writable |= blocks
        heapq.heappush(self._deadlines, (deadline, grant.grant))
        if entry.arrivals.num_missing:
            return (OpenWindow(grant),)
        entry.state = GrantState.COMPLETE
        return (Completed(grant),)

    def state(self, grant: GrantId, epoch: Epoch) -> GrantState:
        """Return the state of a grant (a peer's permission to write given blocks) that has not ended yet."""
        return self._find(grant, epoch).state

    def count_missing(self, grant: GrantId) -> int:
        """Return how many rows and checksums of a transfer have yet to arrive, or 0 if it is unknown."""
        entry = self._entries.get(grant)
        return entry.arrivals.num_missing if entry else 0

    def layers_in(self, grant: GrantId, epoch: Epoch) -> int:
        """Return the number of leading layers whose pages have all arrived."""
        return self._find(grant, epoch).arrivals.count_leading_layers()

    def find_usable_end(self, grant: GrantId) -> int:
        """Return how many leading tokens of the unfinished incoming transfer ``grant`` the receiver may already copy out.

        The result is always 0 if every block's checksum is to be verified. That check runs when the transfer ends, and a page
        could change after an early copy, so the check would not cover the copied bytes.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.state is not GrantState.GRANTED or entry.grant.checksum_every == 1:
            return 0
        end_token = entry.arrivals.find_complete_end()
        return end_token if entry.grant.cached_tokens < end_token < entry.grant.tokens else 0

    def find_progress(self, grant: GrantId, source: Layout | None) -> tuple[Grant, int] | None:
        """Return an incoming transfer's destination blocks (its grant), and how many leading layers a sender has delivered.

        The receiver uses this to start checksumming early. ``source`` identifies the sender by its KV layout. The result is None
        if the blocks no longer accept writes, or if there is nothing to checksum yet.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.state is not GrantState.GRANTED:
            return None
        num_layers = entry.arrivals.count_checkable_layers(source)
        return (entry.grant, num_layers) if num_layers else None

    def find_token_progress(self, grant: GrantId, source: Layout | None) -> tuple[Grant, int] | None:
        """Report how far an incoming transfer has progressed, so that the receiver can start checksumming early.

        ``grant`` identifies the senders' permission to write the destination blocks, and ``source`` is one sender's KV layout.

        Return that permission and the token index up to which all layers have arrived from that sender. Return None if the
        permission is not active or there is nothing to checksum yet.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.state is not GrantState.GRANTED:
            return None
        end_token = entry.arrivals.find_checkable_end(source)
        return (entry.grant, end_token) if end_token else None

    def arrived(
        self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, now: float, source: Layout | None = None
    ) -> tuple[Command, ...]:
        """Record that a sender has written ``nbytes`` bytes, which hold the layers and tokens in ``span``.

        ``grant`` identifies the sender's permission to write the blocks. If that has already ended, the write is ignored. The
        transfer fails if the write is unexpected, a duplicate, of the wrong size or past the deadline.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.grant.epoch != epoch or entry.state is GrantState.REVOKING:
            return ()
        if now >= entry.deadline:
            return self._end(entry, GrantEvent.REVOKED, _expired(entry.grant))
        try:
            entry.arrivals.add_pages(span, nbytes, source)
        except ProtocolError as error:
            return self._end(entry, GrantEvent.PROTOCOL_ERROR, error)
        return self._advance(entry)

    def vouched(
        self,
        grant: GrantId,
        epoch: Epoch,
        checksums: Sequence[int] | None,
        writer: Where,
        now: float,
        source: Layout | None = None,
    ) -> tuple[Command, ...]:
        """Record a sender's checksums of its KV blocks. ``grant`` identifies its permission to write those blocks here.

        If ``checksums`` is None, the sender computes none, and only its transport checks the pages. The transfer fails if
        more checksums arrive than expected. Duplicate messages are ignored, because a sender resends them after a connection
        failure. Messages for a transfer that has ended are also ignored.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.grant.epoch != epoch or entry.state is GrantState.REVOKING:
            return ()
        if now >= entry.deadline:
            return self._end(entry, GrantEvent.REVOKED, _expired(entry.grant))
        try:
            is_new = entry.arrivals.add_checksums(checksums, writer, source)
        except ProtocolError as error:
            return self._end(entry, GrantEvent.PROTOCOL_ERROR, error)
        return self._advance(entry) if is_new else ()

    def quiet(self, grant: GrantId, epoch: Epoch) -> tuple[Command, ...]:
        """Record that a peer can no longer write to the blocks of an incoming transfer, ``grant``, and return what to do next.

        Call this once the transport has carried out :class:`CloseWindow`, so that it rejects new writes and has none in progress.
        """
        entry = self._find(grant, epoch)
        self._transition(entry, GrantEvent.QUIESCED)
        if entry.state is GrantState.GONE:
            return (FreeBlocks(entry.owner),)
        sources = entry.arrivals.list_unverified()
        return tuple([CheckPages(entry.grant, source) for source in sources]) if sources else self._complete(entry)

    def checked(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int], source: Layout | None = None
    ) -> tuple[Command, ...]:
        """Fail the incoming transfer ``grant`` if the ``checksums`` of its received pages differ from the sender's.

        Do nothing if the transfer has already ended.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.grant.epoch != epoch:
            return ()
        if entry.state is not GrantState.CHECKING:
            raise InternalError(f"grant {grant} cannot be verified in state {entry.state.name}")
        try:
            entry.arrivals.verify(checksums, source)
        except ChecksumMismatchError as error:
            return self._end(entry, GrantEvent.CHECKSUM_MISMATCH, error)
        return () if entry.arrivals.list_unverified() else self._complete(entry)

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> tuple[Command, ...]:
        """Record that the sender of the incoming transfer ``grant`` aborted or disconnected.

        Late and duplicate reports are ignored.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.grant.epoch != epoch:
            return ()
        return self._end(entry, GrantEvent.PEER_FAILED, error)

    def revoke(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> tuple[Command, ...]:
        """Withdraw a peer's permission to write KV blocks (``grant``), and fail its transfer with ``error``."""
        return self._end(self._find(grant, epoch), GrantEvent.REVOKED, error)

    def adopt(self, grant: GrantId, epoch: Epoch) -> tuple[Grant, OwnerId]:
        """Hand the blocks of a finished, verified incoming transfer over for decoding, and stop tracking the transfer.

        Return the transfer's grant, which let the sender write those blocks, and the ID under which the block pool reserves them.

        Raises:
            InternalError: The transfer is not complete yet.
        """
        entry = self._find(grant, epoch)
        if entry.state is GrantState.REVOKING:
            raise _stale(grant, "it was revoked")
        self._transition(entry, GrantEvent.ADOPTED)
        return entry.grant, entry.owner

    def expire(self, now: float) -> tuple[Command, ...]:
        """Revoke every grant (a sender's permission to write to KV blocks) whose deadline is at or before ``now``."""
        commands: tuple[Command, ...] = ()
        while self._deadlines and (self._deadlines[0][0] <= now or not self._is_live(self._deadlines[0])):
            deadline = heapq.heappop(self._deadlines)
            if self._is_live(deadline):
                entry = self._entries[deadline[1]]
                commands += self._end(entry, GrantEvent.REVOKED, _expired(entry.grant))
        return commands

    def next_deadline(self) -> float | None:
        """Return the earliest time at which a peer's permission to write blocks (a grant) may expire, or None if none can."""
        return self._deadlines[0][0] if self._deadlines else None

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        blocks: Counter[BlockId] = Counter()
        for key, entry in self._entries.items():
            state = entry.state
            hold_true(key == entry.grant.grant and state is not GrantState.GONE, "entries are live grants by id")
            entry.arrivals.check_invariants()
            if state is not GrantState.REVOKING:
                complete = entry.arrivals.is_complete
                hold_true(complete == (state is not GrantState.GRANTED), "a grant completes when all expected data has arrived")
                hold_true((entry.deadline, key) in self._deadlines, "every deadline is in the heap")
            if entry.grant.cached_tokens < entry.grant.tokens:
                blocks.update(entry.grant.blocks[entry.grant.cached_tokens // self._layout.block_tokens :])
        hold_true(all(count == 1 for count in blocks.values()), "no block is writable under two grants")
        hold_true(blocks.keys() == self._writable, "the writable set matches the live grants")
        hold_true(len(self._deadlines) <= 2 * len(self._entries) + _DEADLINE_SLACK, "stale deadlines are bounded")

    def _find(self, grant: GrantId, epoch: Epoch) -> _Entry:
        entry = self._entries.get(grant)
        if entry is None:
            raise _stale(grant, "it is unknown or has ended")
        if entry.grant.epoch != epoch:
            raise _stale(grant, f"its epoch is {entry.grant.epoch}, not {epoch}")
        return entry

    def _advance(self, entry: _Entry) -> tuple[Command, ...]:
        """Update an incoming transfer's state after KV pages or checksums have arrived.

        Once nothing is missing, return the command that ends the sender's write access.
        """
        if entry.arrivals.num_missing:
            self._transition(entry, GrantEvent.PART_ARRIVED)
            return ()
        self._transition(entry, GrantEvent.ALL_ARRIVED)
        return (CloseWindow(entry.grant),)

    def _complete(self, entry: _Entry) -> tuple[Command, ...]:
        self._transition(entry, GrantEvent.VERIFIED)
        return (Completed(entry.grant),)

    def _find_open_error(self, grant: Grant, uncached: frozenset[BlockId], writable: frozenset[BlockId]) -> str:
        """Return why ``grant`` cannot be opened, or an empty string if it can.

        ``uncached`` and ``writable`` are the grant's blocks after its cached prefix, and those that the sender may write.
        """
        if grant.grant in self._entries:
            return "its ID is already in use"
        layout = self._layout
        table = grant.blocks
        if not 0 <= grant.cached_tokens <= grant.tokens:
            return f"cached_tokens is {grant.cached_tokens}, outside [0, {grant.tokens}]"
        # The destination blocks that hold the receiver's cached prefix are never written, so their IDs may repeat or appear in
        # other grants. All other block IDs must be unique.
        first = grant.cached_tokens // layout.block_tokens
        cached = shorten_prefix(table, first) if first else ()
        for part in (cached, uncached):
            if part and (min(part) < 0 or max(part) >= layout.blocks):
                return f"a block ID is outside the pool of {layout.blocks} blocks"
        if not len(table) == layout.blocks_for(grant.tokens) == first + len(uncached) or not uncached.isdisjoint(cached):
            return f"wrong block count for {grant.tokens} tokens: {len(table)} ({len(set(table))} distinct)"
        if not writable.isdisjoint(self._writable):
            return "another grant may write its blocks"
        return ""

    def _transition(self, entry: _Entry, event: GrantEvent) -> None:
        """Advance the state machine of a grant, which is a peer's permission to write blocks.

        Raises InternalError, and changes nothing, if ``event`` is invalid in the current state.
        """
        target = TRANSITIONS.get((entry.state, event))
        if target is None:
            raise InternalError(f"grant {entry.grant.grant} cannot handle event {event.name} in state {entry.state.name}")
        entry.state = target
        if target is GrantState.GONE:
            del self._entries[entry.grant.grant]
            self._writable -= entry.writable
            self._compact_deadlines()

    def _end(self, entry: _Entry, event: GrantEvent, error: KvferryError) -> tuple[Command, ...]:
        """Fail a grant (a peer's permission to write blocks), and return the clean-up commands for the caller to run.

        The grant may already have failed. Its error is reported only the first time.
        """
        before = entry.state
        self._transition(entry, event)
        commands: tuple[Command, ...] = ()
        if before is not GrantState.REVOKING and entry.state in (GrantState.REVOKING, GrantState.GONE):
            commands += (Failed(entry.grant, error),)
        if before is GrantState.GRANTED:
            commands += (CloseWindow(entry.grant),)
        if entry.state is GrantState.GONE:
            commands += (FreeBlocks(entry.owner),)
        return commands

    def _is_live(self, deadline: tuple[float, GrantId]) -> bool:
        """Return whether an entry of the deadline heap still applies to an active incoming transfer.

        The entries of ended transfers stay in the heap and are removed lazily.
        """
        entry = self._entries.get(deadline[1])
        return entry is not None and entry.deadline == deadline[0] and entry.state is not GrantState.REVOKING

    def _compact_deadlines(self) -> None:
        """Drop outdated deadlines from the heap, so that its size stays proportional to the number of incoming transfers."""
        if len(self._deadlines) > 2 * len(self._entries) + _DEADLINE_SLACK:
            self._deadlines = [item for item in self._deadlines if self._is_live(item)]
            heapq.heapify(self._deadlines)


_DEADLINE_SLACK = 64


def _stale(grant: GrantId, why: str) -> StaleGrantError:
    return StaleGrantError(f"grant {grant} cannot be used", where=_HANDOFF, why=why)


def _expired(grant: Grant) -> DeadlineExceededError:
    return DeadlineExceededError(
        f"grant {grant.grant} of request {grant.request} expired",
        where=_HANDOFF,
        why="its deadline has passed and no worker has adopted its blocks",
    )
