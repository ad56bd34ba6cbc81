"""Downloads the objects of a prefix in parallel, verifies them, and deletes those that are corrupt or erased."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from typing import NamedTuple

from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.slots import BATCH_BYTES, SlotBuffer
from kvferry.kvstore.daemon.tiers.object_pool import ObjectPool, name_run
from kvferry.kvstore.objects.runs import (
    RUN_BLOCKS,
    TRAILER_BYTES,
    is_intact,
    read_keys,
    read_origin,
)
from kvferry.transfer.regions import Bytes

log = logging.getLogger(__name__)


class _Download(NamedTuple):
    """A downloaded object whose checksums are verified. ``memory`` starts with the contents of the blocks ``keys``."""

    keys: Sequence[BlockKey]
    memory: Bytes


async def read_objects(
    pool: ObjectPool, keys: Sequence[BlockKey], names: Sequence[str], first: int, deadline: float, tenant: int
) -> AsyncGenerator[tuple[SlotBuffer, int]]:
    """Download the blocks ``keys[first:]`` from the objects ``names``, and yield them as (buffer, number of blocks).

    Stop at the first object that is missing, is corrupt, or has not arrived by ``deadline``.
    """
    size = pool.store.layout.block_bytes
    runs = deque(names)
    reading: deque[asyncio.Task[_Download | None]] = deque()

    async def read_next() -> _Download | None:
        """Start further object downloads up to the concurrency limits, and then wait for the next object in prefix order."""
        while runs and (not reading or (len(reading) < pool.read_at_once and pool.num_reads < pool.max_reads)):
            reading.append(asyncio.create_task(_get(pool, runs.popleft(), deadline, tenant)))
            pool.num_reads += 1
        try:
            return await reading.popleft()
        finally:
            pool.num_reads -= 1

    batch = max(1, BATCH_BYTES // size)
    num_damaged = pool.damaged
    try:
        while first < len(keys) and (runs or reading) and (download := await read_next()) is not None:
            for places in _match_blocks(download.keys, keys[first : first + RUN_BLOCKS], batch):
                yield pool.slots.over(download.memory[places.start * size :]), len(places)
                first += len(places)
                # Yield to the event loop after each batch, so that copying a large object does not stall other requests.
                await asyncio.sleep(0)
        # If an object was corrupt, still download the prefix's remaining objects, because each download verifies its object
        # and deletes it if it is corrupt. The engine will recompute these blocks, but the uploader skips objects that exist,
        # so it would not replace a corrupt one that was left in the bucket.
        while (runs or reading) and pool.damaged > num_damaged and pool.clock.now() < deadline:
            await read_next()
    finally:
        pool.num_reads -= len(reading)
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)


async def _get(pool: ObjectPool, name: str, deadline: float, tenant: int) -> _Download | None:
    """Download and verify one object of KV blocks for ``tenant``.

    Return None if the download fails or misses ``deadline``, or if the object is missing, corrupt, or older than a request to
    erase its tenant's or model's data.
    """
    block_bytes = pool.store.layout.block_bytes
    with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
        if (data := await pool.bucket.read(name, deadline - pool.clock.now())) is None:
            return None
        trailer = data[-TRAILER_BYTES:].tobytes()
        keys = read_keys(trailer)
        if await pool.threads.run(lambda: is_intact(data, keys, block_bytes)) and _fits_name(pool, keys, name):
            origin = read_origin(trailer)
            if origin.stamp >= pool.find_floor(origin.tenant or tenant):
                return _Download(keys, data)
        else:
            log.warning("deleting a corrupt object: %s", shown(name=name))
            # Add the object's blocks to the count of corrupt blocks. If the object is too damaged to list its keys, assume
            # the usual size of RUN_BLOCKS blocks.
            pool.damaged += len(keys) or RUN_BLOCKS
        await pool.bucket.remove(name)
    return None


def _fits_name(pool: ObjectPool, keys: Sequence[BlockKey], name: str) -> bool:
    """Verify a downloaded object: return whether its name is the one derived from the block keys that it contains.

    An object that holds a sliding window or recurrent state always passes, because its name is derived from the prompt's prefix
    and not from its own keys.
    """
    return pool.backlog.is_tail(keys[-1]) or name == name_run(pool, keys)


def _match_blocks(found: Sequence[BlockKey], wanted: Sequence[BlockKey], max_blocks: int) -> list[range]:
    """Return the positions of the ``wanted`` block keys among ``found``, the keys of a downloaded object.

    Matching stops at the first key that the object lacks. Consecutive positions are merged into ranges of at most ``max_blocks``,
    each of which can be copied as one batch.
    """
    ranges: list[range] = []
    for key in wanted:
        if key not in found:
            break
        place = found.index(key)
        if ranges and ranges[-1].stop == place and len(ranges[-1]) < max_blocks:
            ranges[-1] = range(ranges[-1].start, place + 1)
        else:
            ranges.append(range(place, place + 1))
    return ranges
