"""Carries out an operator's commands to inspect, pin and evict cached prefixes. Changes go to the audit log."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import takewhile
from typing import TYPE_CHECKING

from kvferry.common import logs
from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.control import EvictPrompt, FindBlocks, ListPrompts, PinPrompt
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.cache.deleter import Deleter
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.keeper import Keeper
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.pool import prompts
from kvferry.kvstore.pool.block_map import build_map, describe_blocks, describe_records
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.proto.codec import api, rpc
from kvferry.stored import LocateBlocks, LocatedBlocks, Lookup, MapBlocks, StoredPrompts, TierMap
from kvferry.types import RequestId

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

audit = logging.getLogger("kvferry.audit")

_EVICTION_BLOCKS = 1024  # Evicting this many takes about a millisecond.


@dataclass(eq=False)
class BlocksService:
    """Serves ``kvferry blocks`` for one pool. The handlers raise PeerUnavailableError until the first worker has attached."""

    keeper: Keeper | None = None
    _: KW_ONLY
    state: PoolState
    lookups: Lookups
    links: KeyLinks
    disk: DiskTier | None
    objects: ObjectTier | None
    deleter: Deleter | None
    pending_writes: PendingWrites | None

    def handlers(self) -> rpc.Handlers:
        return [
            (api.GET_LOOKUPS, self.get_lookups),
            (api.FIND_BLOCKS, self.find_blocks),
            (api.LIST_PROMPTS, self.list_prompts),
            (api.LOCATE_BLOCKS, self.locate_blocks),
            (api.MAP_BLOCKS, self.map_blocks),
            (api.PIN_PROMPT, self.pin_prompt),
            (api.EVICT_PROMPT, self.evict_prompt),
        ]

    async def get_lookups(self, request: RequestId, _: rpc.Call) -> tuple[Lookup, ...]:
        return self.lookups.of(request)

    async def find_blocks(self, wanted: FindBlocks, _: rpc.Call) -> int:
        if not wanted.min_age_seconds:  # Peers ask this before each read, with thousands of keys.
            if wanted.disk and self.pending_writes is not None:
                await self.pending_writes.wait_for(wanted.keys)
            blocks = self.state.last_generation.store.find(wanted.keys)
            on_disk = (self._index() if wanted.disk else None) or ()
            missing = (index for index, block in enumerate(blocks) if block is None and wanted.keys[index] not in on_disk)
            return next(missing, len(blocks))
        ages = self.state.last_generation.store.ask(lambda pool, now: prompts.ages(pool, wanted.keys, now))
        for index, age in enumerate(ages):
            if age is None or age < wanted.min_age_seconds:
                return index
        return len(ages)

    async def list_prompts(self, wanted: ListPrompts, _: rpc.Call) -> StoredPrompts:
        pool, now = self.state.last_generation.store.ask(lambda pool, now: (pool, now))
        return await Catalog(pool, self._index() if wanted.disk else None).list_prompts(wanted, now)

    async def locate_blocks(self, wanted: LocateBlocks, _: rpc.Call) -> LocatedBlocks:
        pool = self.state.last_generation.store.allocator
        disk = self._index() or DiskIndex(0)
        links = self.links
        catalog = Catalog(pool, disk)
        memory = pool.stored()
        keys = wanted.keys or (await catalog.find_chain(wanted.key) if wanted.key else self.lookups.find_keys(wanted.request))
        if not keys:
            return LocatedBlocks()
        num_in_objects = await self.objects.count_stored(keys) if self.objects else 0
        num_cached = len(list(takewhile(catalog.get, keys)))
        last = memory.get(keys[num_cached - 1]) if num_cached else None
        return LocatedBlocks(
            keys=() if wanted.keys else keys,
            num_in_objects=num_in_objects,
            num_cached=num_cached,
            num_in_memory=len(list(takewhile(memory.get, keys))),
            host_slots=tuple(block.id for block in map(memory.get, keys) if block),
            disk_slots=tuple(record.slot for record in map(disk.get, keys) if record),
            rank_keys=links.find_rank_keys(keys[-1]),
            engine_hashes=links.find_engine_hashes(keys),
            pin=last.pin if last else None,
        )

    async def map_blocks(self, wanted: MapBlocks, _: rpc.Call) -> tuple[TierMap, ...]:
        pool, now = self.state.last_generation.store.ask(lambda pool, now: (pool, now))
        disk = self._index()
        maps = []
        if wanted.tier in ("", "host"):
            maps.append(build_map("host", pool.slots, lambda blocks: describe_blocks(blocks, now), wanted))
        if wanted.tier in ("", "disk") and disk is not None:
            tenants = {tenant_of(use.namespace): use.namespace for use in self.lookups.uses()}
            maps.append(build_map("disk", disk.slots, lambda records: describe_records(records, tenants), wanted))
        return tuple(maps)

    async def pin_prompt(self, wanted: PinPrompt, call: rpc.Call) -> int:
        keeper = self.keeper
        blocks = 0
        saved = await keeper.settle() if keeper and not wanted.pin else ()
        if key := await Catalog(self.state.last_generation.store.allocator, None).resolve(wanted.key, saved):
            if pin := wanted.pin:
                store = self.state.last_generation.store
                blocks = store.ask(lambda pool, _: self.state.batch_pins.pin(pool, key, wanted.earlier_batches, pin))
            else:
                blocks = await self._unpin(key, wanted.earlier_batches)
            if keeper:
                await keeper.settle()
        did = f"pin-{wanted.pin.value}" if wanted.pin else "unpin"
        audit.info("%s", logs.shown(did=did, key=wanted.key, blocks=blocks, by=call.peer))
        return blocks

    async def evict_prompt(self, key: str | EvictPrompt, call: rpc.Call) -> int:
        wanted = EvictPrompt(key) if isinstance(key, str) else key
        pool = self.state.last_generation.store.allocator
        key = wanted.key
        if wanted.object_keys:
            blocks = await self.objects.delete(wanted.object_keys, wanted.first_block) if self.objects else 0
            audit.info("%s", logs.shown(did="evict-objects", key=wanted.object_keys[-1].hex(), blocks=blocks, by=call.peer))
            return blocks
        if self.disk and self._index() is None:
            await self.disk.find_format_dirs()  # Wait for the disk tier, which may still be opening.
        catalog = Catalog(pool, self._index())
        first = await catalog.find_evictable(key) if key or not wanted.keys else None
        firsts = [first, *wanted.keys] if first else wanted.keys
        extras = await catalog.find_extras(firsts) if may_have_extras(self.state.last_generation.store.fingerprint) else []
        keys = [*firsts, *extras, *await catalog.find_tails(firsts)]
        blocks = await self._evict_in_pieces(catalog, keys, keep_disk=wanted.keep_disk)
        if self.keeper:
            await self.keeper.settle()
        audit.info("%s", logs.shown(did="evict", key=key, blocks=blocks, by=call.peer))
        if any(map(Catalog(pool, None if wanted.keep_disk else self._index()).get, (*wanted.keys, *extras))):
            hint = "Retry with the prompt's text or token IDs when its requests have finished."
            raise ConfigError(f"only {blocks} blocks were evicted", why="the prefix is in use or pinned", hint=hint)
        return blocks

    async def _evict_in_pieces(self, catalog: Catalog, keys: Sequence[BlockKey], *, keep_disk: bool) -> int:
        """Evict ``keys`` and their descendants, and return the number of blocks.

        A shared system prompt can have the whole store below it, so the descendants go first, a piece at a time.
        """
        num_evicted = 0
        piece: list[BlockKey] = []
        async for key in catalog.walk_down(keys):
            piece.append(key)
            if len(piece) == _EVICTION_BLOCKS:
                with contextlib.suppress(PeerUnavailableError):  # The last call reports a disk that is still out of service.
                    num_evicted += await self._evict(piece, keep_disk=keep_disk)
                piece = []
        return num_evicted + await self._evict(keys, keep_disk=keep_disk)

    async def _evict(self, keys: Sequence[BlockKey], *, keep_disk: bool) -> int:
        # The disk tier deletes its copy of a block that is evicted explicitly. To keep the disk copies, report this eviction as
        # caused by memory pressure (``Removal.NEEDED``).
        if keep_disk:
            return self.state.last_generation.store.ask(lambda pool, _: pool.evict(keys, Removal.NEEDED))
        return await self.deleter.delete(keys) if self.deleter else 0

    async def _unpin(self, last: BlockKey, earlier: tuple[BlockKey, ...]) -> int:
        """Return the number of blocks unpinned. If none of the prompt's blocks were in memory, count those on disk instead."""
        store = self.state.last_generation.store
        num_blocks, released = store.ask(lambda pool, _: self.state.batch_pins.unpin(pool, last, earlier))
        forgotten = [key for key in released if self.keeper and self.keeper.forget(key)]
        if num_blocks:
            return num_blocks
        catalog = Catalog(self.state.last_generation.store.allocator, self._index())
        return sum([len(await catalog.find_chain(key.hex())) for key in forgotten])

    def _index(self) -> DiskIndex | None:
        return self.disk.index() if self.disk else None
