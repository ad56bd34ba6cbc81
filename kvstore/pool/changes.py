"""Reads a pool's changes, and lists its blocks for a reader that is new or has fallen behind the journal. Pure (no I/O)."""

from __future__ import annotations

from itertools import starmap

from kvferry.kvstore.pool.journal import Changes, Stored
from kvferry.kvstore.pool.table import BlockTable

# read_changes() lists a large pool's blocks over several calls. Between them, the caller's cursor is a negative integer that
# packs two numbers: a position in the pool's change log, and the next block ID to list. The block ID takes this many low bits.
_ID_BITS = 32
# When read_changes() lists a pool's blocks, one call examines at most this many times max_events block IDs. That bounds its time
# if a large pool is mostly empty.
_MAX_SCANNED_BATCHES = 64


def get_journal_position(cursor: int) -> int:
    """Return how far a reader of :func:`read_changes` has read the journal, even if it is partway through a snapshot."""
    return ~cursor >> _ID_BITS if cursor < -1 else cursor


def take_snapshot(table: BlockTable) -> Changes:
    """Return all stored blocks, parents before children."""
    tree = table.tree
    links = tree.list_links(tree.stored) if tree.stored else ()
    return Changes(tree.journal.position, tuple(starmap(Stored, links)), is_snapshot=True)


def read_changes(table: BlockTable, position: int, max_events: int) -> Changes:
    """Return the pool's next journal events, or the next part of a snapshot. See :meth:`BlockPool.read_changes`."""
    next_block = len(table.slots)
    if position < -1:
        position, next_block = divmod(~position, 1 << _ID_BITS)
    changes = table.tree.journal.since(position, max_events)
    if changes is None:
        if len(table.tree.stored) <= max_events and len(table.slots) <= _MAX_SCANNED_BATCHES * max_events:
            return take_snapshot(table)
        changes = Changes(table.tree.journal.position, (), is_snapshot=True)
        next_block = 0 if table.tree.stored else len(table.slots)
    events = list(changes.events)
    # If the reader is partway through a snapshot of all stored blocks, fill the rest of the batch from the snapshot. The batch
    # has room only if it already contains all pending change events, so no older event can arrive after this newer state.
    for _ in range(_MAX_SCANNED_BATCHES):
        if next_block >= len(table.slots) or len(events) >= max_events:
            break
        num_blocks = max_events - len(events)
        events += [Stored(key, table.tree.stored[key].parent) for key in table.list_keys(next_block, num_blocks)]
        next_block += num_blocks
    position = changes.position if next_block >= len(table.slots) else ~(changes.position << _ID_BITS | next_block)
    return Changes(position, tuple(events), changes.is_snapshot)
