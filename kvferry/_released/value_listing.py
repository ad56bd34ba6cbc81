"""Serves ListValues, with which clients up to release 0.4 find the values that their ``remove_all`` deletes one by one."""

from __future__ import annotations

import asyncio

from kvferry.errors import KvferryError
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
    catalog = Catalog(deleter.state.last_generation.store.ask(lambda pool, _: pool), disk.index() if disk else None)
    heads = await catalog.find_heads(request.marker, request.after, _MAX_LISTED_HEADS)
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
