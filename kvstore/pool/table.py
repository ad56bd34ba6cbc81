"""Wraps the block table in kvferry's C++ extension.

The list of pinned prefixes stays in Python, with the blocks that hold hybrid models' sliding windows and recurrent states for
them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Literal

from kvferry.errors import OutOfBlocksError
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.hold_steps import HoldState
from kvferry.kvstore.holds import Block, Hold, check_hold, check_invariant
from kvferry.kvstore.native_pool import Match, Table
from kvferry.kvstore.pool import chains
from kvferry.kvstore.pool.journal import Removal, count_max_events
from kvferry.kvstore.pool.prediction import HitPredictor
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.retention import MAX_RETAINED_FRACTION
from kvferry.kvstore.pool.tree import Tree
from kvferry.kvstore.pool.values import CommitDelete, FoundValues, LookupAnswer, LookupQuery, ValueQuery
from kvferry.kvstore.pool.views import PINS, REMOVALS, STATES, Slots
from kvferry.kvstore.value_heads import make_format_error
from kvferry.node import BlockRange
from kvferry.types import BlockId, OwnerId, Pin, PoolCounts

MAX_PREFIXES = 256
# At most this fraction of the pool may be hard-pinned, which means that it is never evicted. The remainder can still serve
# requests, at lower concurrency.
_MAX_HARD_PIN_FRACTION = 0.5
# To bound its run time, evict_matching() looks for victims only in a sample of the oldest cached prefixes. The sample has this
# many prefixes, plus two per block to evict.
_MIN_EXAMINED_LEAVES = 4096
_MAX_LISTED_BLOCKS = 1 << 15  # A listing of prefixes stops once it has this many blocks, to keep the event loop responsive.


class BlockTable:
    """Keeps the state of a pool's blocks in kvferry's C++ extension.

    Its caller, ``BlockPool``, validates all arguments. A method without a docstring here behaves like its counterpart there.

    No block is usable until :meth:`grow` is called. ``holds`` is the pool's live mapping from owners, such as requests, to their
    blocks. It is used to find a block's writer.
    """

    def __init__(self, num_blocks: int, policy: Policy, holds: Mapping[OwnerId, Hold]) -> None:
        self.predictor = HitPredictor(num_blocks, policy)
        self._core = Table(num_blocks, count_max_events(num_blocks), self.predictor.max_hash)
        self._policy = policy
        policy.delegate(self._core)
        self.slots: Slots = Slots(self._core, holds)
        self.tree = Tree(self.slots)
        self.pinned: set[BlockKey] = set()
        self.quotas = Quotas(self._core, {})
        # The keys of each pinned tail (a hybrid model's window or state), by the last key of its prefix.
        self._pinned_tails: dict[BlockKey, tuple[BlockKey, ...]] = {}
        # The result of the latest prefix lookup is cached here. It is valid until any block is stored or removed.
        self._matched_keys: tuple[BlockKey, ...] = ()
        self._matched_at = 0
        self._match = self._core.match(())
        self._matched_blocks: list[BlockId] | None = None
        # The lookups of values that the policy and the predictor have yet to count: that takes longer than answering one.
        self._num_found = 0
        self._sampled: list[BlockKey] = []
        self._missing: list[BlockKey] = []

    def grow(self, num_usable: int) -> None:
        self._core.grow(num_usable)
        self.predictor.resize(num_usable)
        self._core.max_sampled_crc = self.predictor.max_hash

    def counts(self) -> PoolCounts:
        core = self._core
        return PoolCounts(*core.count_states(), cached=core.num_free - core.num_empty)

    def count_available(self) -> int:
        """Return how many blocks can be allocated now: the empty ones, and the unused cached ones that have no hard pin."""
        return self._core.num_free - self._core.num_kept

    def count_kept(self) -> int:
        """Return the number of cached blocks that are pinned so that they are never evicted (``Pin.HARD``)."""
        return self._core.num_kept

    def count_protected(self) -> int:
        """Return how many cached blocks are protected from eviction, by a pin or because a request asked to keep them."""
        return self._core.num_protected

    def count_touched(self) -> int:
        return self._core.num_touched

    def count_retained(self) -> int:
        return self._core.num_retained

    def count_idle(self, step: int, now: float, seconds: float) -> int:
        return self._core.count_idle(step, now, seconds)

    def count_prefix(self, keys: tuple[BlockKey, ...]) -> int:
        return len(self._find_match(keys))

    def find_prefix(self, keys: tuple[BlockKey, ...]) -> Sequence[BlockId] | None:
        """Return the blocks of the longest stored prefix, or None if ``keys`` has duplicates."""
        match = self._find_match(keys)
        if self._matched_blocks is None and self._core.is_distinct(match):
            self._matched_blocks = match.list_blocks()
        return self._matched_blocks

    def join_keys(self, keys: tuple[BlockKey, ...]) -> bytes:
        return self._find_match(keys).join_keys()

    def select_sampled(self, keys: tuple[BlockKey, ...]) -> list[BlockKey]:
        """Return those of ``keys`` that are in the sample from which hit ratios at other pool sizes are predicted."""
        return self._core.select_sampled(self._find_match(keys), keys)

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        return tuple(self._core.find_each(keys))

    def find_values(self, query: ValueQuery) -> FoundValues:
        if (found := self._core.find_values(*query)) is None:
            raise make_format_error()
        return found

    def list_keys(
        self, start: int, count: int, tenant: Namespace | None = None, after: float = -math.inf, until: float = math.inf
    ) -> list[BlockKey]:
        return self._core.list_keys(start, count, tenant, after, until)

    def read_field(self, blocks: Sequence[BlockId], field: Literal["stored_at", "namespace"]) -> list[Any]:
        return list(map(getattr(self._core, f"get_{field}"), blocks))

    def list_roots(self, start: int, count: int) -> list[BlockKey]:
        """Return the keys of the stored blocks without a parent among ``count`` blocks from ``start`` on."""
        return self._core.list_roots(start, count)

    def list_deepest(self, keys: Collection[BlockKey], max_cached: int) -> list[BlockKey]:
        return self._core.list_deepest(keys, max_cached)

    def list_tenants(self, after: Namespace | None, max_tenants: int) -> list[Namespace]:
        return self._core.list_tenants(after, max_tenants)

    def list_unzeroed(self, start: int, max_blocks: int) -> list[BlockId]:
        return self._core.list_unzeroed(start, max_blocks)

    def mark_zeroed(self, blocks: Sequence[BlockId]) -> None:
        self._core.mark_zeroed(blocks)

    def list_ranges(self, blocks: Sequence[BlockId]) -> tuple[BlockRange, ...]:
        """Merge the sorted block IDs ``blocks`` into ranges of consecutive blocks that have the same state."""
        return tuple(BlockRange(first, count, STATES[state]) for first, count, state in self._core.list_ranges(blocks))

    def list_prompts(self, known: Container[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]:
        core = self._core
        max_ends = 4 * MAX_PREFIXES
        while True:
            ends = core.get_keys(core.find_newest_ends(max_ends))
            prefixes = (core.find_ancestors((key,), only_whole=True) for key in ends if key not in known)
            found = []
            num_blocks = 0
            for blocks in filter(None, prefixes):
                found.append(tuple(core.get_keys(blocks)))
                num_blocks += len(found[-1])
                if len(found) == MAX_PREFIXES or num_blocks >= _MAX_LISTED_BLOCKS:
                    return tuple(found)
            if len(ends) < max_ends:
                return tuple(found)
            max_ends *= 4

    def share(self, blocks: Sequence[BlockId], num_held: int, namespace: Namespace, *, counts: bool) -> None:
        """Add one reader's reference to each of the stored ``blocks``, except the first ``num_held``, which it already holds.

        If ``namespace`` is not empty, the blocks count toward its quota from now on.
        """
        self._core.share(
            self._match if blocks is self._matched_blocks else blocks, num_held, counts, namespace, get_tenant(namespace)
        )

    def answer_lookup(self, query: LookupQuery, now: float) -> LookupAnswer | None:
        if (answer := self._core.answer_lookup(*query, now)) is None:
            return None
        num_found, missing, sampled, is_retained = answer
        self._num_found += num_found
        self._sampled += sampled
        self._missing += missing
        if num_found and not is_retained:  # The policy must know an evictable block before the next eviction.
            self._count_lookups(now)
        if self.quotas.limits:
            self.enforce_quota(query[-1], 0)
        return num_found, missing

    def evict_values(self, message: bytes, commit: CommitDelete) -> bool:
        is_evicted = self._core.evict_values(message, commit)
        self._follow_removals()
        return is_evicted

    def allocate(self, owner: OwnerId, hold: Hold, count: int, num_spare: int) -> list[BlockId]:
        """Allocate ``count`` more blocks to ``owner``, if possible directly after its last block in memory.

        If cached blocks must be evicted, up to ``num_spare`` extra ones are evicted too, which reduces fragmentation.

        Contiguous blocks are preferred, because they transfer as one copy. The eviction policy alone chooses the victims, though,
        because choosing them for contiguity would lower the hit rate.
        """
        core = self._core
        if (num_missing := count - core.num_empty) > 0:
            self._policy.prepare_eviction(num_missing + num_spare)
            core.make_room(num_missing, num_spare)
            self._follow_removals()
        return core.allocate(count, hold.blocks[-1] if hold.blocks else -1, hold.namespace, get_tenant(hold.namespace))

    def are_empty(self, blocks: Sequence[BlockId]) -> bool:
        """Return whether all of ``blocks`` are empty, which means neither in use nor in the prefix cache."""
        # Skip the per-block check if all blocks are empty. That is usual in a pool that only serves hand-offs and caches nothing.
        return self._core.num_empty == self._core.size or self._core.are_empty(blocks)

    def claim(self, owner: OwnerId, blocks: Sequence[BlockId]) -> None:
        """Allocate exactly these ``blocks`` to ``owner``, for an engine that chooses block IDs itself. They must be empty."""
        self._core.claim(blocks)

    def store(
        self,
        blocks: Sequence[BlockId],
        keys: Sequence[BlockKey],
        parents: list[BlockKey | None],
        places: Sequence[int],
        now: float,
    ) -> None:
        """Add allocated blocks to the prefix tree under ``keys``, skipping any key that is already cached.

        For each block, ``parents`` has the key of the preceding block, and ``places`` has the block's index in the allocation
        that it belongs to.
        """
        self._core.store(blocks, list(keys), parents, places, self.tree.anchors, now)

    def add_quarantined(self, blocks: Sequence[BlockId], change: int) -> None:
        """Add ``change`` to each block's quarantine count.

        That is the number of requests that have ended, but keep the block from being reused because a peer may still access it.
        """
        self._core.add_quarantined(blocks, change)

    def release(self, hold: Hold, now: float) -> None:
        """Drop ``hold``, the references that one request or transfer has on its blocks.

        The hold must not be quarantined, that is, kept because a peer may still access the blocks. A block that loses its last
        reference stays cached if it has a key, and otherwise becomes empty.
        """
        retained_until = now + hold.retention_seconds if hold.retention_seconds else 0.0
        self._core.release(hold, self.tree.anchors, retained_until, now)
        self._follow_releases(now)
        self._end_retention(now)

    def pass_time(self, now: float) -> None:
        if self._num_found or self._missing:
            self._count_lookups(now)
        self._end_retention(now)
        if self._core.next_expiry() <= now:
            self._core.expire(now)
            self._follow_removals()

    def next_expiry(self) -> float | None:
        """Return the next time at which a cached block expires, or None."""
        expiry = self._core.next_expiry()
        return None if expiry == math.inf else expiry

    def set_quotas(self, limits: Mapping[Namespace, int]) -> None:
        self._core.set_quotas(list(limits))
        self.quotas = Quotas(self._core, limits)

    def enforce_quota(self, namespace: Namespace, more: int) -> None:
        """Evict the namespace's own cached blocks until ``more`` new ones fit within its quota."""
        limits = self.quotas.limits
        if limits and self.quotas.count_excess(tenant := get_tenant(namespace), more):
            self._core.enforce_quota(tenant, limits[tenant] - more)
            self._follow_removals()

    def pin(self, keys: Collection[BlockKey], pin: Pin, now: float) -> int:
        core = self._core
        wanted = dict.fromkeys(core.find_ancestors(keys, only_whole=True))
        ends = [key for key in keys if core.find(key) in wanted]
        tails = {key: self.tree.tails[key] for key in ends if key in self.tree.tails}
        wanted |= dict.fromkeys(core.find_ancestors(chain.from_iterable(tails.values()), only_whole=False))
        hard = PINS.index(Pin.HARD)
        changed = [block for block in reversed(wanted) if core.get_pin(block) != hard]
        if pin is Pin.HARD:
            _require_room_for_pins(len(changed), core.num_hard_pins, core.size)
        core.watch(ends)
        self.pinned.update(ends)
        self._pinned_tails |= tails
        self._set_pin(changed, pin, now)
        return len(wanted)

    def unpin(self, keys: Collection[BlockKey], now: float) -> int:
        found = self._core.find_descendants(keys)
        self._forget_pins(self._core.get_keys(found))
        return self._set_pin(list(filter(self._core.get_pin, reversed(found))), None, now)

    def unpin_prefix(self, last: BlockKey, now: float) -> int:
        tail = self._pinned_tails.get(last, ())
        self._forget_pins((last,))
        needed = self.pinned.union(*self._pinned_tails.values())
        return self._set_pin(self._core.find_unneeded_pins((*reversed(tail), last), needed), None, now)

    def evict(self, keys: Collection[BlockKey], why: Removal) -> int:
        num_evicted = self._core.evict_from(keys, REMOVALS.index(why))
        self._follow_removals()
        return num_evicted

    def unlink(self, blocks: list[Block]) -> None:
        """Remove blocks that are still in use from the prefix cache, so that lookups no longer find them.

        They are freed when their owners release them. ``blocks`` must list children before parents.
        """
        self._remove(blocks, Removal.ASKED)

    def set_used_at(self, blocks: list[BlockId], time: float) -> None:
        self._core.set_used_at(blocks, time)

    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> bool:
        leaves = map(self.slots.__getitem__, self._core.sample_oldest_leaves(_MIN_EXAMINED_LEAVES + 2 * count))
        found = list(islice(chains.walk_evictable(self.tree.stored, self.tree.num_children, may_go, leaves), count))
        if len(found) == count:
            self._remove(found, Removal.NEEDED)
        return len(found) == count

    def check_invariants(self, holds: dict[OwnerId, Hold]) -> None:
        try:
            self._core.check_invariants()
        except RuntimeError as error:
            raise AssertionError(str(error)) from None
        holders = Counter[BlockId]()
        quarantined = Counter[BlockId]()
        writers = Counter[BlockId]()
        for owner, hold in holds.items():
            check_hold(owner, hold)
            holders.update(hold.blocks)
            writers.update(hold.places.keys())
            if hold.state is HoldState.QUARANTINE:
                quarantined.update(hold.blocks)
        expected = {block: (count, quarantined.get(block, 0), writers.get(block, 0)) for block, count in holders.items()}
        check_invariant(self._core.list_held() == expected, "each block's holders and writer must match the holds")
        shared = {block for block, count in holders.items() if count > 1 and count > quarantined[block]}
        shared.difference_update(*(hold.blocks for hold in holds.values() if hold.is_joint))
        check_invariant(
            all(self.slots[block].key is not None for block in shared), "only a joint write may share unsealed blocks"
        )
        stored = self.tree.stored
        check_invariant(
            all(key in stored and stored[key].pin for key in self.pinned), "each pinned prefix must end in a pinned block"
        )
        check_invariant(all(keys[-1] in stored for keys in self.tree.tails.values()), "each tail must end in a stored block")

    def _count_lookups(self, now: float) -> None:
        if self._num_found:
            self._policy.expect_values()
            self._follow_releases(now)
        if self._missing:
            self._sampled += self.select_sampled(tuple(self._missing))
            self._policy.count_value_misses(self._missing)
        self.predictor.count_sampled(self._sampled, self._num_found + len(self._missing), self._num_found, now)
        self._num_found = 0
        self._sampled = []
        self._missing = []

    def _find_match(self, keys: tuple[BlockKey, ...]) -> Match:
        if keys is not self._matched_keys or self._matched_at != self._core.position:
            self._match = self._core.match(keys)
            self._matched_keys = keys
            self._matched_at = self._core.position
            self._matched_blocks = None
        return self._match

    def _remove(self, blocks: Iterable[Block], why: Removal) -> None:
        self._core.remove([block.id for block in blocks], REMOVALS.index(why))
        self._follow_removals()

    def _set_pin(self, blocks: Sequence[BlockId], pin: Pin | None, now: float) -> int:
        self._core.set_pin(blocks, PINS.index(pin), now)
        self._follow_releases(now)
        self._end_retention(now)
        return len(blocks)

    def _forget_pins(self, keys: Iterable[BlockKey]) -> None:
        for key in self.pinned.intersection(keys):
            self.pinned.remove(key)
            self._pinned_tails.pop(key, None)

    def _end_retention(self, now: float) -> None:
        core = self._core
        if num_retained := core.num_retained:
            core.end_retention(now, int(core.size * MAX_RETAINED_FRACTION))
            if core.num_retained != num_retained:
                self._follow_releases(now)

    def _follow_releases(self, now: float) -> None:
        """Report the blocks that the native core has just made evictable to the eviction policy and the hit predictor."""
        self._policy.follow_release(now)
        if protected := self._core.take_unsampled():
            self.predictor.forget(protected)
        if sampled := self._core.take_sampled():
            self.predictor.add_sampled(sampled, self._core.num_protected)

    def _follow_removals(self) -> None:
        if unsampled := self._core.take_unsampled():
            self.predictor.forget(unsampled)
        if watched := self._core.take_removed():
            self._forget_pins(watched)
            self.tree.forget_tails(watched)


def _require_room_for_pins(more: int, num_pinned: int, num_blocks: int) -> None:
    """Raise OutOfBlocksError if hard-pinning ``more`` blocks, beside the ``num_pinned`` ones, would pin over half of the pool."""
    limit = int(num_blocks * _MAX_HARD_PIN_FRACTION)
    if num_pinned + more > limit:
        raise OutOfBlocksError(
            f"cannot hard-pin {more} more blocks",
            why=f"{num_pinned} of {num_blocks} are hard-pinned, and the limit is {limit} to leave room for requests",
            hint="Unpin other prefixes, or use soft pins.",
        )
