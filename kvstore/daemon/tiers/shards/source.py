"""Restores whole blocks from the KV shards that earlier releases stored separately for each tensor-parallel rank.

The shards are joined in a temporary buffer, so only complete blocks reach the pool's memory. These are cached under the current
release's block keys, and are then written to disk and to the bucket like newly computed blocks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING

import numpy as np

from kvferry.common.logs import shown
from kvferry.control import Acquire
from kvferry.kvstore.daemon.blocks.slots import BATCH_BYTES, SlotBuffer, fill
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.shards.chains import Chains, Named, NamedChains
from kvferry.kvstore.daemon.tiers.shards.ranks import Rank, Ranks
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.transfer.regions import Bytes
from kvferry.types import OwnerId

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.disk import DiskTier
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

log = logging.getLogger(__name__)

_MAX_READS_AT_ONCE = 16
_MAX_READ_AHEAD_BYTES = 128 << 20


class ShardSource:
    """Restores KV blocks that earlier kvferry releases stored as one shard per rank, by joining the shards.

    Use it only on the event loop.
    """

    def __init__(self, *, state: PoolState, order: Order, disk: DiskTier | None, objects: ObjectTier | None) -> None:
        self._state = state
        self._floors = order.floors
        self._directories = disk.directories if disk else ()
        self._objects = objects
        self._ranks: Ranks | None = None
        # Only one request at a time assembles blocks from per-rank shards, which bounds the memory for buffers.
        self._converting = asyncio.Lock()
        self._numbers = count(1)
        self._num_object_misses = 0
        self._has_converted = False

    async def bring(self, request: Acquire, stored: int, named: tuple[Sequence[str], Sequence[str]] | None = None) -> int:
        """Extend the request's cached prefix by joining the per-rank KV shards that earlier releases stored.

        ``stored`` is the number of blocks that are already cached. Return the new number.
        """
        if (ranks := self._find_ranks()) is None:
            return stored
        store = ranks.store
        tenant = hash_tenant(request.namespace)
        if any(self._floors.find_stamp(each.digest(), tenant) for each in (store.fingerprint, *ranks.fingerprints)):
            # Restore nothing if this tenant's or model's data has ever been erased. These per-rank KV shards were stored by
            # earlier kvferry releases without timestamps, so they count as older than any erase.
            return stored
        chains = (
            NamedChains(request, store.fingerprint, ranks.shards, Named(*named))
            if named
            else Chains(request, store.fingerprint, ranks.fingerprints, store.layout.block_tokens)
        )
        if chains.num_blocks <= stored:
            return stored
        has_disks = await ranks.can_use_disks()
        min_blocks = None
        if self._objects is not None and not request.skip_peer_fetch:
            min_blocks = self._objects.find_min_blocks(chains.num_blocks, stored)
        if not await self._probe(ranks.groups[0], chains, stored, min_blocks, has_disks=has_disks):
            return stored
        keys = await chains.compute_all()
        async with self._converting:
            # Stop if no block is left to assemble, or the pool's memory has meanwhile been given to another model or layout.
            if len(keys) <= stored or not self._state.serves(store):
                return stored
            owner = OwnerId(f"shards-{next(self._numbers)}/restoring")
            arena = self._state.generation.arena
            objects = self._objects if min_blocks else None
            started = self._state.clock.now()
            reader = _Reader(ranks, chains, len(keys), objects, started, has_disks=has_disks)
            try:
                restored = await fill(store, arena, owner, keys, stored, reader.read, namespace=request.namespace)
            finally:
                store.release(owner, wanted=True)
        if objects is not None and reader.has_downloaded:
            objects.record_restore(store, len(restored), started)
        if restored and not self._has_converted:
            self._has_converted = True
            log.info("converting blocks that single ranks stored: %s", shown(pool=self._state.address, ranks=len(ranks.shards)))
        return restored.stop

    def _find_ranks(self) -> Ranks | None:
        """Return a reader for the KV that earlier releases stored separately for each of the engine's tensor-parallel ranks.

        Return None if no such KV can be read, for example because there is neither a disk nor an object store.
        """
        if (
            (worker := self._state.worker_or_none) is None
            or not worker.shards
            or (not self._directories and self._objects is None)
        ):
            return None
        store = self._state.generation.store
        ranks = self._ranks
        if ranks is None or ranks.store is not store or ranks.shards != worker.shards:
            ranks = self._ranks = Ranks(store, worker.shards, self._directories)
        return ranks if ranks.groups else None

    async def _probe(
        self, replicas: Sequence[Rank], chains: Chains, stored: int, min_blocks: int | None, *, has_disks: bool
    ) -> bool:
        """Return whether this prompt may be stored in the format of earlier releases, with one KV shard per TP rank.

        A full lookup hashes the prompt for every rank. This cheaper check covers only ``replicas``, a set of ranks with the same
        KV heads. It succeeds if one of them has the first uncached block on disk, or has a prefix in the object store that is
        long enough to be worth downloading (``min_blocks``).
        """
        for rank in replicas if has_disks else ():
            if rank.disk and (await chains.compute(rank.fingerprint, min_blocks or stored + 1))[stored] in rank.disk:
                return True
        if min_blocks is None or (objects := self._objects) is None:
            return False
        # All ranks in ``replicas`` stored the same KV heads, so look in the bucket for only one of them. After a miss, the next
        # call tries the next rank, in case only this rank's objects are gone.
        rank = replicas[self._num_object_misses % len(replicas)]
        exists = await objects.has_run(rank.folder, await chains.compute(rank.fingerprint, min_blocks))
        self._num_object_misses += not exists
        return exists


class _Reader:
    """Assembles a request's first ``num_blocks`` blocks from the KV shards that each rank stored.

    The timeout for reads from the object tier, ``objects``, counts from the time ``started``.
    """

    def __init__(
        self, ranks: Ranks, chains: Chains, num_blocks: int, objects: ObjectTier | None, started: float, *, has_disks: bool
    ) -> None:
        self.has_downloaded = False
        self._ranks = ranks
        self._chains = chains
        self._num_blocks = num_blocks
        self._objects = objects
        self._started = started
        self._has_disks = has_disks
        self._block_bytes = ranks.store.layout.block_bytes

    async def read(self, first: int) -> AsyncGenerator[tuple[SlotBuffer, int]]:
        """Read and join the stored tensor-parallel shards of a prefix's blocks, starting at block ``first``.

        This yields batches of whole blocks as (buffer, number of blocks), and stops at the first block that lacks a shard.
        """
        size = self._block_bytes
        end = self._num_blocks
        runs = (range(max(at, first), min(at + RUN_BLOCKS, end)) for at in range(first - first % RUN_BLOCKS, end, RUN_BLOCKS))
        tasks = ((run, asyncio.create_task(self._join(run))) for run in runs if run)
        num_ahead = min(_MAX_READS_AT_ONCE // len(self._ranks.groups), _MAX_READ_AHEAD_BYTES // (size * RUN_BLOCKS))
        reading = deque(islice(tasks, max(2, num_ahead)))
        batch = max(1, BATCH_BYTES // size)
        try:
            while reading:
                run, task = reading.popleft()
                whole, num_complete = await task
                for place in range(0, num_complete, batch):
                    yield self._ranks.slots.over(whole[place * size :]), min(batch, num_complete - place)
                    # Yield to the event loop after each batch, so that copying many blocks does not stall other requests.
                    await asyncio.sleep(0)
                if num_complete < len(run):
                    return
                reading.extend(islice(tasks, 1))
        finally:
            for _, task in reading:
                task.cancel()
            await asyncio.gather(*(task for _, task in reading), return_exceptions=True)

    async def _join(self, run: range) -> tuple[Bytes, int]:
        """Assemble the blocks with the indices ``run`` from the ranks' KV shards.

        Return their buffer, and how many leading blocks are complete.
        """
        whole = np.empty(len(run) * self._block_bytes, np.uint8)
        return whole, min(await asyncio.gather(*(self._read_part(group, run, whole) for group in self._ranks.groups)))

    async def _read_part(self, replicas: Sequence[Rank], run: range, whole: Bytes) -> int:
        """Read one tensor-parallel shard of consecutive blocks, and return how many leading blocks were found.

        Args:
            replicas: The ranks that each stored a copy of this shard. If one lacks a block, the next is tried from that block on.
            run: The blocks' positions in the prompt.
            whole: The buffer in which the shards are joined into complete blocks.
        """
        done = 0
        for read in (self._read_disk, self._read_object):
            for rank in replicas:
                if done < len(run):
                    done += await read(rank, run[done:], whole[done * self._block_bytes :])
        return done

    async def _read_disk(self, rank: Rank, run: range, whole: Bytes) -> int:
        keys = self._chains[rank.fingerprint][run.start : run.stop]
        if not self._has_disks or rank.disk is None or keys[0] not in rank.disk:
            return 0
        return await self._ranks.call_disk(partial(rank.read_disk, rank.disk, keys, whole))

    async def _read_object(self, rank: Rank, run: range, whole: Bytes) -> int:
        skip = run.start % RUN_BLOCKS
        size = rank.layout.block_bytes
        # Earlier releases uploaded a rank's KV only in full objects of RUN_BLOCKS blocks. Leftover blocks at the end of a prefix
        # are thus never in the bucket.
        if self._objects is None or run.stop % RUN_BLOCKS:
            return 0
        keys = self._chains[rank.fingerprint][run.start - skip : run.stop]
        from kvferry.kvstore.daemon.tiers.shards.bucket import read_run  # It needs the optional obstore package.

        if (data := await read_run(self._objects, rank.folder, keys, size, self._started)) is None:
            return 0
        self.has_downloaded = True
        return await in_own_thread(partial(rank.place, data[skip * size :], size, whole, len(run)))
