"""Block allocator and prefix cache for one arena. It tracks which owner holds each block, and until when.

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
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType

from kvferry.common.protocol.block_tables import to_mask
from kvferry.control import Acquired
from kvferry.errors import OutOfBlocksError, ProtocolError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.eviction.s3fifo import S3Fifo
from kvferry.kvstore.hold_steps import Event, HoldState, follow
from kvferry.kvstore.holds import Block, Hold, check
from kvferry.kvstore.pool.cache import Cache
from kvferry.kvstore.pool.deadlines import Deadlines
from kvferry.kvstore.pool.free_runs import FreeRuns
from kvferry.kvstore.pool.journal import Changes, Removal
from kvferry.kvstore.pool.prefixes import Prefix
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.tree import Tree
from kvferry.node import Holding, ranges_of
from kvferry.types import BlockId, BlockState, OwnerId, Pin, PoolCounts

__all__ = ["BlockPool"]

# Each eviction frees this extra fraction of the pool, so that isolated free blocks can merge into runs. In a long-running full
# pool of 10,000 blocks, a 100-block allocation then spans 15 runs instead of 68.
_EXTRA_EVICTION_FRACTION = 1 / 256

# A lower tier may lag behind by this fraction of the blocks that it does not hold back.
_COPY_WINDOW_FRACTION = 1 / 4

_NO_HOLD = Hold(0.0, 0, [], {}, [], HoldState.ABSENT)
"""Placeholder for an owner that holds no blocks."""


class BlockPool:
    """Allocates, shares and caches the blocks of one arena. A method that raises leaves the pool unchanged."""

    def __init__(self, blocks: int, policy: Policy | None = None, quotas: Mapping[Namespace, int] = MappingProxyType({})) -> None:
        """Create a pool of ``blocks`` blocks. ``policy`` defaults to S3-FIFO, and ``quotas`` are block limits per namespace."""
        self._blocks = [Block(BlockId(block)) for block in range(blocks)]
        self._counts: Counter[BlockState] = Counter({BlockState.FREE: blocks})
        self._holds: dict[OwnerId, Hold] = {}
        # Claims (blocks, deadline, start) that no other field shows yet. Most end before anything needs their records.
        self._claims: dict[OwnerId, tuple[Sequence[BlockId], float, float, int]] = {}
        self._claimed = 0  # a bit per block
        self._empty = FreeRuns(blocks)
        self._spare = int(blocks * _EXTRA_EVICTION_FRACTION)
        self.policy = S3Fifo(blocks) if policy is None else policy
        self._cache = Cache(blocks, self.policy)
        self.predictor = self._cache.predictor
        self._quotas = Quotas(quotas)
        self._deadlines: Deadlines[OwnerId] = Deadlines()
        self._now = 0.0  # The latest time seen, for methods such as release() that take none.

    def counts(self) -> PoolCounts:
        """Return the number of blocks in each state. O(1)."""
        return PoolCounts(
            free=self._counts[BlockState.FREE] - self._claimed.bit_count(),
            owned=self._counts[BlockState.OWNED] + self._claimed.bit_count(),
            leased=self._counts[BlockState.LEASED],
            quarantined=self._counts[BlockState.QUARANTINED],
            cached=len(self._cache),
        )

    @property
    def usable(self) -> int:
        """Pool size in blocks, excluding cached blocks with a hard pin."""
        return len(self._blocks) - self._cache.kept

    @property
    def available(self) -> int:
        """Number of blocks that can be allocated now: the free blocks without a hard pin."""
        return self._counts[BlockState.FREE] - self._claimed.bit_count() - self._cache.kept

    @property
    def num_unprotected(self) -> int:
        """Number of blocks that can be allocated without evicting a pinned or retained one."""
        return self.available + self._cache.kept - self._cache.num_protected

    @property
    def num_retained(self) -> int:
        """Number of cached blocks without a pin that a retention protects."""
        return len(self._cache.retained)

    @property
    def tree(self) -> Tree:
        """A live view of the stored blocks and their links. Do not modify it."""
        return self._cache.tree

    @property
    def quotas(self) -> Quotas:
        """The usage and limit of each namespace."""
        self._record_claims()
        return self._quotas

    @quotas.setter
    def quotas(self, quotas: Quotas) -> None:
        self._record_claims()
        self._quotas = quotas

    @property
    def pinned(self) -> Collection[BlockKey]:
        """The last key of each pinned prefix. The ancestors of these blocks are pinned as well."""
        return self._cache.pinned

    @property
    def slots(self) -> Sequence[Block]:
        """A read-only view of all blocks by ID. It is live, except that only the next access shows new claims."""
        self._record_claims()
        return self._blocks

    @property
    def num_children(self) -> Mapping[BlockKey, int]:
        """A live view of the number of stored children of each key that has any."""
        return self._cache.num_children

    def owners(self) -> tuple[OwnerId, ...]:
        """Return all owners that hold blocks, including quarantined ones."""
        return (*self._holds, *self._claims)

    def blocks_of(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Return the owner's blocks in token order, or an empty tuple for an unknown owner."""
        self._record_claims()
        hold = self._holds.get(owner)
        return tuple(hold.blocks) if hold else ()

    def namespace_of(self, owner: OwnerId) -> Namespace:
        """Return the namespace of the owner's blocks, or NO_NAMESPACE for an unknown owner."""
        hold = self._holds.get(owner)
        return self._blocks[hold.blocks[0]].namespace if hold else NO_NAMESPACE

    def held_since(self, owner: OwnerId) -> float:
        """Return the time at which the owner acquired its blocks. Raises KeyError for an unknown owner."""
        self._record_claims()
        return self._holds[owner].since

    def is_quarantined(self, owner: OwnerId) -> bool:
        """Return whether the owner's blocks are in quarantine."""
        hold = self._holds.get(owner)
        return hold is not None and hold.state is HoldState.QUARANTINE

    def holdings(self, now: float) -> tuple[Holding, ...]:
        """Return each owner's blocks, with the age and remaining time of its hold. O(held blocks)."""
        self._record_claims()
        return tuple(
            Holding(
                owner=owner,
                blocks=len(hold.blocks),
                held_seconds=now - hold.since,
                remaining_seconds=None if deadline is None else max(0.0, deadline - now),
                ranges=ranges_of((block, self._blocks[block].state) for block in sorted(hold.blocks)),
            )
            for owner, hold in self._holds.items()
            for deadline in (self._deadlines.get(owner),)
        )

    def pass_time(self, now: float) -> None:
        """Advance the pool's clock to ``now``, end expired retentions, and evict cached blocks whose TTL has passed."""
        self._now = max(self._now, now)
        self.policy.pass_time(self._now)
        if self._cache.retained:
            self._quotas.let_go(self._cache.end_retention(self._now))
        expiry = self._cache.next_expiry()
        if expiry is not None and expiry <= now:
            self._empty.add(self._uncharge(self._cache.expire(now)))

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
        """Give a new owner the longest stored prefix of ``keys``, followed by newly allocated blocks.

        Args:
            blocks: Total number of blocks, including the shared prefix.
            deadline: When the hold expires. With None, it lasts as long as the attached worker.
            counts: Whether the eviction policy counts this as a cache hit. Pass False for background work.
            replaces: A lease on the start of ``keys``, whose blocks pass to the owner. Any other hold is left alone.

        Raises:
            OutOfBlocksError: Too few blocks are free.
            ProtocolError: The owner already holds blocks, ``blocks`` is below 1, or ``keys`` has duplicates.
        """
        state = self._get_initial_state(owner, deadline)
        if blocks < 1:
            raise ProtocolError(f"{owner} requested {blocks} blocks", why="an allocation needs at least one block")
        found = self._find_prefix(owner, keys, now)
        prefix = found.blocks[:blocks]
        new = blocks - len(prefix)
        if blocks > self.available:
            num_cached = len([entry for entry in prefix if not entry.holders and entry.pin is not Pin.HARD])
            self._require_free(owner, new + num_cached, blocks)
        hold = self._create_hold(owner, state, prefix, found.ids, keys, deadline, now, counts=counts, replaces=replaces)
        if namespace:
            self._quotas.claim(namespace, prefix)
        hold.namespace = prefix[0].namespace if prefix else namespace
        self._allocate(owner, hold, new)
        return Acquired(tuple(hold.blocks), len(prefix))

    def join(self, owner: OwnerId, first: OwnerId, now: float) -> None:
        """Give a new owner the blocks of ``first`` too, so that it can write a part of those that are not sealed.

        Raises:
            ProtocolError: The owner already holds blocks, or ``first`` holds none.
        """
        state, theirs = self._get_initial_state(owner, None), self._step(first, Event.USED)
        entries = [self._blocks[block] for block in theirs.blocks]
        hold = self._create_hold(owner, state, entries, theirs.blocks, (), None, now, counts=False)
        hold.keys, hold.namespace = list(theirs.keys), theirs.namespace
        hold.is_joint = theirs.is_joint = True

    def claim(self, owner: OwnerId, blocks: Sequence[BlockId], deadline: float, now: float) -> None:
        """Hold specific blocks until ``deadline``. Used when the engine manages allocation and the pool caches nothing.

        Raises:
            ProtocolError: A block is in use, repeated or out of range, or the owner already holds blocks.
        """
        if owner in self._claims or owner in self._holds:
            self._get_initial_state(owner, deadline)  # It raises.
        mask = to_mask(blocks, len(self._blocks))
        if not blocks or (mask and mask.bit_count() != len(blocks)):
            raise ProtocolError(f"{owner} cannot claim {len(blocks)} blocks", why="the list of blocks is empty or has duplicates")
        self.pass_time(now)
        is_free = len(self._empty) == len(self._blocks) or self._empty.has(blocks)  # A transfer pool usually has no holds.
        if mask is None or mask & self._claimed or not is_free:
            taken = min(block for block in blocks if not self._empty.has((block,)) or self._claimed >> block & 1)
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
        """Hold the longest stored prefix of ``keys`` for reading until ``deadline``, and return its blocks.

        A cache miss creates no hold. :meth:`renew` extends the lease. ``counts`` has the same meaning as in :meth:`acquire`.
        With ``extends``, the owner may already have a lease on the start of ``keys``.

        Raises:
            ProtocolError: The owner already holds blocks, or ``keys`` has duplicates.
        """
        found = self._find_prefix(owner, keys, now)
        prefix = found.blocks
        is_extension = extends and self._count_leased(owner, found.ids) > 0
        state = HoldState.TIMED if is_extension else self._get_initial_state(owner, deadline)
        if namespace:
            self._quotas.claim(namespace, prefix)
        if prefix:
            hold = self._create_hold(owner, state, prefix, found.ids, keys, deadline, now, counts=counts, replaces=owner)
            hold.namespace = prefix[0].namespace
        return tuple(found.ids)

    def count_prefix(self, keys: Sequence[BlockKey]) -> int:
        """Return the length of the longest stored prefix of ``keys``."""
        return len(self._cache.find_prefix(keys).blocks)

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        """Return the block stored under each key, or None. The blocks are not held, so any later call may evict them."""
        found = map(self._cache.get, keys)
        return tuple(None if entry is None else entry.id for entry in found)

    def spare_for_copies(self, num_held_back: int = 0) -> None:
        """Give a lower tier time to copy new blocks, which it begins once ``num_held_back`` newer ones have been stored."""
        self.policy.spare_latest(num_held_back + int((len(self._blocks) - num_held_back) * _COPY_WINDOW_FRACTION))

    def count_lookup(self, keys: Sequence[BlockKey]) -> None:
        """Tell :attr:`predictor` that a request asks for the prefix ``keys``."""
        found = self._cache.find_prefix(keys).blocks
        self.predictor.count_lookup(keys, len(found), self._now, found)

    def renew(self, owner: OwnerId, deadline: float) -> None:
        """Set a new deadline for the owner's hold. Raises ProtocolError unless it has a hold with a deadline."""
        self._step(owner, Event.RENEWED)
        self._deadlines.set(owner, deadline)

    def retain(self, owner: OwnerId, seconds: float) -> None:
        """Protect the owner's stored blocks, if it has any, from eviction for ``seconds`` after their release."""
        if owner in self._holds:
            self._holds[owner].retention_seconds = seconds

    def retention_of(self, owner: OwnerId) -> float:
        """Return the seconds that :meth:`retain` set for the owner, or 0."""
        return self._holds.get(owner, _NO_HOLD).retention_seconds

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        """Append ``blocks`` new blocks to the owner's hold and return them. Raises OutOfBlocksError or ProtocolError."""
        hold = self._step(owner, Event.USED)
        if blocks < 1:
            raise ProtocolError(f"{owner} requested {blocks} more blocks", why="an extension needs at least one block")
        self._require_free(owner, blocks, len(hold.blocks) + blocks)
        return self._allocate(owner, hold, blocks)

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey], after: BlockKey | None = None) -> None:
        """Publish the owner's fully written blocks in the prefix cache, each under its key.

        If another block already has a key, lookups keep finding that block. Sealing a block again under the same key is a no-op,
        even if it is shared, because a worker that adopts a grant does not know which of its blocks are shared.

        Args:
            after: Parent key of the owner's first block, if the hold does not start at the first token.

        Raises:
            ProtocolError: A block is not the owner's, already has a different key, or is listed twice.
        """
        hold = self._step(owner, Event.USED)
        if len(blocks) != len(keys) or len(set(blocks)) != len(blocks) or len(set(keys)) != len(keys):
            raise ProtocolError(
                f"{owner} cannot seal {len(blocks)} blocks with {len(keys)} keys", why="each block needs exactly one distinct key"
            )
        place_of = hold.places if all(map(hold.places.__contains__, blocks)) else hold.index_blocks()
        places = [place_of.get(block, -1) for block in blocks]
        known, now = hold.keys, self._now
        for place, block, key in zip(places, blocks, keys, strict=True):
            if place < 0 or (known[place] != key and (known[place] is not None or place < hold.shared)):
                raise self._make_seal_error(owner, hold, block, place)
        if after is not None:
            hold.after = after
        entries, parents = [self._blocks[block] for block in blocks], []
        for entry, place, key in zip(entries, places, keys, strict=True):
            known[place] = key
            parents.append(known[place - 1] if place else hold.after)
            if entry.key is None:
                entry.stored_at = now
        self._cache.tree.add(zip(entries, keys, parents, places, strict=True))

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Record the stored blocks of ``keys`` as the tail of the prefix that ends at ``boundary``, whose pin covers them."""
        self._cache.tree.add_tail(boundary, keys)
        if boundary in self.pinned and (pin := self.stored()[boundary].pin):
            with contextlib.suppress(OutOfBlocksError):
                self.pin((boundary,), pin)

    def keys_of(self, owner: OwnerId) -> tuple[BlockKey, ...]:
        """Return the keys of the owner's shared and sealed blocks, in token order."""
        return tuple(filter(None, self._holds.get(owner, _NO_HOLD).keys))

    def release(self, owner: OwnerId, *, wanted: bool = False) -> None:
        """Release the owner's blocks, if it has any. Raises InternalError if they are in quarantine.

        Args:
            wanted: A request is about to acquire these blocks, so defer quota enforcement until that allocation.
        """
        if claim := self._claims.pop(owner, None):
            self._claimed ^= claim[-1]
        elif owner in self._holds:
            hold = self._step(owner, Event.RELEASED)
            self._drop(owner, hold, wanted=wanted)

    def bind(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Remove the hold's deadline so that it lasts as long as the attached worker, and return its blocks."""
        hold = self._step(owner, Event.ADOPTED)
        self._deadlines.drop(owner)
        return tuple(hold.blocks)

    def quarantine(self, owner: OwnerId) -> None:
        """Keep the owner's blocks reserved until :meth:`release_quarantine`, because a peer may still access them."""
        hold = self._step(owner, Event.QUARANTINED)
        self._deadlines.drop(owner)
        for block in hold.blocks:
            self._blocks[block].quarantined += 1
            self._update_state(self._blocks[block])

    def release_quarantine(self, owner: OwnerId) -> None:
        """Release quarantined blocks once no peer can access them. Raises InternalError if the owner is not quarantined."""
        hold = self._step(owner, Event.QUIESCED)
        for block in hold.blocks:
            self._blocks[block].quarantined -= 1
            self._update_state(self._blocks[block])
        self._drop(owner, hold)

    def expire(self, now: float, touched: Collection[OwnerId] = ()) -> tuple[OwnerId, ...]:
        """Release all holds whose deadlines have passed and return their owners, earliest deadline first.

        Owners in ``touched`` are quarantined instead, because a peer may still access their blocks.
        """
        removed = []
        self._record_claims()
        while (due := self._deadlines.first()) is not None and due[1] <= now:
            owner = due[0]
            if owner in touched:
                self.quarantine(owner)
            else:
                self._drop(owner, self._step(owner, Event.EXPIRED))
            removed.append(owner)
        self.pass_time(now)
        return tuple(removed)

    def next_deadline(self) -> float | None:
        """Return the next time at which a hold or cached block expires, or None."""
        self._record_claims()
        due = self._deadlines.first()
        return min((time for time in (due and due[1], self._cache.next_expiry()) if time is not None), default=None)

    def pin(self, keys: Collection[BlockKey], pin: Pin) -> int:
        """Pin the stored blocks among ``keys``, their tails and their ancestors, and return how many there are.

        A hard pin is never downgraded. Raises OutOfBlocksError if hard pins would cover more than half of the pool.
        """
        return self._cache.pin(keys, pin, self._now)

    def unpin(self, keys: Collection[BlockKey]) -> int:
        """Unpin ``keys`` and their descendants, and return the number of blocks unpinned."""
        return self._requeue(self._cache.unpin(keys, self._now))

    def unpin_prefix(self, last: BlockKey) -> int:
        """Unpin the prefix that ends at ``last`` except for blocks that other pins need, and return how many were unpinned."""
        return self._requeue(self._cache.unpin_prefix(last, self._now))

    def forget_pin(self, key: BlockKey) -> bool:
        """Remove ``key`` from :attr:`pinned` and return whether it was there. Its blocks stay pinned for longer prefixes."""
        found = key in self._cache.pinned
        self._cache.pinned.discard(key)
        return found

    def evict(self, keys: Collection[BlockKey], why: Removal = Removal.ASKED) -> int:
        """Evict ``keys`` and their descendants, except held or hard-pinned blocks. Returns the count."""
        removed = self._cache.evict_from(keys, why)
        self._empty.add(self._uncharge(removed))
        return len(removed)

    def unlink(self, keys: Collection[BlockKey], owners: Collection[OwnerId]) -> int:
        """Remove those of ``keys`` and their descendants that only the quarantined ``owners`` hold, and return the count.

        The blocks stay in quarantine, but lookups no longer find them. Hard-pinned blocks are skipped.
        """
        holds = {self._holds[owner]: self._holds[owner].index_blocks() for owner in owners}
        found = [
            entry
            for entry in (reversed(self.tree.find_descendants(keys).values()) if holds else ())
            if entry.pin is not Pin.HARD and 0 < entry.holders == sum(entry.id in places for places in holds.values())
        ]
        for hold, places in holds.items():
            for place in (places[entry.id] for entry in found if entry.id in places):
                hold.keys[place], hold.is_unlinked = None, True
        self._cache.unlink(found)
        return len(found)

    def count_attainable(self, keys: Sequence[BlockKey], since: float) -> int:
        """Return how many leading ``keys`` could be in the pool at once if the holds that began after ``since`` ended."""
        lasting = (hold for hold in self._holds.values() if hold.since <= since or hold.state is HoldState.QUARANTINE)
        taken = {block for hold in lasting for block in hold.blocks}
        num_there = sum(each.id in taken or (each.pin is Pin.HARD and not each.holders) for each in self._cache.prefix(keys))
        return min(len(keys), self.usable - len(taken) + num_there)

    def give_way(self, count: int, may_go: Callable[[Block], bool]) -> bool:
        """Evict exactly ``count`` blocks that ``may_go`` accepts, or evict none and return False. O(prefixes + count).

        ``may_go`` must accept only cached blocks. Older prefixes are evicted first, each from its last block backwards.
        """
        removed = self._cache.give_way(count, may_go)
        self._empty.add(self._uncharge(removed))
        return len(removed) == count

    def stored(self) -> Mapping[BlockKey, Block]:
        """Return the stored blocks by key. Do not modify the mapping; it is valid until the next call."""
        return self._cache.stored

    def stored_prompts(self, known: Collection[BlockKey] = ()) -> tuple[tuple[BlockKey, ...], ...]:
        """Return the key chains of the cached prefixes, most recently used first. O(prefixes + blocks held or returned).

        A chain is omitted if a longer one contains it or its last key is in ``known``. At most 256 are returned, because
        thousands of conversations may repeat one long shared prefix.
        """
        return self._cache.prompts(known)

    @property
    def position(self) -> int:
        """The current journal position. Pass it to :meth:`changes` to get only later events."""
        return self._cache.position

    def changes(self, position: int) -> Changes:
        """Return the blocks stored and removed since the journal ``position``. O(changes).

        If ``position`` is -1 or has left the journal, return a full snapshot with parents before children. O(stored blocks).
        """
        return self._cache.changes(position)

    def read_changes(self, position: int, max_events: int) -> Changes:
        """Like :meth:`changes`, but in batches of about ``max_events``. The reader has caught up at :attr:`position`.

        A large snapshot spans several batches, of which only the first is marked ``anew``. Until it ends, positions are negative,
        blocks come in any order, and an event may repeat or remove a key that was not listed. The fallback makes one batch.
        """
        return self._cache.changes(position)

    def list_changed(self, position: int, max_events: int) -> list[BlockKey] | None:
        """Return the keys of the next journal events, or None if ``position`` has left the journal."""
        entries = self.tree.journal.read(position)
        return None if entries is None else [key for key, _ in entries][:max_events]

    def list_keys(self, start: int, count: int) -> list[BlockKey] | None:
        """Return the keys that are stored in ``count`` blocks from the ID ``start`` on, or None beyond the last block."""
        if start >= len(self._blocks):
            return None
        return [block.key for block in self._blocks[start : start + count] if block.key]

    def scan_keys(self, tenant: Namespace | None = None) -> Iterator[list[BlockKey]]:
        """Yield the stored keys, or those of one tenant, in short batches. The pool may change between two, and needs no lock."""
        blocks = list(self.stored().values())
        for first in range(0, len(blocks), 2048):
            batch = blocks[first : first + 2048]
            yield [block.key for block in batch if block.key and tenant in (None, get_tenant(block.namespace))]

    def check_invariants(self) -> None:
        """Raise AssertionError if the pool's bookkeeping is inconsistent. O(blocks)."""
        self._record_claims()
        check(self._blocks, self._holds, self._counts, list(self._empty))
        self._empty.check_invariants()
        self._cache.check_invariants(self._blocks)
        self._quotas.check_invariants(self._blocks)
        self._deadlines.check_invariants()
        timed = [owner for owner, hold in self._holds.items() if hold.state is HoldState.TIMED]
        if len(timed) != len(self._deadlines) or any(self._deadlines.get(owner) is None for owner in timed):
            raise AssertionError("exactly the TIMED holds must have deadlines")

    def _find_prefix(self, owner: OwnerId, keys: Sequence[BlockKey], now: float) -> Prefix:
        """Return the prefix of ``keys`` that is stored at ``now``. Raises ProtocolError if they have duplicates."""
        chain = tuple(keys)
        if not self._cache.find_prefix(chain).is_distinct:
            raise ProtocolError(f"{owner} passed the same block key twice", why="the keys of a prefix must be distinct")
        self.pass_time(now)
        return self._cache.find_prefix(chain)

    def _count_leased(self, owner: OwnerId, blocks: Sequence[BlockId]) -> int:
        """Return the length of the owner's hold if that is a lease on the start of ``blocks``, and otherwise 0."""
        hold = self._holds.get(owner, _NO_HOLD)
        return hold.shared if hold.state is HoldState.TIMED and hold.blocks == blocks[: hold.shared] else 0

    def _require_free(self, owner: OwnerId, needed: int, total: int) -> None:
        free = self.available
        if total > len(self._blocks):
            raise OutOfBlocksError(
                f"{owner} needs {total} blocks",
                why=f"the whole pool has {len(self._blocks)}, so it can never fit",
                hint="Give the sidecar a larger --pool-bytes, or shorten the request.",
            )
        if needed > free:
            raise OutOfBlocksError(
                f"{owner} needs {needed} free blocks",
                why=f"{free} of {len(self._blocks)} are free"
                + (f", and {self._cache.kept} are pinned" if self._cache.kept else ""),
                hint="Retry when other requests have ended.",
            )

    def _get_initial_state(self, owner: OwnerId, deadline: float | None) -> HoldState:
        """Return the initial state of a new hold. Raises ProtocolError if the owner already has one."""
        self._record_claims()
        event = Event.ACQUIRED if deadline is None else Event.ACQUIRED_WITH_DEADLINE
        return follow(owner, self._holds.get(owner, _NO_HOLD).state, event)

    def _step(self, owner: OwnerId, event: Event) -> Hold:
        """Apply ``event`` to the owner's hold and return the hold. Raises if the transition is invalid."""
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
        prefix: Sequence[Block],
        ids: Sequence[BlockId],
        keys: Sequence[BlockKey],
        deadline: float | None,
        now: float,
        *,
        counts: bool = True,
        replaces: OwnerId | None = None,
    ) -> Hold:
        """Create a hold on a stored prefix. ``ids`` and ``keys`` start with those of its blocks."""
        blocks = list(ids[: len(prefix)])
        num_leased = 0
        if replaces is not None and (num_leased := self._count_leased(replaces, blocks)):
            del self._holds[replaces]
            self._deadlines.drop(replaces)
        self._add_reader(prefix[num_leased:])
        if counts:
            self._cache.count_hits(prefix)
        hold = self._holds[owner] = Hold(now, len(prefix), blocks, {}, list(keys[: len(prefix)]), state)
        if deadline is not None:
            self._deadlines.set(owner, deadline)
        return hold

    def _add_reader(self, entries: Sequence[Block]) -> None:
        """Count a new holder of shared blocks, and exempt those that were cached from eviction."""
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

    def _remove_reader(self, blocks: Iterable[BlockId]) -> list[Block]:
        """Undo :meth:`_add_reader` for stored blocks and a holder outside quarantine. Return the blocks that have no other."""
        entries = self._blocks
        free = BlockState.FREE
        now = self._now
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

    def _allocate(self, owner: OwnerId, hold: Hold, count: int) -> tuple[BlockId, ...]:
        """Allocate ``count`` blocks in few contiguous runs, because each run transfers as one copy.

        Contiguity does not influence eviction: overriding the policy would lower the hit rate.
        """
        self._enforce_quota(hold.namespace, count)
        if len(self._empty) < count:
            self._empty.add(self._uncharge(self._cache.evict(count - len(self._empty), self._spare)))
        taken = self._empty.take(count, hold.blocks[-1] if hold.blocks else None)
        self._assign(owner, hold, taken)
        return tuple(taken)

    def _assign(self, owner: OwnerId, hold: Hold, taken: Sequence[BlockId]) -> None:
        """Append empty blocks to a hold, with the owner as their writer."""
        count, entries, owned, namespace = len(taken), self._blocks, BlockState.OWNED, hold.namespace
        self._quotas.take(namespace, count)
        self._move_count(count, BlockState.FREE, owned)
        for block in taken:
            entry = entries[block]
            entry.state, entry.writer = owned, owner
            entry.holders, entry.namespace = 1, namespace
        hold.places.update(zip(taken, range(len(hold.blocks), len(hold.blocks) + count), strict=True))
        hold.blocks += taken
        hold.keys += [None] * count

    def _record_claims(self) -> None:
        """Turn the claims into ordinary holds."""
        if not self._claims:
            return
        claims, self._claims, self._claimed = self._claims, {}, 0
        for owner, (blocks, deadline, since, _) in claims.items():
            hold = self._holds[owner] = Hold(since, 0, [], {}, [], HoldState.TIMED)
            self._empty.remove(blocks)
            self._assign(owner, hold, blocks)
            self._deadlines.set(owner, deadline)

    def _drop(self, owner: OwnerId, hold: Hold, *, wanted: bool = False) -> None:
        del self._holds[owner]
        self._deadlines.drop(owner)
        if not hold.shared and hold.keys.count(None) == len(hold.keys) and not (hold.is_unlinked or hold.is_joint):
            self._free_unsealed(hold)
        else:
            self._return_to_cache(hold)
        if not wanted:
            self._enforce_quota(hold.namespace, 0)

    def _free_unsealed(self, hold: Hold) -> None:
        """Free a hold without keys. Such blocks cannot be shared, so they all have the same state."""
        entries, free = self._blocks, BlockState.FREE
        if hold.blocks:
            self._move_count(len(hold.blocks), entries[hold.blocks[0]].state, free)
        for block in hold.blocks:
            entry = entries[block]
            entry.state, entry.writer, entry.holders = free, None, 0
        self._empty.add(hold.blocks)
        self._quotas.give_back(hold.namespace, len(hold.blocks))

    def _return_to_cache(self, hold: Hold) -> None:
        """Release blocks from the last one backwards, so that the cache receives children before parents."""
        num_stored = 0 if hold.is_joint or hold.is_unlinked else hold.shared  # These leading blocks all have their keys.
        entries = [self._blocks[block] for block in hold.blocks[num_stored:]]
        keys = hold.keys
        now = self._now
        free, leased, owned = BlockState.FREE, BlockState.LEASED, BlockState.OWNED
        num_leased = num_owned = 0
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
        released = [*cached, *self._remove_reader(reversed(hold.blocks[:num_stored]))]
        if hold.retention_seconds:
            stored, deadline = self._cache.stored, now + hold.retention_seconds
            for entry in map(stored.__getitem__, filter(None, keys)):
                entry.retained_until = max(entry.retained_until, deadline)
        self._empty.add(empty)
        self._cache.let_go(released, now)
        self._quotas.give_back(hold.namespace, len(empty))
        self._requeue(released)

    def _enforce_quota(self, namespace: Namespace, more: int) -> None:
        """Evict the namespace's own cached blocks until ``more`` new ones fit within its quota."""
        excess = self._quotas.excess(namespace, more)
        if excess:
            self._empty.add(self._uncharge(self._cache.give_up(excess)))
        if self._cache.retained and (count := self._quotas.count_excess(tenant := get_tenant(namespace), more)):
            self._empty.add(self._uncharge(self._cache.give_up_retained(count, tenant)))

    def _requeue(self, blocks: Collection[Block]) -> int:
        """Account for blocks that were released or unpinned, children before parents, and return their number."""
        self._quotas.let_go(blocks)
        if self._cache.retained:
            self._quotas.let_go(self._cache.end_retention(self._now, self._quotas.most))
        return len(blocks)

    def _uncharge(self, blocks: Sequence[Block]) -> list[BlockId]:
        """Remove evicted blocks from their namespaces' usage and return their IDs."""
        self._quotas.uncharge(blocks)
        return [entry.id for entry in blocks]

    def _update_state(self, entry: Block) -> None:
        state = entry.judged()
        if state is not entry.state:
            self._move_count(1, entry.state, state)
            entry.state = state

    def _move_count(self, blocks: int, before: BlockState, after: BlockState) -> None:
        self._counts[before] -= blocks
        self._counts[after] += blocks
