"""Fills the in-memory index of a disk tier from its files: first for lookups, and then for writes and evictions.

Both steps run on a thread, and raise OSError if a disk fails.
"""

from __future__ import annotations

from collections.abc import Callable

from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.stripes import StripedFiles

_MAX_ERASED = 1024  # Loading a disk's index deletes its duplicate and over-quota records in batches of this size.


def read_keys(files: StripedFiles, index: DiskIndex, is_wanted: Callable[[], bool]) -> None:
    """Load the disk's records into a new ``index``, which must have no free slots yet. Stop if ``is_wanted`` returns False.

    A record can be looked up as soon as it is loaded. If a key has several records, a lookup may find an older one until this
    returns.
    """
    for slots, rows in files.scan():
        if not is_wanted():
            return
        older = index.slots.load(slots, rows).tolist()
        # If a key has several records, erase the older ones from the file. An eviction removes only the newest, so the next
        # restart would otherwise find an older one and bring the evicted block back.
        for first in range(0, len(older), _MAX_ERASED):
            files.forget([index.slots.read(slot) for slot in older[first : first + _MAX_ERASED]])


def prepare_changes(files: StripedFiles, index: DiskIndex) -> None:
    """Prepare a disk index for writes and evictions, once all its records have been loaded."""
    index.link()
    for slots in files.scan_allocated():
        index.add_slots(slots)
    while evicted := index.keep_to_quotas(_MAX_ERASED):
        files.forget(evicted)
    # A previous sidecar process may have deleted index records without an fsync. Sync now, so that a power failure cannot bring
    # those blocks back.
    files.sync()
