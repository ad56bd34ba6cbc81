"""Lists and resolves the prefixes of a pool without holding its lock or stalling the event loop."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import AsyncIterator, Collection, Iterable
from itertools import islice, takewhile

import numpy as np

from kvferry.common.pacing import pace
from kvferry.common.protocol.extra_keys import get_page_id, is_extra, mark_extra
from kvferry.common.protocol.tail_keys import is_tail
from kvferry.control import ListPrompts
from kvferry.keys import KEY_BYTES, BlockKey, get_tenant
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.rows import PARENT, TURN, Slots, has_parent, list_keys
from kvferry.kvstore.disk.search import KeyPattern, select_ends, select_newest, select_roots
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool, prompts
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.kvstore.pool.leaves import BestLeaves
from kvferry.kvstore.pool.prompts import Entry
from kvferry.kvstore.value_heads import MARKER_BYTES, mark_head, select_marked
from kvferry.stored import StoredPrompts

_SLICE = 512  # Processing this many keys blocks the event loop for a few milliseconds.
_ROOT_SCANS_AT_ONCE = 8  # Listing the roots of this many ranges takes at most about a millisecond.
# To bound its cost, a listing sorts only the newest _MAX_DISK_ENDS prefixes on disk. It visits about _MAX_MEASURED_BLOCKS blocks
# on disk to find their lengths, and as many blocks to find the prefixes that contain a key.
_MAX_DISK_ENDS = 1 << 14
_MAX_MEASURED_BLOCKS = 1 << 18
# A listing examines this many more prefixes than it returns, because some turn out to have lost a block. It only counts the rest.
_NUM_SPARE_ENDS = 1024
_DEPTH_INTERVAL = 64  # Of the blocks on disk whose depth a listing has measured, it remembers one in this many.
# The branches of a prefix are told apart up to this number. A system prompt can have one for each conversation.
_MAX_EXAMINED_BRANCHES = 256
_DEFAULT_PROMPTS = 100
_MAX_PROMPTS = 10_000  # A listed prefix takes about 50 bytes, so this many stay well within gRPC's message size limit.

_NO_DISK = DiskIndex(0)

_Rank = tuple[float, int, float]  # Of two prefixes, the one with the higher rank is listed first.


class Catalog:
    """Lists and resolves the prefixes in host memory and, if given, the disk tier. Create one for each call.

    It takes no lock. It reads the pool's keys and their live metadata in short slices and yields to the event loop between
    them, so hand-offs continue. Blocks that are stored or evicted meanwhile may or may not appear.
    """

    def __init__(self, pool: BlockPool, disk: DiskIndex | None) -> None:
        self._pool = pool
        self._memory = pool.stored()
        self._disk = disk or _NO_DISK
        # A listing of cached prefixes sorts only a limited number of them, to bound its cost. This counts the rest, so that the
        # reported total includes them.
        self._num_unranked = 0
        # The length of the prefix that ends at some keys on disk, or NaN if an ancestor is missing.
        self._depths: dict[BlockKey, float] = {}
        self._num_measured_on_disk = 0
        self._num_unpaused = 0

    def get(self, key: BlockKey) -> Entry | None:
        return self._memory.get(key) or self._disk.get(key)

    async def resolve(self, digits: str, more: Collection[BlockKey] = ()) -> BlockKey | None:
        """Return the block key that starts with the hex ``digits``, among the stored keys and those in ``more``, or None.

        Blocks of a hybrid model's sliding window or recurrent state are ignored, because their keys identify no prefix. Raises
        InvalidRequestError if several keys match.
        """
        if full := prompts.parse_key(digits):
            return full if (self.get(full) or full in more) and not is_tail(full) else None
        found = await self._search(digits)
        found.update(key for key in more if key.hex().startswith(digits) and not is_tail(key))
        return prompts.named(found, digits)

    async def find_chain(self, digits: str) -> tuple[BlockKey, ...]:
        """Return all keys of the prefix whose last key starts with the hex ``digits``, or none unless it is fully stored."""
        chain: dict[BlockKey, None] = {}
        key = await self.resolve(digits)
        while key is not None and key not in chain and (entry := self.get(key)):
            chain[key] = None
            key = entry.parent
            await self._pause_if_due()
        return tuple(reversed(chain)) if key is None else ()

    async def find_evictable(self, digits: str) -> BlockKey | None:
        """Return the key of a prefix's first block that no other prefix shares, which is where evicting that prefix starts.

        ``digits`` are the leading hex digits of the prefix's last key.

        Raises ConfigError if the prefix has a hard pin, which forbids eviction.
        """
        if (last := await self.resolve(digits)) is None:
            return None
        unshared: dict[BlockKey, Entry] = {}
        key: BlockKey | None = last
        while key is not None and key not in unshared and (entry := self.get(key)):
            if unshared and (key in self._pool.pinned or self._count_children(key) > 1):
                break
            unshared[key] = entry
            key = entry.parent
            await self._pause_if_due()
        return prompts.evictable(unshared, last.hex(), lambda _: 1)

    async def find_extras(self, firsts: Collection[BlockKey]) -> list[BlockKey]:
        """Return the keys of the sliding-window and recurrent-state blocks that SGLang has stored alongside some KV blocks.

        Those KV blocks are ``firsts``, whether or not they are still cached, and all their descendants in the prefix tree.
        """
        if not firsts:
            return []
        wanted = create_key_map()
        async for page in self.walk_down(firsts):
            if not is_extra(page):
                wanted.put(_identify_page(page))
        extras = set[BlockKey]()
        async for keys in pace(self._pool.scan_keys()):
            extras.update(key for key in keys if is_extra(key) and _identify_page(key) in wanted)
        async for slots in self._scan(KeyPattern.marked_by(mark_extra)):
            extras.update(key for key in list_keys(self._disk.slots.rows[slots]) if _identify_page(key) in wanted)
        return list(extras)

    async def find_tails(self, firsts: Collection[BlockKey]) -> list[BlockKey]:
        """Return the keys of the sliding-window and recurrent-state blocks to evict together with the KV blocks ``firsts``.

        A hybrid model stores such blocks for the end of each prefix. The result has those in memory that no remaining prefix
        needs.

        They are not always descendants of ``firsts`` in the prefix tree, because the overlapping sliding windows of a short and a
        long prefix share blocks.
        """
        tails = self._pool.tree.tails
        if not firsts or not tails:
            return []
        evicted = {key: tail async for key in self.walk_down(firsts) if (tail := tails.get(key))}
        candidates = set[BlockKey]()
        for tail in evicted.values():
            candidates.update(tail)
            await self._pause_if_due(len(tail))
        needed = set[BlockKey]()
        for boundary in list(tails) if evicted else ():
            tail = () if boundary in evicted else tails.get(boundary, ())
            needed.update(candidates.intersection(tail))
            await self._pause_if_due(1 + len(tail) // _DEPTH_INTERVAL)
        return [key for tail in evicted.values() for key in takewhile(lambda key: key not in needed, reversed(tail))]

    async def walk_down(self, firsts: Iterable[BlockKey]) -> AsyncIterator[BlockKey]:
        """Yield ``firsts``, whether or not they are stored, and their descendants. Each comes once, after its descendants."""
        visited = create_key_map()  # Engines choose the keys, so parent links may form a cycle.
        pending = list(firsts)
        path: list[tuple[BlockKey, int]] = []  # The keys that wait for their descendants, and how many others were then pending.
        while pending or path:
            if path and path[-1][1] == len(pending):
                yield path.pop()[0]
            elif (key := pending.pop()) not in visited:
                visited.put(key)
                path.append((key, len(pending)))
                pending += await self._list_children(key)
            await self._pause_if_due()

    async def scan_heads(self, marker: bytes) -> AsyncIterator[list[BlockKey]]:
        """List the byte strings (values) that a tenant's clients have stored, by yielding batches of their first blocks' keys.

        A key appears twice if its block is both in memory and on disk.

        Args:
            marker: The bytes within a key that identify the tenant.
        """
        async for keys in pace(self._pool.scan_roots(), _ROOT_SCANS_AT_ONCE):
            yield select_marked(keys, marker)
        if len(marker) == MARKER_BYTES and self._disk is not _NO_DISK:
            async for slots in self._scan(KeyPattern.marked_by(lambda key: mark_head(key, marker))):
                yield list_keys(self._disk.slots.rows[select_roots(self._disk, slots)])

    async def list_prompts(self, wanted: ListPrompts, now: float) -> StoredPrompts:
        """List the stored prefixes that match ``wanted``.

        Finding a prefix's length walks all its blocks, so that is done only for the returned prefixes, unless the request filters
        by key or sorts by size.
        """
        max_prompts = min(wanted.most or _DEFAULT_PROMPTS, _MAX_PROMPTS)
        if wanted.keys:
            ends = [key for key in dict.fromkeys(wanted.keys) if self.get(key)]
        else:
            ends = await self._select_ends(wanted, max_prompts + _NUM_SPARE_ENDS)
        ranks: dict[BlockKey, _Rank] = {}
        for key in ends:
            await self._pause_if_due()
            if (end := self.get(key)) is None:
                continue
            if self._num_measured_on_disk > _MAX_MEASURED_BLOCKS and not isinstance(end, Block) and not wanted.keys:
                self._num_unranked += 1
                continue
            size = await self._measure(key) if wanted.key or wanted.order == "size" else 0
            if not math.isnan(size):
                ranks[key] = _rank(end, wanted.order, size)
        listed = []
        total = len(ranks) + self._num_unranked
        for key in sorted(ranks, key=ranks.__getitem__, reverse=True):
            if math.isnan(depth := await self._measure(key)) or (current := self.get(key)) is None:
                total -= 1
                continue
            listed.append(prompts.describe_prefix(key, current, int(depth), now, self._count_children(key)))
            if len(listed) == max_prompts:
                break
            await self._pause_if_due()
        return StoredPrompts(tuple(listed), total)

    async def _select_ends(self, wanted: ListPrompts, max_ends: int) -> list[BlockKey]:
        """Return the last key of the ``max_ends`` best prefixes that pass the filters of ``wanted``.

        The length of a prefix in memory is estimated from its last block's position. That of a prefix on disk is unknown, so
        those are all returned if the listing is sorted by size.
        """
        best: list[tuple[_Rank, int, BlockKey]] = []  # a min-heap
        unmeasured: list[BlockKey] = []
        found = create_key_map()
        async for candidate in self._scan_candidates(wanted, max_ends):
            key = self._skip_tail(candidate)
            if key is None or key in found or not (end := self.get(key)) or not _passes(end, wanted):
                continue
            num_children = self._count_children(key)
            if num_children and not (wanted.shared and (num_children > 1 or key in self._pool.pinned)):
                continue
            found.put(key)
            if wanted.order == "size" and not isinstance(end, Block):
                unmeasured.append(key)
                continue
            rank = _rank(end, wanted.order, end.place if isinstance(end, Block) else 0)
            heapq.heappush(best, (rank, -len(found), key))
            if len(best) > max_ends:
                heapq.heappop(best)
                self._num_unranked += 1
        return [key for *_, key in sorted(best, reverse=True)] + unmeasured

    async def _scan_candidates(self, wanted: ListPrompts, max_ends: int) -> AsyncIterator[BlockKey]:
        """Yield keys that may end a prefix of the listing ``wanted``. Some come twice."""
        pool = self._pool
        if wanted.key:
            num_visited = 0
            async for key in self.walk_down(await self._search(wanted.key)):
                if not is_tail(key):
                    yield key
                num_visited += 1
                if num_visited == _MAX_MEASURED_BLOCKS:
                    break
            return
        batches = await self._select_leaves(wanted, max_ends)
        if wanted.shared:
            pinned = [key for key in pool.pinned if pool.num_children.get(key, 0)]  # The others are leaves.
            batches = itertools.chain(batches, pool.tree.scan_forks(), [pinned])
        async for keys in pace(batches):
            for key in keys:
                yield key
                await self._pause_if_due()
        for key in await self._list_disk_ends(wanted):
            if not self._is_leaf_in_memory(key):  # Those have been yielded or counted.
                yield key
            await self._pause_if_due()

    async def _select_leaves(self, wanted: ListPrompts, max_leaves: int) -> Iterable[list[BlockKey]]:
        """Return batches with the keys of the best leaves in memory, and count the others. A store can have millions."""
        tree = self._pool.tree
        if tree.tails:  # A hybrid model's leaves say nothing about the rank of their prefixes.
            return tree.scan_ends(with_forks=False)
        best = BestLeaves(tree.core, wanted, max_leaves)
        async for leaves in pace(tree.scan_leaves()):
            best.add(leaves)
        self._num_unranked += best.num_dropped
        return [best.list_keys()]

    def _is_leaf_in_memory(self, key: BlockKey) -> bool:
        return key in self._memory and not self._pool.num_children.get(key, 0)

    async def _list_disk_ends(self, wanted: ListPrompts) -> list[BlockKey]:
        """Return the keys of the blocks on disk that may be the last block of a cached prompt, for a listing of prompts.

        The newest come first.
        """
        disk = self._disk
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
        keys = []
        for key, parent, is_child in zip(list_keys(rows), list_keys(rows, PARENT), has_parent(rows).tolist(), strict=True):
            keys.append(key)
            if is_child and (wanted.shared or is_tail(key)):
                keys.append(parent)
        return keys

    async def _search(self, digits: str) -> set[BlockKey]:
        """Return the keys of the stored KV blocks that start with the hex ``digits``. It stops at about _MAX_DISK_ENDS."""
        if full := prompts.parse_key(digits):
            return {full} if self.get(full) and not is_tail(full) else set()
        found = set[BlockKey]()
        for scan in (pace(self._pool.scan_keys()), self._scan_digits(digits)):
            async for keys in scan:
                found.update(key for key in keys if key.hex().startswith(digits) and not is_tail(key))
                if len(found) > _MAX_DISK_ENDS:
                    return found
        return found

    async def _list_children(self, key: BlockKey) -> list[BlockKey]:
        """Return the keys of a block's children. One that is both in memory and on disk appears twice."""
        children = self._disk.list_children(key) if self._disk else []
        for block in list(self._pool.tree.get_children(key)):
            if child := block.key:
                children.append(child)
            await self._pause_if_due()
        return children

    async def _pause_if_due(self, num_blocks: int = 1) -> None:
        """Count visited blocks, and yield to the event loop after every _SLICE of them."""
        self._num_unpaused += num_blocks
        if self._num_unpaused >= _SLICE:
            self._num_unpaused = 0
            await asyncio.sleep(0)

    async def _scan(self, pattern: KeyPattern | None = None) -> AsyncIterator[Slots]:
        """Yield the numbers of the occupied disk slots in chunks, limited to keys that match ``pattern`` if it is given."""
        async for slots in pace(map(self._disk.slots.list_used, self._disk.slots.list_chunks())):
            yield slots if pattern is None else pattern.select(self._disk, slots)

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
        """Return the number of KV blocks, in memory or on disk, that directly follow the block ``key``. Many are estimated."""
        on_disk = self._disk.num_children.get(key, 0) - self._disk.num_tails.get(key, 0) if self._disk else 0
        if (in_memory := self._pool.num_children.get(key, 0)) > _MAX_EXAMINED_BRANCHES:
            return max(on_disk, in_memory)
        extensions = prompts.list_extensions(self._pool, key) if in_memory else ()
        return on_disk + sum(child not in self._disk for child in extensions)

    async def _measure(self, last: BlockKey) -> float:
        """Return the length in blocks of the prefix whose last block key is ``last``, or NaN if any block is missing."""
        distances: dict[BlockKey, int] = {}  # How many blocks follow each visited key, up to ``last``.
        length = 0
        key: BlockKey | None = last
        while key is not None and key not in self._depths and key not in distances:
            distances[key] = length
            if key in self._memory and (links := list(self._pool.tree.list_links((key,)))):
                length += len(links)
                key = links[0][1]
                await self._pause_if_due(1 + len(links) // 16)  # These are found in one call, which is that much faster.
            elif record := self._disk.get(key):
                self._num_measured_on_disk += 1
                length += 1
                key = record.parent
                await self._pause_if_due()
        depth = length + (0 if key is None else self._depths.get(key, math.nan))
        for visited, distance in islice(distances.items(), _DEPTH_INTERVAL - 1, None, _DEPTH_INTERVAL):
            self._depths[visited] = depth - distance
        return depth


def _identify_page(key: BlockKey) -> BlockKey:
    """Return a key that is the same for an SGLang page and for its extra blocks."""
    return BlockKey(get_page_id(key).ljust(KEY_BYTES, b"\0"))


def _rank(end: Entry, order: str, size: float) -> _Rank:
    score = 0.0
    if order == "size":
        score = size
    elif order == "hits" and isinstance(end, Block):
        score = end.hits
    group, age = prompts.rank_by_recency(end)
    return score, -group, -age


def _passes(end: Entry, wanted: ListPrompts) -> bool:
    if not isinstance(end, Block):
        return wanted.tenant is None and not wanted.pinned_only
    return wanted.tenant in (None, get_tenant(end.namespace)) and (end.pin is not None or not wanted.pinned_only)
