"""Serves ListValues, with which clients up to release 0.4 find the values that their ``remove_all`` deletes one by one."""

from __future__ import annotations

import asyncio
from itertools import islice

from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.cache.deleter import Deleter
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.value_heads import ListedValues, ListValues

# The page size, which bounds how long sorting and encoding a page block the event loop.
_MAX_LISTED_HEADS = 1 << 15
_LIST_NODES_SECONDS = 1.0


async def list_values(request: ListValues, deleter: Deleter, directory: Directory) -> ListedValues:
    """Return a page of the values that a client is about to delete."""
    # This call deletes nothing, and only ensures that the listing will be complete. It waits until the disk tier is open, and
    # raises if a disk directory is out of service.
    await deleter.delete_durably(())
    disk = deleter.disk
    catalog = Catalog(deleter.state.last_generation.store.allocator, disk.index() if disk else None)
    heads = await find_heads(catalog, request.marker, request.after, _MAX_LISTED_HEADS)
    return ListedValues(tuple(heads), not heads and await _may_have_peers(deleter.state, directory))


async def _may_have_peers(state: PoolState, directory: Directory) -> bool:
    """Return whether another store pool in the cluster may have blocks of this pool's model.

    A pool announces its model only while a worker is attached to it, so any pool without a worker counts as a match.
    """
    try:
        async with asyncio.timeout(_LIST_NODES_SECONDS):
            nodes = await directory.nodes()
    except (TimeoutError, KvferryError):
        return True
    fingerprint = state.last_generation.store.fingerprint
    others = (each for each in nodes if each.address.node != state.address.node)
    return any(each.worker.fingerprint == fingerprint if each.worker else "#store" in each.control for each in others)


async def find_heads(self: Catalog, marker: bytes, after: bytes, max_heads: int) -> list[BlockKey]:
    """Return one page of a sorted listing of the byte strings (values) that a tenant has stored.

    Each value is listed by the key of its first block.

    Args:
        marker: The bytes within a key that identify the tenant.
        after: The page starts after this key.
        max_heads: The maximum number of keys to return.
    """
    found: list[BlockKey] = []
    async for keys in self.scan_heads(marker, after):
        last = found[-1] if len(found) == max_heads else None
        if new := [key for key in keys if key > after and (last is None or key < last)]:
            found[:] = islice(dict.fromkeys(sorted(found + new)), max_heads)
    return found
