"""Tracks which owner holds each block of one arena, and until when. A ``table`` keeps the state of the blocks themselves.

Each block is in exactly one state (invariant I3)::

    free         No owner holds it. If it has a key it is *cached*: lookups find it until it is evicted.
    owned        Only its writer holds it.
    leased       An owner other than its writer holds it for reading.
    quarantined  Only quarantined owners hold it, so a peer may still read or write it (invariant I1).

An owner holds its blocks in token order: a shared read-only prefix, followed by private blocks. The hold either has a deadline or
lasts as long as the attached worker. A *lease* is a read-only hold whose deadline is renewed while the read runs.

Allocation takes empty blocks first, then cached blocks in the eviction policy's order, then retained blocks by deadline, then
soft-pinned blocks. A block is never evicted before its cached descendants (the blocks that extend its prefix), so pinning a block
also pins its ancestors. A namespace at its quota evicts its own cached blocks first.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from types import MappingProxyType

from kvferry.common.protocol.block_tables import to_mask
from kvferry.control import Acquired
from kvferry.errors import InternalError, OutOfBlocksError, ProtocolError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.eviction.s3fifo import S3Fifo
from kvferry.kvstore.hold_steps import HoldEvent, HoldState, follow
from kvferry.kvstore.holds import Block, Hold
from kvferry.kvstore.pool.chains import stored_prefix
from kvferry.kvstore.pool.changes import read_changes, take_snapshot
from kvferry.kvstore.pool.deadlines import Deadlines
from kvferry.kvstore.pool.journal import Changes, Removal
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.table import BlockTable
from kvferry.kvstore.pool.tree import SCAN_BLOCKS, Tree
from kvferry.kvstore.pool.values import CommitDelete, FoundValues, LookupAnswer, LookupQuery, ValueQuery
from kvferry.node import Holding
from kvferry.types import BlockId, OwnerId, Pin, PoolCounts

# Each eviction frees this extra fraction of the pool, so that isolated free blocks can merge into runs. In a long-running full
# pool of 10,000 blocks, a 100-block allocation then spans 15 runs instead of 68.
_EXTRA_EVICTION_FRACTION = 1 / 256
# The limit on blocks that an allocation evicts beyond its need, which bounds its time in a large pool.
_MAX_EXTRA_EVICTIONS = 1024

# A new block is protected from eviction until this fraction of the pool has been evicted, which gives the disk or object tier
# time to copy it. The protection is extended for a write-back tier, because that starts its copies later.
_COPY_WINDOW_FRACTION = 1 / 4

# Lookups of values advance the pool's clock only in steps of this size, at which the policy and the predictor count them.
_MAX_LOOKUP_LAG_SECONDS = 0.005

_NO_HOLD = Hold(0.0, 0, [], {}, [], HoldState.ABSENT)
"""An empty record of held blocks, which is the default when an unknown owner (such as a request) is looked up."""


class BlockPool:
    """Allocates, shares and caches the blocks of one arena. A method that raises leaves the pool unchanged."""

    def __init__(
        self,
        blocks: int,
        policy: Policy | None = None,
        quotas: Mapping[Namespace, int] = MappingProxyType({}),
        *,
        num_usable: int | None = None,
    ) -> None:
        """Create a pool of ``blocks`` blocks. ``policy`` defaults to S3-FIFO, and ``quotas`` are block limits per namespace.

        With ``num_usable``, the pool has only its first blocks, that many, until :meth:`grow` adds more.
        """
        self._capacity = blocks
        self._size = 0
        self._holds: dict[OwnerId, Hold] = {}
        # The blocks that each request has reserved with claim(), as (block IDs, deadline, start time, bit mask of the IDs). To
        # save time, the blocks themselves are marked as reserved only when their state is read. Most reservations end before
        # that.
        self._claims: dict[OwnerId, tuple[Sequence[BlockId], float, float, int]] = {}
        # Bit i is set if claim() has reserved block i, but the per-block state, which is updated lazily, does not show that yet.
        self._claimed = 0
        self._void: set[Hold] = set()  # The holds for which void() has been called.
        self._spare = 0
        self._num_held_back: int | None = None  # The largest argument of spare_for_copies().
        self.policy = S3Fifo(blocks) if policy is None else policy
        self._table = BlockTable(blocks, self.policy, self._holds)
        self._table.set_quotas(quotas)
        self.predictor = self._table.predictor
        self._deadlines: Deadlines[OwnerId] = Deadlines()
        # The latest time that a caller has passed in. Methods without a time argument, such as release(), use it as the current
        # time.
        self._now = 0.0
        self._resize(blocks if num_usable is None else num_usable)

    @property
    def num_usable(self) -> int:
        """The number of blocks that have memory, from block 0 on. All counts, limits and listings describe only these."""
        return self._size

    @property
    def num_touched(self) -> int:
        """A number of leading blocks beyond which none is stored, in use or waiting to be zeroed."""
        self._record_claims()
        return self._table.count_touched()

    def grow(self, num_usable: int) -> None:
        """Make the first ``num_usable`` blocks usable, if they are not yet. Raises InternalError if the pool has fewer."""
        if num_usable > self._size:
            self._resize(num_usable)

    def counts(self) -> PoolCounts:
        """Return the number of blocks in each state. O(1)."""
        counts = self._table.counts()
        num_claimed = self._claimed.bit_count()
        return replace(counts, free=counts.free - num_claimed, owned=counts.owned + num_claimed) if num_claimed else counts

    @property
    def usable(self) -> int:
        """:attr:`num_usable` minus the hard-pinned blocks, which can never be evicted."""
        return self._size - self._table.count_kept()

    @property
    def available(self) -> int:
        """Number of blocks that can be allocated now: those that are empty, or are cached and may be evicted."""
        return self._table.count_available() - self._claimed.bit_count()

    @property
    def num_unprotected(self) -> int:
        """Number of blocks that can be allocated without evicting a pinned one, or one that a request asked to keep."""
        return self.available + self._table.count_kept() - self._table.count_protected()

    @property
    def num_retained(self) -> int:
        """Number of unpinned cached blocks that are protected from eviction because a request asked to keep them for a time."""
        return self._table.count_retained()

    @property
    def tree(self) -> Tree:
        """A live view of the prefix tree: the stored blocks with their parents and children. Do not modify it."""
        return self._table.tree

    @property
    def quotas(self) -> Quotas:
        """The usage and limit of each namespace."""
        self._record_claims()
        return self._table.quotas

    @property
    def pinned(self) -> Collection[BlockKey]:
        """The last key of each pinned prefix. The ancestors of these blocks are pinned as well."""
        return self._table.pinned

    @property
    def slots(self) -> Sequence[Block]:
        """A live, read-only view of the usable blocks' metadata, by block ID.

        Blocks that the engine allocates itself and reserves with :meth:`claim` are an exception: they are recorded lazily, and
        may appear free until this property is read again.
        """
        self._record_claims()
        return self._table.slots

    @property
    def num_children(self) -> Mapping[BlockKey, int]:
        """A live view of the number of stored children of each key that has any."""
        return self.tree.num_children

    def owners(self) -> tuple[OwnerId, ...]:
        """Return the IDs of all users of the pool's blocks, such as requests and transfers.

        This includes those that have ended, but whose blocks stay reserved because a peer may still access them.
        """
        return (*self._holds, *self._claims)

    def blocks_of(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Return the blocks that ``owner``, such as a request, holds, in token order. An unknown owner has none."""
        self._record_claims()
        hold = self._holds.get(owner)
        return tuple(hold.blocks) if hold else ()

    def namespace_of(self, owner: OwnerId) -> Namespace:
        """Return the cache namespace of the blocks that ``owner``, such as a request, holds, or NO_NAMESPACE if it is unknown."""
        hold = self._holds.get(owner)
        return self._table.slots[hold.blocks[0]].namespace if hold else NO_NAMESPACE

    def held_since(self, owner: OwnerId) -> float:
        """Return when ``owner``, such as a request or transfer, acquired its blocks. Raises KeyError if it is unknown."""
        self._record_claims()
        return self._holds[owner].since

    def is_quarantined(self, owner: OwnerId) -> bool:
        """Return whether the blocks reserved under the ID ``owner`` are kept only because a peer may still access them."""
        hold = self._holds.get(owner)
        return hold is not None and hold.state is HoldState.QUARANTINE

    def holdings(self, now: float) -> tuple[Holding, ...]:
        """List the blocks that each user of the pool, such as a request, has reserved, with the reservation's age and time left.

        The cost is linear in the number of reserved blocks.
        """
        self._record_claims()
        return tuple(
            Holding(
                owner=owner,
                blocks=len(hold.blocks),
                held_seconds=now - hold.since,
                remaining_seconds=None if deadline is None else max(0.0, deadline - now),
                ranges=self._table.list_ranges(sorted(hold.blocks)),
            )
            for owner, hold in self._holds.items()
            for deadline in (self._deadlines.get(owner),)
        )

    def pass_time(self, now: float) -> None:
        """Advance the pool's clock to ``now``, end expired retentions, and evict cached blocks whose TTL has passed."""
        self._now = max(self._now, now)
        self.policy.pass_time(self._now)
        self._table.pass_time(self._now)

    def acquire(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        blocks: int,
        deadline: float | None,
        now: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
        replaces: OwnerId | None = None,
    ) -> Acquired:
        """Reserve blocks for a new owner, such as a request: the longest cached prefix of ``keys``, followed by new blocks.

        Args:
            blocks: Total number of blocks, including the cached prefix.
            deadline: When the reservation expires. With None, it lasts while the engine's worker stays attached to the pool.
            counts: Whether the eviction policy counts this as a cache hit. Pass False for background work.
            replaces: An earlier owner whose blocks pass to ``owner``. It is ignored unless all that it holds is a lease (a
                read-only reservation with a deadline) on the first blocks of ``keys``.

        Raises:
            OutOfBlocksError: Too few blocks are free.
            ProtocolError: The owner already holds blocks, ``blocks`` is below 1, or ``keys`` has duplicates.
        """
        state = self._get_initial_state(owner, deadline)
        if blocks < 1:
            raise ProtocolError(f"{owner} requested {blocks} blocks", why="an allocation needs at least one block")
        prefix = self._find_prefix(owner, keys, now)
        if len(prefix) > blocks:
            prefix = prefix[:blocks]
        new = blocks - len(prefix)
        if blocks > self.available:
            entries = map(self._table.slots.__getitem__, prefix)
            num_cached = sum(not entry.holders and entry.pin is not Pin.HARD for entry in entries)
            self._require_free(owner, new + num_cached, blocks)
        hold = self._create_hold(owner, state, prefix, keys, deadline, now, namespace, counts=counts, replaces=replaces)
        self._allocate(owner, hold, new)
        return Acquired(tuple(hold.blocks), len(prefix))

    def join(self, owner: OwnerId, first: OwnerId, now: float) -> None:
        """Let ``owner`` share the blocks that are allocated to ``first``, so that each can write its part of every block.

        Both arguments are IDs under which callers allocate and release blocks.

        Raises:
            ProtocolError: ``owner`` already has blocks, or ``first`` has none.
        """
        state = self._get_initial_state(owner, None)
        theirs = self._step(first, HoldEvent.USED)
        hold = self._create_hold(owner, state, theirs.blocks, (), None, now, NO_NAMESPACE, counts=False)
        hold.keys = list(theirs.keys)
        hold.namespace = theirs.namespace
        hold.is_joint = True
        theirs.is_joint = True
        if theirs in self._void:
            self._void.add(hold)

    def claim(self, owner: OwnerId, blocks: Sequence[BlockId], deadline: float, now: float) -> None:
        """Reserve the given ``blocks`` under the ID ``owner`` until ``deadline``.

        This is for engines that allocate blocks themselves, in which case the pool caches nothing.

        Raises:
            ProtocolError: A block is in use, repeated or out of range, or blocks are already reserved under that ID.
        """
        if owner in self._claims or owner in self._holds:
            # A request that already holds blocks may not claim more. This call serves only to raise the ProtocolError for that
            # case.
            self._get_initial_state(owner, deadline)
        mask = to_mask(blocks, self._size)
        if not blocks or (mask and mask.bit_count() != len(blocks)):
            raise ProtocolError(f"{owner} cannot claim {len(blocks)} blocks", why="the list of blocks is empty or has duplicates")
        if mask is None or mask & self._claimed or not self._table.are_empty(blocks):
            taken = min(block for block in blocks if not self._can_claim(block))
            raise ProtocolError(f"{owner} cannot claim block {taken}", why="the block is in use or outside the pool")
        self._claims[owner] = tuple(blocks), deadline, now, mask
        self._claimed |= mask

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        deadline: float,
        now: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
        extends: bool = False,
    ) -> tuple[BlockId, ...]:
        """Protect the longest cached prefix of ``keys`` from eviction while a caller reads it, and return its blocks.

        On a cache miss, no lease is created.

        Args:
            owner: The ID under which the caller holds the blocks.
            deadline: When the lease expires, unless :meth:`renew` postpones that.
            counts: Whether the eviction policy counts this as a cache hit.
            extends: Whether to grow a lease that ``owner`` may already have on the first blocks of ``keys``.

        Raises:
            ProtocolError: ``owner`` already holds blocks, other than a lease to extend, or ``keys`` has duplicates.
        """
        prefix = self._find_prefix(owner, keys, now)
        is_extension = extends and self._count_leased(owner, prefix) > 0
        state = HoldState.TIMED if is_extension else self._get_initial_state(owner, deadline)
        if prefix:
            self._create_hold(owner, state, prefix, keys, deadline, now, namespace, counts=counts, replaces=owner)
        return tuple(prefix)

    def count_prefix(self, keys: Sequence[BlockKey]) -> int:
        """Return the length of the longest stored prefix of ``keys``."""
        return self._table.count_prefix(tuple(keys))

    def join_keys(self, keys: Sequence[BlockKey]) -> bytes:
        """Concatenate 16-byte block keys into one byte string.

        This is fastest for the keys of the most recent prefix lookup, because the C++ extension has cached those.
        """
        return self._table.join_keys(tuple(keys))

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        """Return the block stored under each key, or None. The blocks are not held, so any later call may evict them."""
        return self._table.find(keys)

    def find_values(self, query: ValueQuery) -> FoundValues:
        """Find values without holding them. Raises ProtocolError if a head is another kind of block."""
        return self._table.find_values(query)

    def answer_lookup(self, query: LookupQuery, now: float) -> LookupAnswer | None:
        """Answer a lookup of values in one step, and count a hit on the whole ones and retain them, as a read would.

        Do nothing and return None if a value may be stale, or if the lookup needs a restore.
        """
        if now - self._now > _MAX_LOOKUP_LAG_SECONDS:
            self.pass_time(now)
        return self._table.answer_lookup(query, self._now)

    def evict_values(self, message: bytes, commit: CommitDelete) -> bool:
        """Evict the values of an encoded DeleteValuesRequest, after calling ``commit``.

        Do nothing and return False if one is in use or has a hard pin, if the request's ``if_stored`` is not met, or if the
        message is invalid.
        """
        return self._table.evict_values(message, commit)

    def spare_for_copies(self, num_held_back: int = 0) -> None:
        """Protect the newest blocks from eviction, so that there is time to copy them to disk or object storage.

        Set ``num_held_back`` if a block's copy starts only after that many newer blocks have been stored (write-back caching).
        Blocks then stay protected for longer, to cover that delay.
        """
        self._num_held_back = max(self._num_held_back or 0, num_held_back)
        self.policy.spare_latest(num_held_back + int((self._size - num_held_back) * _COPY_WINDOW_FRACTION))

    def count_lookup(self, keys: Sequence[BlockKey]) -> None:
        """Tell :attr:`predictor` and the eviction policy that a request asks for the prefix ``keys``."""
        chain = tuple(keys)
        num_found = self._table.count_prefix(chain)
        self.predictor.count_sampled(self._table.select_sampled(chain), len(chain), num_found, self._now)
        if num_found < len(chain):
            self.policy.count_miss(chain, num_found)

    def count_value_misses(self, heads: Sequence[BlockKey]) -> None:
        """Tell :attr:`predictor` and the eviction policy that a request has missed the values with these heads."""
        self.predictor.count_sampled(self._table.select_sampled(tuple(heads)), len(heads), 0, self._now)
        self.policy.count_value_misses(heads)

    def renew(self, owner: OwnerId, deadline: float) -> None:
        """Set a new deadline at which ``owner``, such as a transfer, loses its blocks.

        Raises ProtocolError if the owner has no blocks, or holds them without a deadline.
        """
        self._step(owner, HoldEvent.RENEWED)
        self._deadlines.set(owner, deadline)

    def retain(self, owner: OwnerId, seconds: float) -> None:
        """Protect the cached blocks of the request ``owner``, if any, from eviction for ``seconds`` after it releases them."""
        if owner in self._holds:
            self._holds[owner].retention_seconds = seconds

    def retention_of(self, owner: OwnerId) -> float:
        """Return for how many seconds the blocks of the request ``owner`` stay protected from eviction once released, or 0."""
        return self._holds.get(owner, _NO_HOLD).retention_seconds

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        """Allocate ``blocks`` more blocks to an existing owner, such as a request, and return their IDs.

        Raises OutOfBlocksError if too few are free, and ProtocolError if the count or the owner is invalid.
        """
        hold = self._step(owner, HoldEvent.USED)
        if blocks < 1:
            raise ProtocolError(f"{owner} requested {blocks} more blocks", why="an extension needs at least one block")
        self._require_free(owner, blocks, len(hold.blocks) + blocks)
        return self._allocate(owner, hold, blocks)

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey], after: BlockKey | None = None) -> None:
        """Publish the fully written ``blocks`` of the request ``owner`` in the prefix cache, each under its key.

        If a key is already cached in another block, lookups keep finding that block. Publishing a block again under the same key
        is a no-op, because a worker that has received a prompt's KV does not know which of its blocks were already cached.

        Args:
            after: The key of the block that precedes the request's blocks, if they do not start at the prompt's first token.

        Raises:
            ProtocolError: A block is not the request's, already has a different key, or is listed twice.
        """
        hold = self._step(owner, HoldEvent.USED)
        if len(blocks) != len(keys) or len(set(blocks)) != len(blocks) or len(set(keys)) != len(keys):
            raise ProtocolError(
                f"{owner} cannot seal {len(blocks)} blocks with {len(keys)} keys", why="each block needs exactly one distinct key"
            )
        place_of = hold.places if all(map(hold.places.__contains__, blocks)) else hold.index_blocks()
        places = [place_of.get(block, -1) for block in blocks]
        known = hold.keys
        for place, block, key in zip(places, blocks, keys, strict=True):
            if place < 0 or (known[place] != key and (known[place] is not None or place < hold.shared)):
                raise self._make_seal_error(owner, hold, block, place)
        if after is not None:
            hold.after = after
        parents = []
        for place, key in zip(places, keys, strict=True):
            known[place] = key
            parents.append(known[place - 1] if place else hold.after)
        self._table.store(blocks, keys, parents, places, self._now)

    def share_chains(
        self, owner: OwnerId, chains: Sequence[Sequence[BlockKey]], now: float, namespace: Namespace, *, counts: bool
    ) -> tuple[BlockId, ...]:
        """Hold several values, each a chain of keys, for reading, and return their blocks. Hold none if any is missing.

        Raises ProtocolError if ``owner`` already holds blocks, or if a key is repeated.
        """
        state = self._get_initial_state(owner, None)
        starts = []
        keys: list[BlockKey] = []
        for chain in chains:
            starts.append(len(keys))
            keys += chain
        blocks = self._find_prefix(owner, keys, now)
        if len(blocks) < len(keys):
            return ()
        hold = self._create_hold(owner, state, blocks, keys, None, now, namespace, counts=counts)
        hold.starts = starts
        self.policy.expect_values()
        return tuple(blocks)

    def seal_chains(self, owner: OwnerId, chains: Mapping[int, Sequence[BlockKey]]) -> None:
        """Publish the new blocks of ``owner`` as values. ``chains`` has each one's keys, by its first block's index.

        Raises ProtocolError if a key is stored or repeated, or if the owner has stored blocks.
        """
        hold = self._step(owner, HoldEvent.USED)
        blocks: list[BlockId] = []
        keys: list[BlockKey] = []
        parents: list[BlockKey | None] = []
        places: list[int] = []
        for start, chain in chains.items():
            blocks += hold.blocks[start : start + len(chain)]
            keys += chain
            parents.append(None)
            parents += chain[:-1]
            places += range(len(chain))
        are_new = len(set(blocks)) == len(set(keys)) == self.find(keys).count(None) == len(keys)
        if not are_new or hold.shared or any(hold.keys):
            raise ProtocolError(f"{owner} cannot seal {len(chains)} chains", why="each needs new blocks and new keys")
        for start, chain in chains.items():
            hold.keys[start : start + len(chain)] = chain
        hold.starts = sorted(chains)
        self.policy.expect_values()
        self._table.store(blocks, keys, parents, places, self._now)

    def chains_of(self, owner: OwnerId) -> list[tuple[BlockKey, ...]]:
        """Return the result of :meth:`keys_of`, split into the owner's chains."""
        hold = self._holds.get(owner, _NO_HOLD)
        bounds = pairwise((*hold.starts, len(hold.keys)))
        return [tuple(filter(None, hold.keys[start:end])) for start, end in bounds]

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Record which sliding-window or recurrent-state blocks (``keys``) a hybrid model needs to reuse a cached prefix.

        ``boundary`` is the key of the prefix's last block. If the prefix is pinned against eviction, these blocks are pinned too,
        unless that would exceed the limit on pinned blocks.
        """
        self._table.tree.add_tail(boundary, keys)
        if boundary in self.pinned and (pin := self.stored()[boundary].pin):
            with contextlib.suppress(OutOfBlocksError):
                self.pin((boundary,), pin)

    def keys_of(self, owner: OwnerId) -> tuple[BlockKey, ...]:
        """Return the keys of the blocks that the owner found in the prefix cache or has published there, in token order."""
        return tuple(filter(None, self._holds.get(owner, _NO_HOLD).keys))

    def release(self, owner: OwnerId, *, wanted: bool = False) -> None:
        """Release the blocks that the request ``owner`` holds, if any.

        Raises InternalError if they are quarantined, which means that another process may still access them.

        Args:
            wanted: Whether another request is about to acquire these blocks. If so, they are not evicted now even if their tenant
                exceeds its quota. The quota is enforced when that request allocates.
        """
        if claim := self._claims.pop(owner, None):
            self._claimed ^= claim[-1]
        elif owner in self._holds:
            hold = self._step(owner, HoldEvent.RELEASED)
            self._drop(owner, hold, wanted=wanted)

    def void(self, owner: OwnerId) -> None:
        """Keep the release of ``owner`` from caching any further block, because its data has been erased.

        A block that was sealed under a key which another block had would otherwise take its place once that one is evicted.
        """
        if owner in self._holds:
            self._void.add(self._holds[owner])

    def bind(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Hand the blocks reserved for ``owner``, a request or transfer, to the engine's worker, and return their IDs.

        The reservation no longer expires. It lasts until the blocks are released or the worker disconnects.
        """
        hold = self._step(owner, HoldEvent.ADOPTED)
        self._deadlines.drop(owner)
        return tuple(hold.blocks)

    def quarantine(self, owner: OwnerId) -> None:
        """Prevent reuse of the blocks reserved under the ID ``owner``, because a peer may still access them.

        This lasts until :meth:`release_quarantine`.
        """
        hold = self._step(owner, HoldEvent.QUARANTINED)
        self._deadlines.drop(owner)
        self._table.add_quarantined(hold.blocks, 1)

    def release_quarantine(self, owner: OwnerId) -> None:
        """Release blocks that were kept reserved (quarantined) because a peer could still access them. Call this once none can.

        ``owner`` is the ID under which they were reserved. Raises InternalError if its blocks are not quarantined.
        """
        hold = self._step(owner, HoldEvent.QUIESCED)
        self._table.add_quarantined(hold.blocks, -1)
        self._drop(owner, hold)

    def expire(self, now: float, touched: Collection[OwnerId] = ()) -> tuple[OwnerId, ...]:
        """Release the blocks of each request (owner) whose deadline has passed. Return those owners, earliest deadline first.

        ``touched`` has the owners whose blocks a peer may still access. Their blocks are quarantined instead, which prevents
        reuse.
        """
        removed = []
        self._record_claims()
        while (due := self._deadlines.first()) is not None and due[1] <= now:
            owner = due[0]
            if owner in touched:
                self.quarantine(owner)
            else:
                self._drop(owner, self._step(owner, HoldEvent.EXPIRED))
            removed.append(owner)
        self.pass_time(now)
        return tuple(removed)

    def next_deadline(self) -> float | None:
        """Return the earliest time at which a reservation of blocks or a cached block expires, or None if nothing does."""
        self._record_claims()
        due = self._deadlines.first()
        return min((time for time in (due and due[1], self._table.next_expiry()) if time is not None), default=None)

    def pin(self, keys: Collection[BlockKey], pin: Pin) -> int:
        """Pin the stored blocks among ``keys`` and their ancestors against eviction, and return how many blocks that covers.

        A hybrid model's sliding windows and recurrent states at ``keys`` are pinned too.

        A hard pin is never downgraded. Raises OutOfBlocksError if hard pins would cover more than half of the pool.
        """
        return self._table.pin(keys, pin, self._now)

    def unpin(self, keys: Collection[BlockKey]) -> int:
        """Unpin ``keys`` and their descendants, and return the number of blocks unpinned."""
        return self._table.unpin(keys, self._now)

    def unpin_prefix(self, last: BlockKey) -> int:
        """Unpin the prefix that ends at ``last`` except for blocks that other pins need, and return how many were unpinned."""
        return self._table.unpin_prefix(last, self._now)

    def forget_pin(self, key: BlockKey) -> bool:
        """Stop listing the prefix that ends at ``key`` as pinned, and return whether it was listed.

        Its blocks stay protected from eviction, because they may also belong to longer pinned prefixes.
        """
        found = key in self._table.pinned
        self._table.pinned.discard(key)
        return found

    def evict(self, keys: Collection[BlockKey], why: Removal = Removal.ASKED) -> int:
        """Evict the blocks ``keys`` and all blocks that extend their prefixes, and return how many were evicted.

        Blocks that are in use, or pinned with ``Pin.HARD``, are kept.
        """
        return self._table.evict(keys, why)

    def unlink(self, keys: Collection[BlockKey], owners: Collection[OwnerId]) -> int:
        """Remove ``keys`` and their descendants from the prefix cache without freeing the blocks, and return how many.

        This is for blocks that cannot be freed yet, because another process may still access them. ``owners`` are the ended
        requests or transfers for which they stay reserved. A block is skipped if anything else uses it, or if it has a hard pin,
        which forbids eviction.
        """
        holds = {self._holds[owner]: self._holds[owner].index_blocks() for owner in owners}
        found = [
            entry
            for entry in (reversed(self.tree.find_descendants(keys).values()) if holds else ())
            if entry.pin is not Pin.HARD and 0 < entry.holders == sum(entry.id in places for places in holds.values())
        ]
        for hold, places in holds.items():
            for place in (places[entry.id] for entry in found if entry.id in places):
                hold.keys[place] = None
        self._table.unlink(found)
        return len(found)

    def count_attainable(self, keys: Sequence[BlockKey], since: float) -> int:
        """Return how many leading ``keys`` the pool could hold at once if the caller waited for short-lived owners to finish.

        An owner, such as a request, counts as short-lived if it acquired its blocks after the time ``since``. The blocks of older
        owners, and those that stay reserved because a peer may still access them, count as unavailable.
        """
        lasting = (hold for hold in self._holds.values() if hold.since <= since or hold.state is HoldState.QUARANTINE)
        taken = {block for hold in lasting for block in hold.blocks}
        prefix = stored_prefix(self.stored(), keys)
        num_there = sum(each.id in taken or (each.pin is Pin.HARD and not each.holders) for each in prefix)
        return min(len(keys), self.usable - len(taken) + num_there)

    def count_idle(self, step: int, now: float, seconds: float) -> int:
        """Sample every ``step``-th block, and count those that have been cached for ``seconds`` without a hit.

        Blocks that a pin, a retention period or a tenant's quota protects do not count.
        """
        return self._table.count_idle(step, now, seconds)

    def backdate(self, keys: Sequence[BlockKey], used_at: float) -> None:
        """Record that the stored ones of ``keys`` were last used at ``used_at``. The policy's eviction order stays as it is."""
        blocks = map(self.stored().get, keys)
        self._table.set_used_at([block.id for block in blocks if block is not None], used_at)

    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> bool:
        """Evict exactly ``count`` blocks that ``may_go`` accepts, or evict none and return False. O(prefixes + count).

        ``may_go`` must accept only cached blocks. Older prefixes are evicted first, each from its last block backwards.
        """
        return self._table.evict_matching(count, may_go)

    def stored(self) -> Mapping[BlockKey, Block]:
        """Return the stored blocks by key. Do not modify the mapping; it is valid until the next call."""
        return self._table.tree.stored

    def stored_prompts(self, known: Collection[BlockKey] = ()) -> tuple[tuple[BlockKey, ...], ...]:
        """Return the block keys of each cached prefix, most recently used prefix first.

        A prefix is omitted if a longer one contains it or its last key is in ``known``. At most 256 prefixes are returned,
        because each repeats the keys that it shares with others, and thousands of conversations may share a long system prompt.
        The C++ block table also limits the total number of keys. This is O(prefixes + blocks held or returned).
        """
        return self._table.list_prompts(known)

    @property
    def position(self) -> int:
        """The current position in the pool's log of stored and removed blocks. Pass it to :meth:`changes` to get later ones."""
        return self._table.tree.journal.position

    def changes(self, position: int) -> Changes:
        """Return the blocks stored and removed since ``position`` in the pool's change log. O(changes).

        If ``position`` is -1 or the log no longer reaches back that far, return all stored blocks instead, each after the blocks
        that precede it in its prefix. O(stored blocks).
        """
        return self.tree.journal.since(position) or take_snapshot(self._table)

    def read_changes(self, position: int, max_events: int) -> Changes:
        """Return up to about ``max_events`` block-stored and block-removed events from the pool's change log.

        ``position`` is the cursor that the previous call returned. The caller has caught up when that equals :attr:`position`.

        A caller that is new or too far behind gets a snapshot of all blocks instead. That can take several calls, and only the
        first result sets ``is_snapshot``. During a snapshot the cursor is negative, and the caller must tolerate unordered
        blocks, duplicate events and removals of unknown keys.
        """
        return read_changes(self._table, position, max_events)

    def scan_keys(self, tenant: Namespace | None = None) -> Iterator[list[BlockKey]]:
        """Yield the stored keys, or those of one tenant, in short batches.

        The pool may change between batches, and the caller need not lock it.
        """
        for start in range(0, self._size, SCAN_BLOCKS):
            yield self._table.list_keys(start, SCAN_BLOCKS, tenant)

    def scan_roots(self) -> Iterator[list[BlockKey]]:
        """Do :meth:`scan_keys` for the blocks without a parent, each of which starts a prefix or a value."""
        for start in range(0, self.num_touched, SCAN_BLOCKS):
            yield self._table.list_roots(start, SCAN_BLOCKS)

    def list_keys(
        self, start: int, count: int, tenant: Namespace | None = None, after: float = -math.inf, until: float = math.inf
    ) -> list[BlockKey]:
        """Return the keys of the stored blocks among ``count`` blocks from ``start`` on.

        The other arguments select one tenant's blocks, and those that were stored later than ``after`` and up to ``until``.
        """
        return self._table.list_keys(start, count, tenant, after, until)

    def read_origins(self, blocks: Sequence[BlockId]) -> tuple[list[float], list[Namespace]]:
        """Return when each of the stored ``blocks`` was stored, and each one's namespace."""
        return self._table.read_field(blocks, "stored_at"), self._table.read_field(blocks, "namespace")

    def list_deepest(self, keys: Collection[BlockKey], max_cached: int) -> list[BlockKey]:
        """Return stored blocks among ``keys`` and their descendants, until ``max_cached`` of them are not in use.

        The result has all descendants of each of its blocks, so evicting it takes a bounded time. A system prompt's first block
        may have millions of descendants, which can thus be evicted in pieces.
        """
        return self._table.list_deepest(keys, max_cached)

    def list_tenants(self, after: Namespace | None, max_tenants: int) -> list[Namespace]:
        """Return the next tenants that have blocks, in the order of their names. With ``after=None``, start at the first."""
        self._record_claims()
        return self._table.list_tenants(after, max_tenants)

    def list_unzeroed(self, start: int, max_blocks: int) -> list[BlockId]:
        """Return the next blocks from ``start`` on that may have old data: they are not stored, but have been allocated.

        That includes blocks that are allocated now. A free block is listed until :meth:`mark_zeroed` is called for it.
        """
        self._record_claims()
        return self._table.list_unzeroed(start, max_blocks)

    def are_empty(self, blocks: Sequence[BlockId]) -> bool:
        """Return whether all of ``blocks`` are neither in use nor stored."""
        self._record_claims()
        return self._table.are_empty(blocks)

    def mark_zeroed(self, blocks: Sequence[BlockId]) -> None:
        """Record that the caller has zeroed the memory of free blocks. Any that are not free are ignored."""
        self._record_claims()
        self._table.mark_zeroed(blocks)

    def check_invariants(self) -> None:
        """Raise AssertionError if the pool's bookkeeping is inconsistent. O(blocks)."""
        self._record_claims()
        self._table.check_invariants(self._holds)
        self._deadlines.check_invariants()
        timed = [owner for owner, hold in self._holds.items() if hold.state is HoldState.TIMED]
        if len(timed) != len(self._deadlines) or any(self._deadlines.get(owner) is None for owner in timed):
            raise AssertionError("exactly the TIMED holds must have deadlines")

    def _resize(self, num_usable: int) -> None:
        if not 0 <= num_usable <= self._capacity:
            raise InternalError(f"cannot use {num_usable} blocks", why=f"the pool has {self._capacity}")
        self._size = num_usable
        self._spare = min(int(num_usable * _EXTRA_EVICTION_FRACTION), _MAX_EXTRA_EVICTIONS)
        self._table.grow(num_usable)
        self.policy.resize(num_usable)
        if self._num_held_back is not None:
            self.spare_for_copies(self._num_held_back)

    def _find_prefix(self, owner: OwnerId, keys: Sequence[BlockKey], now: float) -> Sequence[BlockId]:
        """Return the blocks of the longest cached prefix of ``keys``, after evicting blocks that have expired by ``now``.

        Raises ProtocolError if ``keys`` has duplicates.
        """
        chain = tuple(keys)
        if self._table.find_prefix(chain) is None:
            raise ProtocolError(f"{owner} passed the same block key twice", why="the keys of a prefix must be distinct")
        self.pass_time(now)
        return self._table.find_prefix(chain) or []

    def _count_leased(self, owner: OwnerId, blocks: Sequence[BlockId]) -> int:
        """Return how many leading ``blocks`` the reader ``owner`` has already leased (protected from eviction for a time).

        The result is 0 unless the reader has a lease whose blocks are exactly a prefix of ``blocks``.
        """
        hold = self._holds.get(owner, _NO_HOLD)
        leading = blocks if len(blocks) == hold.shared else blocks[: hold.shared]
        return hold.shared if hold.state is HoldState.TIMED and hold.blocks == leading else 0

    def _require_free(self, owner: OwnerId, needed: int, total: int) -> None:
        free = self.available
        if total > self._capacity:
            raise OutOfBlocksError(
                f"{owner} needs {total} blocks",
                why=f"the whole pool has {self._capacity}, so it can never fit",
                hint="Give the sidecar a larger --pool-bytes, or shorten the request.",
            )
        if total > self._size:
            raise OutOfBlocksError(
                f"{owner} needs {total} blocks",
                why=f"only {self._size} of the pool's {self._capacity} have memory",
                hint="Retry once the store has grown. If it has stopped growing, the sidecar's log says why.",
            )
        if needed > free:
            raise OutOfBlocksError(
                f"{owner} needs {needed} free blocks",
                why=f"{free} of {self._size} are free"
                + (f", and {self._table.count_kept()} are pinned" if self._table.count_kept() else ""),
                hint="Retry when other requests have ended.",
            )

    def _get_initial_state(self, owner: OwnerId, deadline: float | None) -> HoldState:
        """Return the first state of the block reservation that ``owner``, such as a request, is about to make.

        With a ``deadline``, it is TIMED: the reservation expires then. Otherwise it is BOUND: the reservation can last until the
        engine's worker detaches. Raises ProtocolError if ``owner`` already has blocks.
        """
        self._record_claims()
        event = HoldEvent.ACQUIRED if deadline is None else HoldEvent.ACQUIRED_WITH_DEADLINE
        return follow(owner, self._holds.get(owner, _NO_HOLD).state, event)

    def _step(self, owner: OwnerId, event: HoldEvent) -> Hold:
        """Apply the state transition ``event`` to the block reservation of ``owner``, such as a request. Return the reservation.

        Raises ProtocolError or InternalError if the transition is not allowed in the current state.
        """
        self._record_claims()
        hold = self._holds.get(owner, _NO_HOLD)
        hold.state = follow(owner, hold.state, event)
        return hold

    def _make_seal_error(self, owner: OwnerId, hold: Hold, block: BlockId, place: int) -> ProtocolError:
        if place >= hold.shared:
            return ProtocolError(f"{owner} cannot seal block {block}", why="the block is already sealed under another key")
        why = "the owner does not hold the block" if place < 0 else "the block is shared and was already sealed by its writer"
        if place >= 0 and hold.keys[place] is None:
            why = "not all of its parts were written in time"
        return ProtocolError(f"{owner} cannot seal block {block}", why=why)

    def _create_hold(
        self,
        owner: OwnerId,
        state: HoldState,
        prefix: Sequence[BlockId],
        keys: Sequence[BlockKey],
        deadline: float | None,
        now: float,
        namespace: Namespace,
        *,
        counts: bool = True,
        replaces: OwnerId | None = None,
    ) -> Hold:
        """Record that ``owner``, such as a request, uses the cached blocks ``prefix``, so that they are not evicted.

        Return that record. ``keys`` must start with the keys of those blocks.
        """
        hold = Hold(now, len(prefix), [], {}, [], state, namespace)
        num_leased = 0
        if replaces is not None and (num_leased := self._count_leased(replaces, prefix)):
            lease = self._holds.pop(replaces)
            self._void.discard(lease)  # A lease has only stored blocks.
            self._deadlines.drop(replaces)
            hold.blocks = lease.blocks
            hold.keys = lease.keys
        if prefix:
            self._table.share(prefix, num_leased, namespace, counts=counts)
            hold.namespace = self._table.slots[prefix[0]].namespace
            hold.blocks += prefix[num_leased:] if num_leased else prefix
            hold.keys += keys[num_leased:]
            del hold.keys[len(prefix) :]
        self._holds[owner] = hold
        if deadline is not None:
            self._deadlines.set(owner, deadline)
        return hold

    def _allocate(self, owner: OwnerId, hold: Hold, count: int) -> tuple[BlockId, ...]:
        self._table.enforce_quota(hold.namespace, count)
        if not count:
            return ()
        taken = self._table.allocate(owner, hold, count, self._spare)
        hold.append(taken)
        return tuple(taken)

    def _can_claim(self, block: BlockId) -> bool:
        return 0 <= block < self._size and self._table.are_empty((block,)) and not self._claimed >> block & 1

    def _record_claims(self) -> None:
        """Update the block table with the blocks that :meth:`claim` has reserved. To be fast, that method only queues them."""
        if not self._claims:
            return
        claims = self._claims
        self._claims = {}
        self._claimed = 0
        for owner, (blocks, deadline, since, _) in claims.items():
            hold = self._holds[owner] = Hold(since, 0, [], {}, [], HoldState.TIMED)
            self._table.claim(owner, blocks)
            hold.append(blocks)
            self._deadlines.set(owner, deadline)

    def _drop(self, owner: OwnerId, hold: Hold, *, wanted: bool = False) -> None:
        del self._holds[owner]
        self._deadlines.drop(owner)
        if hold in self._void:
            self._void.remove(hold)
            hold.keys = [self._table.slots[block].key for block in hold.blocks]
        self._table.release(hold, self._now)
        if not wanted:
            self._table.enforce_quota(hold.namespace, 0)
