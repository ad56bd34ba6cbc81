"""Track the grants that a sidecar has issued. Pure module: ``now`` is an argument, and effects are returned as commands.

The transport checks each write against the grant's *window*, the bytes it may modify, and then reports it to this table. A grant
moves through these states according to :data:`TRANSITIONS`:

- GRANTED: the window is open.
- COMPLETING: all pages and required checksums have arrived, and the window is closing.
- CHECKING: no more writes can arrive, and the pages are being verified.
- COMPLETE: the pages match the writer's checksums and can be adopted.
- REVOKING: the grant failed, but a write may be in progress. Its blocks stay held until the window quiesces (invariant I1).
- GONE: the grant has been removed from the table.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from msgspec import Struct

from kvferry.common.protocol.block_tables import to_mask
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

__all__ = [
    "TRANSITIONS",
    "CheckPages",
    "CloseWindow",
    "Command",
    "Completed",
    "Failed",
    "FreeBlocks",
    "GrantEvent",
    "GrantState",
    "GrantTable",
    "OpenWindow",
    "find_writable_planes",
    "writable",
]


def writable(layout: Layout, grant: Grant) -> Extents:
    """Return the byte ranges of the pool that a sender may write under ``grant``.

    They include the tokens before a layer's sliding window, because an early prefill chunk may send tokens that the final window
    no longer covers. Raises ProtocolError if the receiver has cached all tokens, so that there is nothing to write.
    """
    (offsets,), lengths = find_writable_planes(layout, grant).one_by_one()
    return Extents(offsets, lengths)


def find_writable_planes(layout: Layout, grant: Grant) -> Planes:
    """Return the byte ranges of the pool that a sender may write under ``grant``.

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
    writable: int  # A bit mask, indexed by block ID, of the pool's blocks that senders may write under this grant.
    state: GrantState = GrantState.GRANTED


class GrantTable:
    """State machine for all live grants of one pool.

    Unless documented otherwise, methods raise StaleGrantError if the grant is unknown, has ended or has a different epoch, and
    InternalError for an invalid transition. An error leaves the table unchanged. ``now`` and deadlines are seconds on the same
    monotonic clock.

    Several ranks can fill one grant. ``source`` is the writer's layout, and may be omitted if it holds this pool's shard.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._overlap = find_overlap(layout)
        self._entries: dict[GrantId, _Entry] = {}
        self._writable = 0
        self._deadlines: list[tuple[float, GrantId]] = []

    def __len__(self) -> int:
        return len(self._entries)

    def open(self, grant: Grant, owner: OwnerId, deadline: float) -> tuple[Command, ...]:
        """Open ``grant``, whose blocks are held by ``owner``. A grant with nothing to transfer completes immediately.

        Raises:
            InternalError: The ID is in use, the blocks do not match the token count, or another grant can write to them.
        """
        uncached = to_mask(grant.blocks[grant.cached_tokens // self._layout.block_tokens :], self._layout.blocks)
        blocks = uncached if uncached and grant.cached_tokens < grant.tokens else 0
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
        """Return the state of a live grant."""
        return self._find(grant, epoch).state

    def is_untouched(self, grant: GrantId, epoch: Epoch) -> bool:
        """Return whether the grant is open and has received no pages yet."""
        entry = self._find(grant, epoch)
        return entry.state is GrantState.GRANTED and not entry.arrivals.has_pages

    def layers_in(self, grant: GrantId, epoch: Epoch) -> int:
        """Return the number of leading layers whose pages have all arrived."""
        return self._find(grant, epoch).arrivals.count_leading_layers()

    def find_usable_end(self, grant: GrantId) -> int:
        """Return the token index up to which the receiver may already copy KV out of an unfinished, unverified transfer.

        The result is 0 if it may copy nothing. That is always so under full verification, which hashes every block at the end of
        the transfer. A page could change between an early copy and that check, so the check would not vouch for the copied bytes.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.state is not GrantState.GRANTED or entry.grant.checksum_every == 1:
            return 0
        end_token = entry.arrivals.find_complete_end()
        return end_token if entry.grant.cached_tokens < end_token < entry.grant.tokens else 0

    def find_progress(self, grant: GrantId, source: Layout | None) -> tuple[Grant, int] | None:
        """Return the grant with this ID, and how many leading layers have arrived from the sender with layout ``source``.

        The receiver uses this to start checksumming early. Return None if the grant is not open or has nothing to checksum yet.
        """
        entry = self._entries.get(grant)
        if entry is None or entry.state is not GrantState.GRANTED:
            return None
        num_layers = entry.arrivals.count_checkable_layers(source)
        return (entry.grant, num_layers) if num_layers else None

    def find_token_progress(self, grant: GrantId, source: Layout | None) -> tuple[Grant, int] | None:
        """Return the grant with this ID, and the token index up to which all layers have arrived from one sender.

        ``source`` is that sender's layout. The receiver uses the result to start checksumming early. Return None if the grant is
        not open or has nothing to checksum yet.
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

        The grant fails if the write is unexpected, a duplicate, of the wrong size or past the deadline. Writes for a grant that
        has ended are ignored.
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
        """Record a message with a sender's checksums of the blocks that it writes under ``grant``.

        If ``checksums`` is None, the sender does not support checksums, and its pages are not verified. The grant fails if the
        message has more checksums than are outstanding. Duplicate messages are ignored, because a sender resends them after a
        connection failure. Messages for a grant that has ended are also ignored.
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
        """Record that new writes to a grant's blocks are rejected and none is in progress, as :class:`CloseWindow` requested."""
        entry = self._find(grant, epoch)
        self._transition(entry, GrantEvent.QUIESCED)
        if entry.state is GrantState.GONE:
            return (FreeBlocks(entry.owner),)
        sources = entry.arrivals.list_unverified()
        return tuple([CheckPages(entry.grant, source) for source in sources]) if sources else self._complete(entry)

    def checked(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int], source: Layout | None = None
    ) -> tuple[Command, ...]:
        """Compare the checksums that the receiver has computed with the sender's, and fail the grant if they differ.

        Do nothing if the grant has already ended.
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
        """Record that the writer aborted or disconnected. Late and duplicate reports are ignored."""
        entry = self._entries.get(grant)
        if entry is None or entry.grant.epoch != epoch:
            return ()
        return self._end(entry, GrantEvent.PEER_FAILED, error)

    def revoke(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> tuple[Command, ...]:
        """Revoke the grant and fail it with ``error``."""
        return self._end(self._find(grant, epoch), GrantEvent.REVOKED, error)

    def adopt(self, grant: GrantId, epoch: Epoch) -> tuple[Grant, OwnerId]:
        """Hand the blocks of a finished, verified transfer over to the decode side, and stop tracking its grant.

        Return the grant and the ID of the owner that holds those blocks.

        Raises:
            InternalError: The grant is not complete yet.
        """
        entry = self._find(grant, epoch)
        if entry.state is GrantState.REVOKING:
            raise _stale(grant, "it was revoked")
        self._transition(entry, GrantEvent.ADOPTED)
        return entry.grant, entry.owner

    def expire(self, now: float) -> tuple[Command, ...]:
        """Revoke every grant whose deadline is at or before ``now``."""
        commands: tuple[Command, ...] = ()
        while self._deadlines and (self._deadlines[0][0] <= now or not self._is_live(self._deadlines[0])):
            deadline = heapq.heappop(self._deadlines)
            if self._is_live(deadline):
                entry = self._entries[deadline[1]]
                commands += self._end(entry, GrantEvent.REVOKED, _expired(entry.grant))
        return commands

    def next_deadline(self) -> float | None:
        """Return the earliest time at which a grant may expire, or None if no deadline is pending."""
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
        hold_true(sum(1 << block for block in blocks) == self._writable, "the writable set matches the live grants")
        hold_true(len(self._deadlines) <= 2 * len(self._entries) + _DEADLINE_SLACK, "stale deadlines are bounded")

    def _find(self, grant: GrantId, epoch: Epoch) -> _Entry:
        entry = self._entries.get(grant)
        if entry is None:
            raise _stale(grant, "it is unknown or has ended")
        if entry.grant.epoch != epoch:
            raise _stale(grant, f"its epoch is {entry.grant.epoch}, not {epoch}")
        return entry

    def _advance(self, entry: _Entry) -> tuple[Command, ...]:
        """Update a grant's state after pages or checksums arrive. Once all have, return the command that blocks new writes."""
        if entry.arrivals.num_missing:
            self._transition(entry, GrantEvent.PART_ARRIVED)
            return ()
        self._transition(entry, GrantEvent.ALL_ARRIVED)
        return (CloseWindow(entry.grant),)

    def _complete(self, entry: _Entry) -> tuple[Command, ...]:
        self._transition(entry, GrantEvent.VERIFIED)
        return (Completed(entry.grant),)

    def _find_open_error(self, grant: Grant, uncached: int | None, writable: int) -> str:
        """Return why ``grant`` cannot be opened, or an empty string if it can.

        ``uncached`` and ``writable`` are bit masks of block IDs: the grant's blocks after its cached prefix, and those that the
        sender may write. ``uncached`` is None if an ID is outside the pool.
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
        cached = to_mask(shorten_prefix(table, first), layout.blocks) if first else 0
        if uncached is None or cached is None:
            return f"a block ID is outside the pool of {layout.blocks} blocks"
        if not len(table) == layout.blocks_for(grant.tokens) == first + uncached.bit_count() or uncached & cached:
            return f"wrong block count for {grant.tokens} tokens: {len(table)} ({len(set(table))} distinct)"
        if writable & self._writable:
            return "another grant may write its blocks"
        return ""

    def _transition(self, entry: _Entry, event: GrantEvent) -> None:
        """Apply ``event``. An invalid transition raises InternalError and changes nothing."""
        target = TRANSITIONS.get((entry.state, event))
        if target is None:
            raise InternalError(f"grant {entry.grant.grant} cannot handle event {event.name} in state {entry.state.name}")
        entry.state = target
        if target is GrantState.GONE:
            del self._entries[entry.grant.grant]
            self._writable ^= entry.writable
            self._compact_deadlines()

    def _end(self, entry: _Entry, event: GrantEvent, error: KvferryError) -> tuple[Command, ...]:
        """Apply a failure event, possibly to a grant that has already failed, and return the resulting commands."""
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
        """Return whether a deadline heap item belongs to an active grant. Items of ended grants are removed lazily."""
        entry = self._entries.get(deadline[1])
        return entry is not None and entry.deadline == deadline[0] and entry.state is not GrantState.REVOKING

    def _compact_deadlines(self) -> None:
        """Drop stale heap items so that the heap size stays proportional to the number of live grants."""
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
