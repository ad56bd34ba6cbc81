"""The prefix cache of a block pool: lookup by key, eviction, and protection from eviction.

A block that has a key (its prefix hash) is *stored*. A stored block that no request or transfer is using is *cached*. It can be
evicted unless an operator has forbidden that with a hard pin.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from itertools import islice
from operator import attrgetter

from kvferry.errors import InternalError, OutOfBlocksError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.holds import Block, Hold, check_invariant
from kvferry.kvstore.pool import chains
from kvferry.kvstore.pool.journal import Changes, Removal, Stored
from kvferry.kvstore.pool.prediction import HitPredictor
from kvferry.kvstore.pool.prefixes import Prefix, Prefixes
from kvferry.kvstore.pool.retention import MAX_RETAINED_FRACTION, Retained
from kvferry.kvstore.pool.tree import Tree
from kvferry.types import BlockState, Pin

__all__ = ["Cache"]

MAX_PREFIXES = 256
_MAX_USES = 3
# At most this fraction of the pool may be hard-pinned, which means that it is never evicted. The remainder can still serve
# requests, at lower concurrency.
_MAX_HARD_PIN_FRACTION = 0.5
# Hot loops use this module-level alias of an enum member, because looking it up on its class would double an iteration's cost.
_FREE = BlockState.FREE


class Cache:
    """The prefix cache of a pool with ``blocks`` blocks. The pool itself tracks which requests are using each block."""

    def __init__(self, blocks: int, policy: Policy) -> None:
        self._size = blocks
        self._policy = policy
        self.predictor = HitPredictor(blocks, policy)
        self.tree = Tree(policy.follow_store)
        self._stored = self.tree.stored
        self._prefixes = Prefixes(self._stored, blocks)
        self.retained = Retained()
        """The unpinned cached blocks that a request has asked to keep until a time that has not come yet."""
        # The pinned blocks that no request or transfer is using, grouped into soft pins (evicted last) and hard pins (never
        # evicted).
        self._pinned: dict[Pin, OrderedDict[Block, None]] = {pin: OrderedDict() for pin in Pin}
        self._hard_pins = 0
        self.pinned: set[BlockKey] = set()
        """The last key of each pinned prefix."""
        # The keys of each pinned tail (a hybrid model's window or state), by the last key of its prefix.
        self._pinned_tails: dict[BlockKey, tuple[BlockKey, ...]] = {}
        self._journal = self.tree.journal
        self._sequence = 0

    def __len__(self) -> int:
        """Return the number of cached blocks."""
        return len(self._policy) + len(self.retained) + sum(map(len, self._pinned.values()))

    @property
    def stored(self) -> Mapping[BlockKey, Block]:
        """All stored blocks, by key."""
        return self._stored

    @property
    def num_children(self) -> Mapping[BlockKey, int]:
        """Number of stored children of each key that has any."""
        return self.tree.num_children

    @property
    def kept(self) -> int:
        """Number of cached blocks that a hard pin protects from eviction."""
        return len(self._pinned[Pin.HARD])

    @property
    def num_protected(self) -> int:
        """Number of cached blocks that are protected from eviction, by a pin or because a request asked to keep them."""
        return len(self) - len(self._policy)

    def resize(self, num_blocks: int) -> None:
        """Derive the limits and predictions from ``num_blocks`` usable blocks, which are at most those given at the start."""
        self._size = num_blocks
        self.predictor.resize(num_blocks)

    def get(self, key: BlockKey) -> Block | None:
        """Return the block stored under ``key``, or None."""
        return self._stored.get(key)

    def prefix(self, keys: Iterable[BlockKey]) -> list[Block]:
        """Return the blocks of the longest stored prefix of ``keys``."""
        return list(self.find_prefix(keys).blocks)

    def find_prefix(self, keys: Iterable[BlockKey]) -> Prefix:
        """Return the longest stored prefix of ``keys``. Asking again for the same tuple is O(1) until the cache changes."""
        return self._prefixes.find(keys, self._journal.position)

    def store(self, block: Block, key: BlockKey, parent: BlockKey | None, place: int) -> None:
        """Publish a block in the prefix cache under ``key``, unless another block has that key.

        The block must still be held by an owner, such as a request. ``place`` is its index in that owner's block list.
        """
        self.tree.add([(block, key, parent, place)])

    def use(self, blocks: Collection[Block], *, counts: bool = True) -> None:
        """Take blocks out of the eviction queues because a request is acquiring them. If ``counts`` is true, count a hit on each.

        Call this before changing the blocks' state, because only blocks whose state is still FREE are dequeued.
        """
        self.dequeue([block for block in blocks if block.state is _FREE])
        if counts:
            self.count_hits(blocks)

    def dequeue(self, blocks: Sequence[Block]) -> None:
        """Remove cached blocks from their eviction queues.

        Ordinary blocks, pinned blocks and blocks with a retention period are queued separately.
        """
        if not self.num_protected:
            self._policy.remove(blocks)
            return
        plain = []
        retained = []
        for block in blocks:
            if block.pin is not None:
                del self._pinned[block.pin][block]
            elif block.retained_until:
                retained.append(block)
            else:
                plain.append(block)
        self.retained.remove(retained)
        self._policy.remove(plain)

    def count_hits(self, blocks: Iterable[Block]) -> None:
        """Count a cache hit on each of ``blocks``, which must already have been taken out of the eviction queues."""
        for block in blocks:
            block.hits += 1
            if block.uses < _MAX_USES:
                block.uses += 1

    def store_copied(self, copy: Block, hold: Hold, place: int) -> None:
        """Publish the duplicate block ``copy`` in the prefix cache if the original has been evicted.

        Duplicates arise when two requests compute the same block, because only the first is published. Call this for a prefix's
        blocks in token order.

        Args:
            hold: The blocks and keys of the request that computed ``copy``.
            place: The index of ``copy`` among those blocks.
        """
        key = hold.keys[place]
        if key is not None:
            self.store(copy, key, hold.parent(place), place)

    def use_copied(self, copy: Block, hold: Hold, place: int, let_go: dict[Block, None]) -> None:
        """When a request releases the duplicate block ``copy``, count a cache hit on the cached block with the same KV.

        Duplicates arise when two requests compute the same block, because the prefix cache keeps only the first. No hit is
        counted if ``copy`` has since become the cached block.

        Args:
            hold: The record of the request's blocks.
            place: The index of ``copy`` among those blocks.
            let_go: The blocks that the caller will put back in the eviction queues as recently used. The cached block is moved
                here from those queues, unless it is in use.
        """
        keys = hold.keys
        key = keys[place]
        if key is None:
            return
        block = self._stored[key]
        if block is not copy and block not in let_go:
            self.use((block,))
            if block.state is BlockState.FREE:
                let_go[block] = None
        child = keys[place + 1] if place + 1 < len(keys) else None
        if child is not None:
            block.uses = max(block.uses, self._stored[child].uses)
            block.retained_until = max(block.retained_until, self._stored[child].retained_until)
            if block.pin is None and self._stored[child].pin is not None:
                # The next block of the prefix is pinned, so this one must be too. It lost its pin when it was evicted and then
                # recomputed. That pin must have been soft (evict last), because hard-pinned blocks are never evicted.
                block.pin = Pin.SOFT

    def add_released(self, blocks: Collection[Block], now: float) -> None:
        """Mark released blocks as cached. ``blocks`` must list children before parents."""
        if not blocks:
            return
        self._sequence = sequence = self._sequence + 1
        plain = []
        retained = []
        for block in blocks:
            block.let_go = sequence
            if block.pin is not None:
                self._pinned[block.pin][block] = None
            elif not block.retained_until:
                plain.append(block)
            elif block.retained_until > now:
                retained.append(block)
            else:
                block.retained_until = 0.0
                plain.append(block)
        self.retained.add(retained)
        if len(plain) < len(blocks):
            self.predictor.forget(block.key for block in blocks if block.pin is not None or block.retained_until)
        self._make_evictable(plain, now)

    def end_retention(self, now: float, exempt: Container[Namespace] | None = None) -> list[Block]:
        """Make blocks evictable again once the time for which a request asked to keep them has passed, and return them.

        If ``exempt`` is given, this also enforces a size limit: all tenants outside ``exempt`` may together keep at most
        MAX_RETAINED_FRACTION of the pool in this way, and their excess blocks become evictable early. Pass the tenants that have
        a quota of their own.
        """
        ended = self.retained.take_expired(now)
        if exempt is not None:
            ended += self.retained.take_excess(int(self._size * MAX_RETAINED_FRACTION), exempt)
        if ended:
            self._make_evictable(ended, now)
        return ended

    def evict(self, count: int, spare: int = 0) -> list[Block]:
        """Evict and return ``count`` cached blocks, plus up to ``spare`` optional ones.

        Blocks that a soft pin or a retention period protects are evicted only if they are needed to reach ``count``.
        """
        evicted = self._policy.evict(count + spare)
        evicted += self.retained.take_first(count - len(evicted))
        soft = self._pinned[Pin.SOFT]
        evicted += [soft.popitem(last=False)[0] for _ in range(min(count - len(evicted), len(soft)))]
        if len(evicted) < count:
            raise InternalError(f"cannot evict {count} cached blocks", why=f"only {len(evicted)} are evictable")
        return self._remove(evicted)

    def expire(self, now: float) -> list[Block]:
        """Evict and return the cached blocks whose TTL has passed."""
        return self._remove(self._policy.expire(now), Removal.EXPIRED)

    def next_expiry(self) -> float | None:
        """Return the next time at which a cached block expires, or None."""
        return self._policy.next_expiry()

    def pin(self, keys: Collection[BlockKey], pin: Pin, now: float) -> int:
        """Pin the stored blocks among ``keys`` and their ancestors against eviction, and return how many blocks that covers.

        A hybrid model's sliding windows and recurrent states at ``keys`` are pinned too.
        """
        wanted = chains.find_with_ancestors(self._stored, keys, whole=True)
        ends = [key for key in keys if key in wanted]
        tails = {key: self.tree.tails[key] for key in ends if key in self.tree.tails}
        wanted |= chains.find_with_ancestors(self._stored, (key for tail in tails.values() for key in tail))
        changed = [block for block in reversed(wanted.values()) if block.pin is not Pin.HARD]
        if pin is Pin.HARD:
            require_room_for_pins(len(changed), self._hard_pins, self._size)
            self._hard_pins += len(changed)
        self.pinned.update(ends)
        self._pinned_tails |= tails
        self._set_pin(changed, pin, now)
        return len(wanted)

    def unpin_prefix(self, last: BlockKey, now: float) -> list[Block]:
        """Unpin the prefix that ends at ``last``, including a hybrid model's window or state there.

        Blocks that other pinned prefixes need stay pinned. Returns the unpinned blocks, children first.
        """
        tail = self._pinned_tails.get(last, ())
        self._forget_pins((last,))
        needed = self.pinned.union(*self._pinned_tails.values())
        found = dict[Block, None]()
        for first in (*reversed(tail), last):
            block = self._stored.get(first)
            while block and block.key and block.pin and block not in found and block.key not in needed:
                if any(child.pin and child not in found for child in self.tree.get_children(block.key)):
                    break
                found[block] = None
                block = self._stored.get(block.parent) if block.parent else None
        return self._clear_pins(list(found), now)

    def unpin(self, keys: Collection[BlockKey], now: float) -> list[Block]:
        """Unpin ``keys`` and their descendants. Returns the blocks that had a pin, children before parents."""
        found = self.tree.find_descendants(keys)
        self._forget_pins(found)
        return self._clear_pins([block for block in reversed(found.values()) if block.pin is not None], now)

    def evict_from(self, keys: Collection[BlockKey], why: Removal = Removal.ASKED) -> list[Block]:
        """Evict and return the unused blocks among ``keys`` and their descendants in the prefix tree.

        Blocks with a hard pin, which forbids eviction, are kept.
        """
        found = self.tree.find_descendants(keys).values()
        evicted = [block for block in reversed(found) if block.state is BlockState.FREE and block.pin is not Pin.HARD]
        self.dequeue(evicted)
        return self._remove(evicted, why)

    def unlink(self, blocks: list[Block]) -> None:
        """Remove blocks that are still in use from the prefix cache, so that lookups no longer find them.

        They are freed when their owners release them. ``blocks`` must list children before parents.
        """
        self._remove(blocks, Removal.ASKED)

    def evict_over_quota(self, blocks: list[Block]) -> list[Block]:
        """Evict ``blocks``, which exceed their tenant's quota, and the cached blocks that extend their prefixes. Return them all.

        The latter are usually in ``blocks`` already. They can be missing if they were received from a peer, because such blocks
        count toward no quota until a request uses them.
        """
        keys = {block.key for block in blocks if block.key is not None}
        if sum(map(len, map(self.tree.get_children, keys))) > sum(block.parent in keys for block in blocks):
            return self.evict_from(keys, Removal.QUOTA)
        self.dequeue(blocks)
        return self._remove(blocks, Removal.QUOTA)

    def evict_retained(self, count: int, tenant: Namespace) -> list[Block]:
        """Evict and return up to ``count`` blocks that a tenant asked to keep until a deadline, to enforce its quota.

        The blocks with the earliest deadlines go first.
        """
        return self._remove(self.retained.take_first(count, tenant), Removal.QUOTA)

    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> list[Block]:
        """Evict and return exactly ``count`` blocks that ``may_go`` accepts, or none if there are too few."""
        leaves = sorted(self.tree.leaves, key=attrgetter("let_go"))
        found = list(islice(chains.walk_evictable(self._stored, self.num_children, may_go, leaves), count))
        if len(found) < count:
            return []
        self.dequeue(found)
        return self._remove(found)

    def prompts(self, known: Container[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]:
        """Return the block keys of the most recently used cached prefixes, except those whose last key is in ``known``."""
        ends: dict[Block, None] = {}
        for leaf in self.tree.leaves:
            block: Block | None = leaf
            # The result must leave out the blocks that requests are using, so shorten the prefix until it ends at an idle block.
            while block is not None and block not in ends:
                ends[block] = None
                block = self._stored.get(block.parent) if block.parent and block.state is not _FREE else None
        leaves = [
            block
            for block in ends
            if block.state is _FREE
            and block.key
            and block.key not in known
            and not any(child.state is _FREE for child in self.tree.get_children(block.key))
        ]
        leaves.sort(key=attrgetter("let_go"), reverse=True)
        return tuple(islice(filter(None, (chains.prompt(self._stored, block) for block in leaves)), MAX_PREFIXES))

    @property
    def position(self) -> int:
        """The position that the next event will have in the pool's log of stored and evicted blocks (the journal)."""
        return self._journal.position

    def changes(self, position: int) -> Changes:
        """Return the events since ``position``, or a full snapshot if the journal no longer has them."""
        changes = self._journal.since(position)
        if changes is not None:
            return changes
        listed = chains.find_with_ancestors(self._stored, self._stored)
        events = tuple(Stored(key, block.parent) for key, block in listed.items())
        return Changes(self._journal.position, events, is_snapshot=True)

    def check_invariants(self, blocks: Sequence[Block]) -> None:
        """Raise AssertionError if the cache is inconsistent with the pool's ``blocks``. O(blocks)."""
        keyed = [block for block in blocks if block.key is not None]
        pinned = [block for block in keyed if block.pin is not None]
        cached = len([block for block in keyed if block.state is BlockState.FREE])
        self.tree.check_invariants(keyed)
        self._prefixes.check_invariants()
        for pin, queue in self._pinned.items():
            expected = {block for block in pinned if block.pin is pin and block.state is BlockState.FREE}
            check_invariant(queue.keys() == expected, "each pin queue must hold the cached blocks with that pin")
            cached -= len(expected)
        retained = [block for block in keyed if block.retained_until and block.pin is None and block.state is _FREE]
        check_invariant(
            len(retained) == len(self.retained) and all(map(self.retained.__contains__, retained)), "retention must match"
        )
        check_invariant(len(self._policy) == cached - len(retained), "the eviction policy must track all other cached blocks")
        check_invariant(
            self._hard_pins == sum(block.pin is Pin.HARD for block in pinned), "the hard pin count must match the blocks"
        )
        rest = [block for block in blocks if block.key is None and (block.pin is not None or block.uses or block.retained_until)]
        check_invariant(not rest, "only stored blocks may have a pin or a hit count")
        leaves = [self._stored.get(key) for key in self.pinned]
        check_invariant(
            all(end is not None and end.pin is not None for end in leaves), "each pinned prefix must end in a pinned block"
        )

    def _make_evictable(self, blocks: Sequence[Block], now: float) -> None:
        self._policy.add(blocks, now)
        self.predictor.add(blocks, self.num_protected)

    def _remove(self, blocks: list[Block], why: Removal = Removal.NEEDED) -> list[Block]:
        self._prefixes.forget(blocks)
        self._forget_pins(keys := self.tree.remove(blocks, why))
        if why is not Removal.NEEDED:
            self.predictor.forget(keys)
        for block in blocks:
            block.pin = None
            block.uses = 0
            block.hits = 0
            block.may_be_sampled = True
            block.acquired_at = 0.0
            block.retained_until = 0.0
        return blocks

    def _forget_pins(self, keys: Iterable[BlockKey]) -> None:
        if self.pinned:
            for key in self.pinned.intersection(keys):
                self.pinned.remove(key)
                self._pinned_tails.pop(key, None)

    def _clear_pins(self, blocks: list[Block], now: float) -> list[Block]:
        self._hard_pins -= sum(block.pin is Pin.HARD for block in blocks)
        self._set_pin(blocks, None, now)
        return blocks

    def _set_pin(self, blocks: Sequence[Block], pin: Pin | None, now: float) -> None:
        """Set the eviction protection of ``blocks`` to ``pin``. A prefix's blocks must be listed from last to first."""
        cached = [block for block in blocks if block.state is BlockState.FREE]
        self.dequeue(cached)
        for block in blocks:
            block.pin = pin
        self.add_released(cached, now)


def require_room_for_pins(more: int, num_pinned: int, num_blocks: int) -> None:
    """Raise OutOfBlocksError if hard-pinning ``more`` blocks, beside the ``num_pinned`` ones, would pin over half of the pool."""
    limit = int(num_blocks * _MAX_HARD_PIN_FRACTION)
    if num_pinned + more > limit:
        raise OutOfBlocksError(
            f"cannot hard-pin {more} more blocks",
            why=f"{num_pinned} of {num_blocks} are hard-pinned, and the limit is {limit} to leave room for requests",
            hint="Unpin other prefixes, or use soft pins.",
        )
