"""Lists the blocks on a disk in short steps, starting with those that are likeliest to be hit."""

from __future__ import annotations

from collections.abc import Generator, Iterator

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.key_table import NONE
from kvferry.kvstore.disk.rows import Mask, Slots, list_keys

# A disk's blocks are reported to the cluster directory with the most valuable prefixes first: those that would be evicted last.
# At most this many prefixes are sorted for that, which takes about 1 ms.
_MAX_RANKED_PREFIXES = 1 << 14


def list_by_value(disk: DiskIndex, max_keys: int) -> Iterator[list[BlockKey]]:
    """Yield the keys on a disk in batches, which may be empty. Every block that stays on disk during the listing is included.

    The prefixes that the disk would evict last come first. Each comes whole, because a lookup stops at the first missing block.
    """
    table = disk.slots
    is_listed: Mask = np.zeros(len(table), np.bool_)
    leaves = yield from _rank_leaves(disk)
    batch = []
    for leaf in leaves:
        for key in _walk_to_root(disk, leaf, is_listed):
            batch.append(key)
            if len(batch) == max_keys:
                yield batch
                batch = []
    yield batch
    for start in reversed(table.list_chunks()):
        slots = table.list_used(start)
        slots = slots[~is_listed[slots]]
        for first in range(0, max(1, len(slots)), max_keys):
            still_used = [slot for slot in slots[first : first + max_keys].tolist() if table.is_used(slot)]
            yield list_keys(table.rows[still_used])


def _rank_leaves(disk: DiskIndex) -> Generator[list[BlockKey], None, list[int]]:
    """Find the prefixes that the disk would keep longest, and return the disk slot of each one's last block.

    The prefix that would be evicted last comes first. While it scans, this generator yields empty lists so that the caller can do
    other work.
    """
    best: Slots = np.zeros(0, np.int64)
    for start in disk.slots.list_chunks():
        if start:
            yield []
        best = np.concatenate((best, disk.select_leaves(disk.slots.list_used(start))))
        best = best[np.argsort(-disk.get_ranks(best), kind="stable")[:_MAX_RANKED_PREFIXES]]
    leaves: list[int] = best.tolist()
    return leaves


def _walk_to_root(disk: DiskIndex, slot: int, is_listed: Mask) -> Iterator[BlockKey]:
    while slot != NONE and not is_listed[slot] and disk.slots.is_used(slot):
        is_listed[slot] = True
        record = disk.slots.read(slot)
        yield record.key
        slot = NONE if record.parent is None else disk.slots.find(record.parent)
