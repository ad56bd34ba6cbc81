"""A pool's blocks as Python objects, for custom eviction policies and for installations without the native core."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import compress, islice

from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.holds import Block, Hold, check
from kvferry.kvstore.pool.cache import Cache
from kvferry.kvstore.pool.free_runs import FreeRuns
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.table import BlockTable
from kvferry.node import BlockRange, ranges_of
from kvferry.types import BlockId, BlockState, OwnerId, Pin, PoolCounts


class ObjectTable(BlockTable):
    """A block table that keeps a Python object for each block, at about 1 KB each. It has none until it grows."""

    def __init__(self, num_blocks: int, policy: Policy) -> None:
        self.slots: list[Block] = []
        self._counts: Counter[BlockState] = Counter()
        self._empty = FreeRuns(0)
        self._is_written = bytearray(num_blocks)  # Whether each block has been allocated since it was last zeroed.
        self._cache = Cache(num_blocks, policy)
        self.predictor = self._cache.predictor
        self.tree = self._cache.tree
        self.pinned = self._cache.pinned

    def grow(self, num_usable: int) -> None:
        added = range(len(self.slots), num_usable)
        self.slots += [Block(BlockId(block)) for block in added]
        self._counts[BlockState.FREE] += len(added)
        self._empty.grow(num_usable)
        self._cache.resize(num_usable)

    def counts(self) -> PoolCounts:
        return PoolCounts(
            free=self._counts[BlockState.FREE],
            owned=self._counts[BlockState.OWNED],
            leased=self._counts[BlockState.LEASED],
            quarantined=self._counts[BlockState.QUARANTINED],
            cached=len(self._cache),
        )

    def count_available(self) -> int:
        return self._counts[BlockState.FREE] - self._cache.kept

    def count_kept(self) -> int:
        return self._cache.kept

    def count_protected(self) -> int:
        return self._cache.num_protected

    def count_touched(self) -> int:
        return self._is_written.rfind(True) + 1

    def count_retained(self) -> int:
        return len(self._cache.retained)

    def count_idle(self, step: int, now: float, seconds: float) -> int:
        blocks = self.tree.stored.values() if step == 1 else self.slots[::step]
        return sum(block.is_idle(now, seconds, self.quotas.limits) for block in blocks)

    def count_prefix(self, keys: tuple[BlockKey, ...]) -> int:
        return len(self._cache.find_prefix(keys).ids)

    def find_prefix(self, keys: tuple[BlockKey, ...]) -> Sequence[BlockId] | None:
        found = self._cache.find_prefix(keys)
        return found.ids if found.is_distinct else None

    def select_sampled(self, keys: tuple[BlockKey, ...]) -> list[BlockKey]:
        return self.predictor.select_sampled(keys, self._cache.find_prefix(keys).blocks)

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        return tuple(None if entry is None else entry.id for entry in map(self._cache.get, keys))

    def list_keys(
        self, start: int, count: int, tenant: Namespace | None = None, after: float = -math.inf, until: float = math.inf
    ) -> list[BlockKey]:
        blocks = [block for block in self.slots[start : start + count] if after < block.stored_at <= until]
        return [key for block in blocks if (key := block.key) and (tenant is None or tenant == get_tenant(block.namespace))]

    def list_roots(self, start: int, count: int) -> list[BlockKey]:
        return [key for block in self.slots[start : start + count] if (key := block.key) and block.parent is None]

    def list_deepest(self, keys: Collection[BlockKey], max_cached: int) -> list[BlockKey]:
        deepest = []
        num_cached = 0
        for key, block in reversed(self.tree.find_descendants(keys).items()):
            if num_cached == max_cached:
                break
            deepest.append(key)
            num_cached += not block.holders
        return deepest

    def list_tenants(self, after: Namespace | None, max_tenants: int) -> list[Namespace]:
        later = [tenant for tenant in self.quotas.list_tenants() if after is None or tenant > after]
        return sorted(later)[:max_tenants]

    def list_unzeroed(self, start: int, max_blocks: int) -> list[BlockId]:
        written = compress(self.slots[start:], self._is_written[start:])
        return list(islice((block.id for block in written if block.key is None), max_blocks))

    def mark_zeroed(self, blocks: Sequence[BlockId]) -> None:
        for block in blocks:
            if self._empty.has((block,)):
                self._is_written[block] = False

    def list_ranges(self, blocks: Sequence[BlockId]) -> tuple[BlockRange, ...]:
        return ranges_of((block, self.slots[block].state) for block in blocks)

    def list_prompts(self, known: Container[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]:
        return self._cache.prompts(known)

    def share(self, blocks: Sequence[BlockId], num_held: int, namespace: Namespace, *, counts: bool) -> None:
        entries = list(map(self.slots.__getitem__, blocks))
        self._add_reader(entries[num_held:])
        if counts:
            self._cache.count_hits(entries)
        if namespace:
            self.quotas.claim(namespace, entries)

    def allocate(self, owner: OwnerId, hold: Hold, count: int, num_spare: int) -> list[BlockId]:
        if len(self._empty) < count:
            self._empty.add(self._uncharge(self._cache.evict(count - len(self._empty), num_spare)))
        taken = self._empty.take(count, hold.blocks[-1] if hold.blocks else None)
        self._assign(owner, taken, hold.namespace)
        return taken

    def are_empty(self, blocks: Sequence[BlockId]) -> bool:
        # Skip the per-block check if all blocks are empty. That is usual in a pool that only serves hand-offs and caches nothing.
        return len(self._empty) == len(self.slots) or self._empty.has(blocks)

    def claim(self, owner: OwnerId, blocks: Sequence[BlockId]) -> None:
        self._empty.remove(blocks)
        self._assign(owner, blocks, NO_NAMESPACE)

    def store(
        self,
        blocks: Sequence[BlockId],
        keys: Sequence[BlockKey],
        parents: list[BlockKey | None],
        places: Sequence[int],
        now: float,
    ) -> None:
        entries = [self.slots[block] for block in blocks]
        for entry in entries:
            if entry.key is None:
                entry.stored_at = now
        self.tree.add(zip(entries, keys, parents, places, strict=True))

    def add_quarantined(self, blocks: Sequence[BlockId], change: int) -> None:
        for block in blocks:
            self.slots[block].quarantined += change
            self._update_state(self.slots[block])

    def release(self, hold: Hold, now: float) -> None:
        if not hold.shared and hold.keys.count(None) == len(hold.keys) and not (hold.is_unlinked or hold.is_joint):
            self._free_unsealed(hold)
        else:
            self._return_to_cache(hold, now)

    def pass_time(self, now: float) -> None:
        if self._cache.retained:
            self.quotas.add_released(self._cache.end_retention(now))
        expiry = self._cache.next_expiry()
        if expiry is not None and expiry <= now:
            self._empty.add(self._uncharge(self._cache.expire(now)))

    def next_expiry(self) -> float | None:
        return self._cache.next_expiry()

    def set_quotas(self, quotas: Quotas) -> None:
        self.quotas = quotas

    def enforce_quota(self, namespace: Namespace, more: int) -> None:
        excess = self.quotas.excess(namespace, more)
        if excess:
            self._empty.add(self._uncharge(self._cache.evict_over_quota(excess)))
        if self._cache.retained and (count := self.quotas.count_excess(tenant := get_tenant(namespace), more)):
            self._empty.add(self._uncharge(self._cache.evict_retained(count, tenant)))

    def pin(self, keys: Collection[BlockKey], pin: Pin, now: float) -> int:
        return self._cache.pin(keys, pin, now)

    def unpin(self, keys: Collection[BlockKey], now: float) -> int:
        return self._requeue(self._cache.unpin(keys, now), now)

    def unpin_prefix(self, last: BlockKey, now: float) -> int:
        return self._requeue(self._cache.unpin_prefix(last, now), now)

    def evict(self, keys: Collection[BlockKey], why: Removal) -> int:
        removed = self._cache.evict_from(keys, why)
        self._empty.add(self._uncharge(removed))
        return len(removed)

    def unlink(self, blocks: list[Block]) -> None:
        self._cache.unlink(blocks)

    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> bool:
        removed = self._cache.evict_matching(count, may_go)
        self._empty.add(self._uncharge(removed))
        return len(removed) == count

    def check_invariants(self, holds: dict[OwnerId, Hold]) -> None:
        check(self.slots, holds, self._counts, list(self._empty))
        self._empty.check_invariants()
        self._cache.check_invariants(self.slots)
        self.quotas.check_invariants(self.slots)

    def _assign(self, owner: OwnerId, taken: Sequence[BlockId], namespace: Namespace) -> None:
        """Allocate the free blocks ``taken`` to the request ``owner`` for writing, and charge them to the namespace's quota."""
        owned = BlockState.OWNED
        self.quotas.take(namespace, len(taken))
        self._move_count(len(taken), BlockState.FREE, owned)
        for entry in map(self.slots.__getitem__, taken):
            self._is_written[entry.id] = True
            entry.state = owned
            entry.writer = owner
            entry.holders = 1
            entry.namespace = namespace

    def _add_reader(self, entries: Sequence[Block]) -> None:
        """Add a reader's reference to each of these stored blocks, and take those that were unused out of the eviction queues."""
        leased = BlockState.LEASED
        cached = []
        for entry in entries:
            if not entry.holders:
                entry.holders = 1
                entry.state = leased
                cached.append(entry)
                continue
            entry.holders += 1
            if entry.state is not leased:
                self._update_state(entry)
        self._cache.dequeue(cached)
        self._move_count(len(cached), BlockState.FREE, leased)

    def _remove_reader(self, blocks: Iterable[BlockId], now: float) -> list[Block]:
        """Drop one reader's reference to each of the cached ``blocks``, and return those that are now unreferenced.

        Do not use this for quarantined references, which keep blocks from being reused while a peer may still access them.
        """
        entries = self.slots
        free = BlockState.FREE
        cached = []
        for block in blocks:
            entry = entries[block]
            if entry.holders == 1:
                entry.holders = 0
                entry.state = free
                entry.used_at = now
                cached.append(entry)
                continue
            entry.holders -= 1
            if entry.quarantined or entry.writer is not None:
                self._update_state(entry)
        self._move_count(len(cached), BlockState.LEASED, free)
        return cached

    def _free_unsealed(self, hold: Hold) -> None:
        """Free the blocks of an owner, such as a request, that has none of them in the prefix cache.

        No other owner can be using such blocks, so they all have the same state, and the counts by state are updated in one step.
        """
        entries = self.slots
        free = BlockState.FREE
        if hold.blocks:
            self._move_count(len(hold.blocks), entries[hold.blocks[0]].state, free)
        for block in hold.blocks:
            entry = entries[block]
            entry.state = free
            entry.writer = None
            entry.holders = 0
        self._empty.add(hold.blocks)
        self.quotas.give_back(hold.namespace, len(hold.blocks))

    def _return_to_cache(self, hold: Hold, now: float) -> None:
        """Release the blocks that one caller has acquired (``hold``), so that the cache can evict those no longer in use.

        They are released in reverse order, because the eviction policy expects a prefix's last block first.
        """
        # Leading blocks that were prefix cache hits are still cached, so releasing them only lowers their reference counts. Skip
        # this shortcut if the block list has several writers (is_joint), or if some of its blocks were deleted from the cache
        # while in use (is_unlinked).
        num_stored = 0 if hold.is_joint or hold.is_unlinked else hold.shared
        entries = [self.slots[block] for block in hold.blocks[num_stored:]]
        keys = hold.keys
        free = BlockState.FREE
        leased = BlockState.LEASED
        owned = BlockState.OWNED
        num_leased = 0
        num_owned = 0
        empty: list[BlockId] = []
        cached: dict[Block, None] = {}
        placed = enumerate(entries, num_stored)
        duplicates = {entry: place for place, entry in placed if entry.key is None and keys[place] is not None}
        for entry, place in duplicates.items():
            self._cache.store_copied(entry, hold, place)
        for entry in entries[hold.shared - num_stored :]:
            entry.writer = None
        for entry in reversed(entries):
            if duplicates and entry in duplicates:
                self._cache.use_copied(entry, hold, duplicates[entry], cached)
            entry.holders -= 1
            if entry.holders:
                self._update_state(entry)
                continue
            if entry.state is leased:
                num_leased += 1
            else:
                num_owned += 1
            entry.state = free
            if entry.key is None:
                empty.append(entry.id)
            else:
                entry.used_at = now
                cached[entry] = None
        self._move_count(num_leased, leased, free)
        self._move_count(num_owned, owned, free)
        released = [*cached, *self._remove_reader(reversed(hold.blocks[:num_stored]), now)]
        if hold.retention_seconds:
            stored = self._cache.stored
            deadline = now + hold.retention_seconds
            for entry in map(stored.__getitem__, filter(None, keys)):
                entry.retained_until = max(entry.retained_until, deadline)
        self._empty.add(empty)
        self._cache.add_released(released, now)
        self.quotas.give_back(hold.namespace, len(empty))
        self._requeue(released, now)

    def _requeue(self, blocks: Collection[Block], now: float) -> int:
        """Make released or unpinned ``blocks`` evictable for when their tenant exceeds its quota. Return ``len(blocks)``.

        ``blocks`` must list a prefix's later blocks before its earlier ones. Blocks that requests asked to keep until a deadline
        also become evictable here, if the deadline has passed or they fill too much of the pool.
        """
        self.quotas.add_released(blocks)
        if self._cache.retained:
            self.quotas.add_released(self._cache.end_retention(now, self.quotas.limits))
        return len(blocks)

    def _uncharge(self, blocks: Sequence[Block]) -> list[BlockId]:
        """Remove evicted blocks from their namespaces' usage and return their IDs."""
        self.quotas.uncharge(blocks)
        return [entry.id for entry in blocks]

    def _update_state(self, entry: Block) -> None:
        state = entry.derive_state()
        if state is not entry.state:
            self._move_count(1, entry.state, state)
            entry.state = state

    def _move_count(self, blocks: int, before: BlockState, after: BlockState) -> None:
        self._counts[before] -= blocks
        self._counts[after] += blocks
