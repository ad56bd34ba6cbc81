"""Methods of the disk tier that only Python callers of earlier releases use. They remain methods by alias.

A sidecar evicts a prefix through ``BlocksService``, which also finds its tails and works in pieces.
"""

from __future__ import annotations

from kvferry.errors import PeerUnavailableError, Where
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.blocks.slots import SlotBuffers
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.pool import prompts


async def evict_from_tier(self: DiskTier, digits: str) -> int:
    """Evict a cached prefix from memory and disk, and return the number of evicted blocks.

    ``digits`` selects the prefix by the leading hex digits of its last block's key.

    Raises:
        InvalidRequestError: ``digits`` matches more than one key.
        ConfigError: The prefix has a hard pin, which forbids eviction.
        PeerUnavailableError: The disk stalled or failed, so it may serve the prefix again when it recovers.
    """
    if self._is_disabled or self._is_stalled:
        self._state.last_generation.store.ask(lambda pool, _: prompts.evict_prompt(pool, digits))
    else:
        num_evicted = await self._queue.submit(lambda blocks: evict_from_blocks(blocks, digits), is_exclusive=True)
        if num_evicted is not None and self.is_whole:
            return num_evicted
    why = self.describe_failure() or "the sidecar is stopping"
    where = Where(peer=str(self._state.address))
    raise PeerUnavailableError("blocks may still be on disk", where=where, why=why, hint="Retry.")


async def evict_from_blocks(self: DiskBlocks, digits: str) -> int:
    """Evict a prefix from memory and disk, and return the number of blocks.

    Blocks that are in use, or that other prefixes share, stay.

    Raises:
        InvalidRequestError: The hex ``digits`` match more than one key.
        ConfigError: The prefix has a hard pin.
    """
    self._apply_journal()
    if (first := await Catalog(self.store.allocator, self.index).find_evictable(digits)) is None:
        return 0
    num_evicted = await self.delete((first,)) + self.store.ask(lambda pool, _: pool.evict((first,)))
    await self.delete((first,))
    return num_evicted


async def buffers_free(self: DiskBlocks) -> None:
    """Wait until no thread uses an I/O buffer. The reads of an aborted restore may still do so after it has returned."""
    await in_own_thread(lambda: wait_until_free(self._buffers))


def wait_until_free(self: SlotBuffers) -> None:
    """Block until every I/O buffer that was lent to a thread has been returned."""
    with self._returned:
        self._returned.wait_for(lambda: not self._num_lent)
