"""Lists and resolves the prefixes of a pool without holding its lock or stalling the event loop."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from itertools import compress, islice, takewhile
from typing import TypeVar

import numpy as np

from kvferry.common.protocol.extra_keys import get_page_id, is_extra, mark_extra
from kvferry.common.protocol.tail_keys import is_tail
from kvferry.control import ListPrompts
from kvferry.keys import BlockKey, get_tenant
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.rows import PARENT, TURN, Slots, list_keys
from kvferry.kvstore.disk.search import KeyPattern, select_ends, select_newest, select_roots
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool, prompts
from kvferry.kvstore.pool.prompts import Entry
from kvferry.kvstore.value_heads import MARKER_BYTES, get_marker, mark_head
from kvferry.stored import StoredPrompts

__all__ = ["Catalog"]

T = TypeVar("T")

_SLICE = 512  # Processing this many keys blocks the event loop for a few milliseconds.
_DISK_SLICE = 512  # The number of lookups in the disk's index between yields to the event loop. Each takes microseconds.
# To bound its cost, a listing sorts only the newest _MAX_DISK_ENDS prefixes on disk, and visits about _MAX_MEASURED_BLOCKS blocks
# to find their lengths.
_MAX_DISK_ENDS = 1 << 14
_MAX_MEASURED_BLOCKS = 1 << 18
_DEFAULT_PROMPTS = 100
_MAX_PROMPTS = 10_000  # A listed prefix takes about 50 bytes, so this many stay well within gRPC's message size limit.


class Catalog:
    """Lists and resolves the prefixes in host memory and, if given, the disk tier. Create one for each call.

    It takes no lock. It reads the pool's keys and their live metadata in short slices and yields to the event loop between
    them, so hand-offs continue. Blocks that are stored or evicted meanwhile may or may not appear.
    """

    def __init__(self, pool: BlockPool, disk: DiskIndex | None) -> None:
        self._pool = pool
        self._memory = pool.stored()
        self._disk = disk or DiskIndex(0)
        # A listing of cached prefixes sorts only a limited number of those on disk, to bound its cost. This counts the rest, so
        # that the reported total includes them.
        self._num_unranked = 0
        # The length of the prefix that ends at each key, or NaN if an ancestor is missing.
        self._depths: dict[BlockKey, float] = {}
        # A listing of cached prefixes can be filtered by a key's leading hex digits. These blocks match that filter, or descend
        # from a block that does.
        self._matches: set[BlockKey] = set()

    def get(self, key: BlockKey) -> Entry | None:
        return self._memory.get(key) or self._disk.get(key)

    async def resolve(self, digits: str, more: Collection[BlockKey] = ()) -> BlockKey | None:
        """Return the block key that starts with the hex ``digits``, among the stored keys and those in ``more``, or None.

        Blocks of a hybrid model's sliding window or recurrent state are ignored, because their keys identify no prefix. Raises
        InvalidRequestError if several keys match.
        """
        if full := prompts.parse_key(digits):
            return full if (self.get(full) or full in more) and not is_tail(full) else None
        found: set[BlockKey] = set()
        async for keys in _pace(itertools.chain(self._pool.scan_keys(), [list(more)])):
            found.update(key for key in keys if key.hex().startswith(digits) and not is_tail(key))
        async for keys in self._scan_digits(digits):
            found.update(key for key in keys if not is_tail(key))
            if len(found) > _MAX_DISK_ENDS:
                break
        return prompts.named(found, digits)

    async def find_chain(self, digits: str) -> tuple[BlockKey, ...]:
        """Return all keys of the prefix whose last key starts with the hex ``digits``, or none unless it is fully stored."""
        chain, stop = self._walk(await self.resolve(digits), {})
        return tuple(reversed(chain)) if stop is None else ()

    async def find_evictable(self, digits: str) -> BlockKey | None:
        """Return the key of a prefix's first block that no other prefix shares, which is where evicting that prefix starts.

        ``digits`` are the leading hex digits of the prefix's last key.

        Raises ConfigError if the prefix has a hard pin, which forbids eviction.
        """
        if (last := await self.resolve(digits)) is None:
            return None
        chain = {key: entry for key in self._walk(last, {})[0] if (entry := self.get(key))}
        return prompts.evictable(chain, last.hex(), self._count_children)

    async def find_extras(self, firsts: Collection[BlockKey]) -> list[BlockKey]:
        """Return the keys of the sliding-window and recurrent-state blocks that SGLang has stored alongside some KV blocks.

        Those KV blocks are ``firsts``, whether or not they are still cached, and all their descendants in the prefix tree.
        """
        if not firsts:
            return []
        pages = set[BlockKey]()
        stack = list(firsts)
        while stack:
            if (key := stack.pop()) not in pages:
                pages.add(key)
                stack += self._disk.list_children(key)
                stack += (block.key for block in list(self._pool.tree.get_children(key)) if block.key)
                if not len(pages) % _DISK_SLICE:
                    await asyncio.sleep(0)
        wanted = {get_page_id(each) for each in pages if not is_extra(each)}
        extras = set[BlockKey]()
        async for keys in _pace(self._pool.scan_keys()):
            extras.update(key for key in keys if is_extra(key) and get_page_id(key) in wanted)
        async for slots in self._scan(KeyPattern.marked_by(mark_extra)):
            extras.update(key for key in list_keys(self._disk.slots.rows[slots]) if get_page_id(key) in wanted)
        return list(extras)

    async def find_tails(self, firsts: Collection[BlockKey]) -> list[BlockKey]:
        """Return the keys of the sliding-window and recurrent-state blocks to evict together with the KV blocks ``firsts``.

        A hybrid model stores such blocks for the end of each prefix. The result has those in memory that no remaining prefix
        needs.

        They are not always descendants of ``firsts`` in the prefix tree, because the overlapping sliding windows of a short and a
        long prefix share blocks.
        """
        tails = dict(self._pool.tree.tails) if firsts else {}
        boundaries = await self._select_descendants(firsts, list(tails))
        needed = set[BlockKey]()
        async for batch in _slice(list(tails)):
            needed.update(*(tails[each] for each in batch if each not in boundaries))
        return [key for each in boundaries for key in takewhile(lambda key: key not in needed, reversed(tails.get(each, ())))]

    async def find_heads(self, marker: bytes, after: bytes, max_heads: int) -> list[BlockKey]:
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

    async def scan_heads(self, marker: bytes, after: bytes = b"") -> AsyncIterator[list[BlockKey]]:
        """List the byte strings (values) that a tenant's clients have stored, by yielding batches of their first blocks' keys.

        A key appears twice if its block is both in memory and on disk.

        Args:
            marker: The bytes within a key that identify the tenant.
            after: Keys that sort before this one may be skipped.
        """
        for keys in self._pool.scan_keys():
            marked = (key for key in keys if get_marker(key) == marker)
            yield [key for key in marked if (entry := self.get(key)) is None or entry.parent is None]
            await asyncio.sleep(0)
        if len(marker) == MARKER_BYTES:
            async for slots in self._scan(KeyPattern.marked_by(lambda key: mark_head(key, marker))):
                yield list_keys(self._disk.slots.rows[select_roots(self._disk, slots, after)])

    async def list_prompts(self, wanted: ListPrompts, now: float) -> StoredPrompts:
        """List the stored prefixes that match ``wanted``.

        Finding a prefix's length walks all its blocks, so that is done only for the returned prefixes, unless the request filters
        by key or sorts by size.
        """
        ends = {key: entry for key in wanted.keys if (entry := self.get(key))} if wanted.keys else await self._find_ends(wanted)
        ranks: dict[BlockKey, tuple[float, ...]] = {}
        async for batch in _slice(list(ends.items())):
            for key, end in batch:
                if len(self._depths) > _MAX_MEASURED_BLOCKS and not isinstance(end, Block) and not wanted.keys:
                    self._num_unranked += 1
                    continue
                size = await self._measure(key, wanted.key) if wanted.key or wanted.order == "size" else 0
                if not math.isnan(size) and (not wanted.key or key in self._matches):
                    score = {"size": size, "hits": end.hits if isinstance(end, Block) else 0}.get(wanted.order, 0)
                    ranks[key] = (-score, *prompts.rank_by_recency(end))
        listed = []
        total = len(ranks) + self._num_unranked
        for key in sorted(ranks, key=ranks.__getitem__):
            if math.isnan(depth := await self._measure(key, wanted.key)) or (current := self.get(key)) is None:
                total -= 1
                continue
            listed.append(prompts.describe_prefix(key, current, int(depth), now, self._count_children(key)))
            if len(listed) == min(wanted.most or _DEFAULT_PROMPTS, _MAX_PROMPTS):
                break
        return StoredPrompts(tuple(listed), total)

    async def _find_ends(self, wanted: ListPrompts) -> dict[BlockKey, Entry]:
        """Return the last block of each stored prefix that passes the filters of the listing request ``wanted``.

        The request's filter on a key's leading hex digits is left to the caller.
        """
        pool = self._pool
        ends = dict[BlockKey, Entry]()

        def consider(keys: Iterable[BlockKey]) -> None:
            for key in map(self._skip_tail, keys):
                if key is None or not (end := self.get(key)) or not _passes(end, wanted):
                    continue
                num_children = self._count_children(key)
                if not num_children or (wanted.shared and (num_children > 1 or key in pool.pinned)):
                    ends[key] = end

        for batch in pool.tree.scan_ends(with_forks=wanted.shared):
            async for keys in _slice(batch):
                consider(keys)
            await asyncio.sleep(0)
        async for keys in _slice(list(pool.pinned) if wanted.shared else []):
            consider(keys)
        async for keys in _slice(await self._list_disk_ends(wanted), _DISK_SLICE):
            consider(keys)
        return ends

    async def _list_disk_ends(self, wanted: ListPrompts) -> list[BlockKey]:
        """Return the keys of the blocks on disk that may be the last block of a cached prompt, for a listing of prompts.

        The newest come first. If ``wanted.key`` gives the leading hex digits of a block key, search only the prompts that contain
        such a block, in no particular order.
        """
        disk = self._disk
        found = list[BlockKey]()
        if wanted.key:
            async for keys in _pace(self._pool.scan_keys()):
                found += (key for key in keys if key.hex().startswith(wanted.key))
            async for keys in self._scan_digits(wanted.key):
                found += keys[: max(0, _MAX_DISK_ENDS - len(found))]
            firsts = await self._add_descendants_in_memory(found)
            found = []
            for count, key in enumerate(islice(disk.walk(firsts), _MAX_MEASURED_BLOCKS), 1):
                if len(found) < _MAX_DISK_ENDS and (disk.num_children.get(key) != 1 or key in disk.num_tails):
                    found.append(key)
                if not count % _DISK_SLICE:
                    await asyncio.sleep(0)
            return found
        newest = np.empty(0, np.int64)
        num_ends = 0
        async for slots in self._scan():
            ends = select_ends(disk, slots, shared=wanted.shared)
            newest = select_newest(disk, np.append(newest, ends), _MAX_DISK_ENDS)
            num_ends = num_ends + len(ends)
        if wanted.tenant is None and not wanted.pinned_only:
            self._num_unranked += num_ends - len(newest)
        rows = disk.slots.rows[newest]
        rows = rows[np.argsort(rows[:, TURN])[::-1]]
        pairs = zip(list_keys(rows), list_keys(rows, PARENT), strict=True)
        return [each for key, parent in pairs for each in ((key, parent) if wanted.shared or is_tail(key) else (key,))]

    async def _add_descendants_in_memory(self, keys: Iterable[BlockKey]) -> list[BlockKey]:
        found = list(seen := dict.fromkeys(keys))
        for count, key in enumerate(found, 1):
            for block in list(self._pool.tree.get_children(key)):
                if (child := block.key) and child not in seen:
                    seen[child] = None
                    found.append(child)
            if not count % _SLICE:
                await asyncio.sleep(0)
        return found

    async def _scan(self, pattern: KeyPattern | None = None) -> AsyncIterator[Slots]:
        """Yield the numbers of the occupied disk slots in chunks, limited to keys that match ``pattern`` if it is given."""
        for slots in map(self._disk.slots.list_used, self._disk.slots.list_chunks()):
            yield slots if pattern is None else pattern.select(self._disk, slots)
            await asyncio.sleep(0)

    async def _scan_digits(self, digits: str) -> AsyncIterator[list[BlockKey]]:
        """Yield, in chunks, the keys of the blocks on disk whose hexadecimal form starts with ``digits``."""
        if (pattern := KeyPattern.starting_with(digits)) is not None:
            async for slots in self._scan(pattern):
                yield list_keys(self._disk.slots.rows[slots])

    def _skip_tail(self, first: BlockKey) -> BlockKey | None:
        """Return the key of the last full-attention block in the prefix that ends with the block ``first``.

        A hybrid model stores its sliding window or recurrent state in extra blocks after a prefix. These are skipped by following
        each block's parent. Return None if one of them is missing or they form a cycle.
        """
        key: BlockKey | None = first
        passed: set[Block] = set()
        while key is not None and is_tail(key):
            if (block := self._memory.get(key)) is None or block in passed:
                return None
            key = block.parent
            passed.add(block)
        return key

    def _count_children(self, key: BlockKey) -> int:
        """Return the number of KV blocks, in memory or on disk, that directly follow the block ``key``."""
        on_disk = self._disk.num_children.get(key, 0) - self._disk.num_tails.get(key, 0)
        return on_disk + sum(child not in self._disk for child in prompts.list_extensions(self._pool, key))

    async def _measure(self, last: BlockKey, digits: str) -> float:
        """Return the length in blocks of the prefix whose last block key is ``last``, or NaN if any block is missing.

        A listing of cached prefixes can be filtered by ``digits``, the first hex digits of a block key. If a block of this prefix
        matches, that block and all after it are added to ``_matches``.
        """
        chain, stop = self._walk(last, self._depths)
        depth = 0 if stop is None else self._depths.get(stop, math.nan)
        is_match = stop in self._matches
        for key in reversed(chain):
            self._depths[key] = depth = depth + 1
            if digits and (is_match := is_match or key.hex().startswith(digits)):
                self._matches.add(key)
        if len(self._depths) % _SLICE < len(chain):
            await asyncio.sleep(0)
        return depth

    async def _select_descendants(self, firsts: Collection[BlockKey], keys: Sequence[BlockKey]) -> set[BlockKey]:
        """Return the set of blocks that lie at or below one of the blocks ``firsts`` in the prefix tree.

        Besides ``firsts`` themselves, only ``keys`` and their ancestors are examined.
        """
        descends = dict.fromkeys(firsts, True)
        async for batch in _slice(keys):
            for key in batch:
                chain, stop = self._walk(key, descends)
                descends.update(dict.fromkeys(chain, stop is not None and descends.get(stop, False)))
                if len(descends) % _SLICE < len(chain):
                    await asyncio.sleep(0)
        return set(compress(descends, descends.values()))

    def _walk(self, key: BlockKey | None, known: Mapping[BlockKey, float]) -> tuple[dict[BlockKey, None], BlockKey | None]:
        """Follow parent links from ``key`` until the prefix's start, or a key that is in ``known``, not stored or repeated.

        Return the keys visited, and the key that stopped the walk, which is None at the prefix's start.
        """
        chain: dict[BlockKey, None] = {}
        while key is not None and key not in known and key not in chain and (entry := self.get(key)):
            chain[key] = None
            key = entry.parent
        return chain, key


def _passes(end: Entry, wanted: ListPrompts) -> bool:
    if not isinstance(end, Block):
        return wanted.tenant is None and not wanted.pinned_only
    return wanted.tenant in (None, get_tenant(end.namespace)) and (end.pin is not None or not wanted.pinned_only)


async def _slice(items: Sequence[T], size: int = _SLICE) -> AsyncIterator[Sequence[T]]:
    for start in range(0, len(items), size):
        yield items[start : start + size]
        await asyncio.sleep(0)


async def _pace(batches: Iterable[T]) -> AsyncIterator[T]:
    for batch in batches:
        yield batch
        await asyncio.sleep(0)
