"""Thread-safe access to a pool's blocks and to its *grants*, which let a peer write given blocks for a limited time.

This state lasts for one *generation*, during which the pool serves one model and KV layout. A single lock protects all of it.
Code that holds the lock never waits or copies KV.
"""

from __future__ import annotations

import copy
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TypeVar

import numpy as np

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.control import Acquired, Receive
from kvferry.errors import (
    CancelledByCallerError,
    ContextLengthError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    OutOfBlocksError,
    ProtocolError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantLedger, GrantNumbers
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Changes
from kvferry.kvstore.pool.values import FoundValues, LookupAnswer, LookupQuery, ValueQuery
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.layout import Layout
from kvferry.node import Holding
from kvferry.transfer.engine import Engine
from kvferry.transfer.grants import GrantState, GrantTable
from kvferry.transfer.integrity.checksummer import Checks
from kvferry.transfer.integrity.checksums import CHECKSUM_EVERY
from kvferry.transfer.receive.windows import Windows, bind_expect_window
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Bytes, Regions
from kvferry.types import (
    BlockId,
    Epoch,
    GrantId,
    OwnerId,
    PoolCounts,
    RequestId,
    Verify,
    decode_owner,
    prefill_owner,
    request_of,
)

log = logging.getLogger(__name__)

T = TypeVar("T")

# The longest time for which a peer may write the blocks of one transfer, whatever timeout was requested.
_MAX_GRANT_SECONDS = 3600.0


_EXPIRED = DeadlineExceededError("the hold expired while a peer may still be reading")


class Store:
    """Allocates and caches a pool's KV blocks for one layout and model. Thread-safe.

    It also tracks grants. A grant is a peer's time-limited right to write given blocks.

    Args:
        region: The ID of the registered memory region that holds the blocks, from offset 0.
        settled: Called outside the lock, on any thread, when a grant completes or fails and when a failed grant's blocks are
            freed. Add a grant to :attr:`counted` to also get a call whenever some of its KV arrives.
        verify: Which received blocks to check against the sender's checksums. This requires ``checks``.
        checks: Computes checksums.
        policy: The eviction policy.
        quotas: Maximum number of blocks per tenant namespace.
        num_usable: The number of leading blocks that have memory, if not all do. :meth:`grow` adds more.

    Attributes:
        allocator: For looking up blocks without the lock. Do not iterate over its dictionaries, which other threads may change.
        stored_layout: The layout of the blocks on disk and in object storage. Only its axis order can differ from ``layout``.
        quotas: The limits at the pool's full size. A store that stays smaller lowers those that are percentages.
        expect_window: Makes the writes under a grant wait until it is opened, or ends that.
    """

    def __init__(
        self,
        layout: Layout,
        fingerprint: Fingerprint,
        numbers: GrantNumbers,
        clock: Clock,
        windows: Windows,
        region: int,
        settled: Callable[[GrantId], None],
        verify: Verify = Verify.OFF,
        checks: Checks | None = None,
        policy: Policy | None = None,
        quotas: Mapping[Namespace, int] = MappingProxyType({}),
        *,
        num_usable: int | None = None,
    ) -> None:
        self.layout = layout
        self.stored_layout = layout
        self.block_bytes = layout.block_bytes
        self.quotas = quotas
        self.expect_window = bind_expect_window(windows)
        self.fingerprint = fingerprint
        self.weights = fingerprint.digest()
        self.has_only_values = fingerprint.model.startswith(VALUES_MODEL)
        self._clock = clock
        self._settled = settled
        self._checksum_every = CHECKSUM_EVERY[verify]
        self._lock = threading.Lock()
        self._pool = BlockPool(layout.blocks, policy, quotas, num_usable=num_usable)
        self.allocator = self._pool
        self._num_coming = 0  # The blocks that a growing store is still expected to get.
        self._grants = GrantTable(layout)
        self._ledger = GrantLedger(layout, self._pool, self._grants, numbers, clock, windows, region, checks, self._checked)
        self.counted: set[GrantId] = set()
        """The incoming transfers that report progress: their waiters are woken whenever KV arrives, and not only at the end."""
        # The requests whose blocks must not be reused, because a disconnected engine worker may still access them. The value is
        # True if a peer may also still be reading those blocks.
        self._fences: dict[OwnerId, bool] = {}
        # The block owners, such as requests, that already held blocks when their tenant's data was erased, each with the time
        # since which it has held them. Their blocks must not enter the prefix cache, because that would bring erased data back.
        self._void: dict[OwnerId, float] = {}
        self.copied_at = np.zeros(layout.blocks)
        """The time at which each block was last copied into memory from a lower tier or a peer.

        Erasing a tenant's data must recognize such copies, because a block that was cached after the erase request can still hold
        data from before it.
        """
        self.num_refusals = 0
        """The number of allocations that have failed for lack of free blocks."""

    def grow(self, num_usable: int, *, is_growing: bool) -> None:
        """Make the first ``num_usable`` blocks usable. ``is_growing`` says whether the others are expected to follow."""
        with self._lock:
            self._pool.grow(num_usable)
            self._num_coming = self.layout.blocks - num_usable if is_growing else 0

    @property
    def is_growing(self) -> bool:
        return self._num_coming > 0

    @property
    def num_usable(self) -> int:
        """The number of blocks that have memory."""
        return self._pool.num_usable

    def require_fitting(self, owner: OwnerId, num_blocks: int) -> None:
        """Raise an error unless the store has at least ``num_blocks`` blocks with memory and without a hard pin.

        Raises:
            OutOfBlocksError: The store is still growing, so the caller should retry.
            ContextLengthError: It has stopped growing, or hard pins take the rest.
        """
        num_unpinned = self.ask(lambda pool, _: pool.usable)
        if num_blocks <= num_unpinned:
            return
        self._require_grown(owner, (), num_blocks)
        if num_blocks <= self.num_usable:
            raise ContextLengthError(
                f"cannot store {num_blocks} blocks at once",
                why=f"hard pins leave only {num_unpinned}",
                hint="Split the data, unpin a prefix, or raise the sidecar's --store-bytes.",
            )
        raise ContextLengthError(
            f"cannot store {num_blocks} blocks at once",
            why=f"the store has memory for only {self.num_usable}",
            hint="Split the data, or give the sidecar the memory that `kvferry status` says it lacks.",
        )

    # The following methods manage the blocks that the worker holds.

    def acquire(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        blocks: int,
        namespace: Namespace = NO_NAMESPACE,
        *,
        replaces: OwnerId | None = None,
    ) -> Acquired:
        """Reserve ``blocks`` blocks for ``owner``, such as a request: the cached prefix of ``keys``, and then new blocks.

        They stay reserved until they are released. Raises OutOfBlocksError if the pool has no room.
        """
        with self._lock:
            self._require_grown(owner, keys, blocks)
            try:
                return self._pool.acquire(owner, keys, blocks, None, self._clock.now(), namespace, replaces=replaces)
            except OutOfBlocksError:
                self.num_refusals += 1
                raise

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey], after: BlockKey | None = None) -> None:
        """Add the fully written ``blocks``, which are allocated to ``owner``, to the prefix cache under ``keys``.

        Nothing is cached if the model has sliding-window layers. A hand-off omits their KV outside the window, so a later request
        could hit an incomplete block.
        """
        with self._lock:
            if self._prepare_seal(owner):
                self._pool.seal(owner, blocks, keys, after)

    def seal_chains(self, owner: OwnerId, chains: Mapping[int, Sequence[BlockKey]]) -> bool:
        """Do :meth:`BlockPool.seal_chains`. Return False if nothing was cached, as when the tenant has been erased meanwhile."""
        with self._lock:
            if may_seal := self._prepare_seal(owner):
                self._pool.seal_chains(owner, chains)
            return may_seal

    def seal_copies(
        self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey], after: BlockKey | None = None
    ) -> None:
        """Cache blocks that were copied from a slower storage tier or a peer, and record when they were copied.

        The record lets a request to erase older data tell these copies from newly computed KV.
        """
        self.seal(owner, blocks, keys, after)
        self.copied_at.put(blocks, self._clock.now())

    def void_holds(self, is_erased: Callable[[Namespace, float], bool]) -> None:
        """Prevent requests that were running during an erase from putting the erased data back into the cache.

        ``is_erased(namespace, time)`` returns whether a request's namespace has been erased since the time at which it acquired
        its blocks.
        """
        with self._lock:
            starts = {owner: self._pool.held_since(owner) for owner in self._pool.owners()}
            self._void = {owner: since for owner, since in starts.items() if is_erased(self._pool.namespace_of(owner), since)}
            for owner in self._void:
                self._pool.void(owner)

    def has_void_holds(self) -> bool:
        with self._lock:
            return any(map(self._is_void, self._void))

    def release(self, owner: OwnerId, *, wanted: bool = False) -> None:
        """Release the blocks of ``owner``, a request or transfer. If an incoming transfer still has them, cancel it instead.

        Blocks that another process may still access stay reserved. Set ``wanted`` if a request is about to acquire the same
        blocks, so that they are not evicted in between to enforce their tenant's quota.
        """
        with self._lock:
            self._pool.pass_time(self._clock.now())
            grant = self._ledger.unadopted.get(owner)
            if grant is not None:
                why = CancelledByCallerError(f"request {grant.request} was cancelled", where=Where(stage=Stage.DECODE))
                done = self._ledger.apply(self._grants.revoke(grant.grant, grant.epoch, why))
            else:
                done = []
                if not self._pool.is_quarantined(owner):
                    self._pool.release(owner, wanted=wanted)
        self._notify(done)

    def blocks_of(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Return the blocks that are allocated to the request ``owner``.

        Return () if they only wait to be freed until another process can no longer access them. Raises StaleGrantError if they
        are the destination of a peer's transfer, and the request has not yet waited for its completion.
        """
        with self._lock:
            self._ledger.require_adopted(owner)
            return () if self._pool.is_quarantined(owner) else self._pool.blocks_of(owner)

    def namespace_of(self, owner: OwnerId) -> Namespace:
        """Return the namespace (tenant) on whose behalf ``owner``, such as a request, has acquired its blocks."""
        with self._lock:
            return self._pool.namespace_of(owner)

    def quarantine(self, owner: OwnerId, why: KvferryError) -> None:
        """Keep any blocks of the request or transfer ``owner`` from being reused, because a peer may still read them."""
        with self._lock:
            if owner in self._fences:
                self._fences[owner] = True
            elif self._pool.blocks_of(owner) and not self._pool.is_quarantined(owner):
                self._ledger.enter_quarantine(owner, why)
                self._ledger.quarantines.log_new()

    def release_quarantine(self, owner: OwnerId) -> None:
        """Free the blocks of ``owner``, a request or transfer, that were kept from reuse because a peer might read them.

        Call this once the peer can no longer read them.
        """
        with self._lock:
            if owner in self._fences:
                self._fences[owner] = False
            elif self._pool.is_quarantined(owner):
                self._ledger.leave_quarantine(owner)

    def fence(self, owner: OwnerId, why: KvferryError) -> bool:
        """Prevent reuse of the blocks of ``owner``, such as a request, because a worker that has detached may still access them.

        This lasts until :meth:`lift_fence` is called. Return False, and do nothing, if the worker was not using the blocks.
        """
        with self._lock:
            if owner in self._ledger.unadopted or self._pool.is_quarantined(owner):
                return False
            self._fences[owner] = False
            self._ledger.enter_quarantine(owner, why)
            self._ledger.quarantines.log_new()
            return True

    def lift_fence(self, owner: OwnerId) -> None:
        """Free blocks that were kept from reuse because a disconnected engine worker could still access their memory.

        Call this once that worker has lost its access. ``owner`` is the holder of the blocks, such as a request. They stay
        reserved if a peer may still be reading them.
        """
        with self._lock:
            if not self._fences.pop(owner):
                self._ledger.leave_quarantine(owner)

    def evict(self, keys: Collection[BlockKey]) -> int:
        """Evict the blocks ``keys`` and their descendants in the prefix tree, and return the number evicted.

        Blocks that are in use or pinned against eviction stay cached. A block that only a disconnected worker may still access
        leaves the cache, but its memory stays reserved.
        """
        return self.ask(lambda pool, _: pool.evict(keys) + pool.unlink(keys, self._fences))

    def worker_left(self, error: KvferryError) -> None:
        """Fail all incoming transfers with ``error``, and release all blocks that no other process can still access."""
        with self._lock:
            done = []
            for grant in list(self._ledger.unadopted.values()):
                done += self._ledger.apply(self._grants.revoke(grant.grant, grant.epoch, error))
            for owner in self._pool.owners():
                if not self._pool.is_quarantined(owner):
                    self._pool.release(owner)
        self._notify(done)

    # The following methods look up and lease cached blocks.

    def ask(self, question: Callable[[BlockPool, float], T]) -> T:
        """Call ``question`` with the block allocator and the current time under the store's lock, and return its result.

        The callback may also modify the allocator, for example to pin or evict blocks.
        """
        with self._lock:
            self._pool.pass_time(now := self._clock.now())
            return question(self._pool, now)

    @property
    def position(self) -> int:
        """The current position in the pool's journal, its log of stored and evicted blocks."""
        with self._lock:
            return self._pool.position

    def changes(self, position: int) -> Changes:
        """Return the blocks that were stored and evicted after ``position`` in the pool's event log."""
        with self._lock:
            return self._pool.changes(position)

    def read_changes(self, position: int, max_events: int) -> Changes:
        """Return the next batch of store and evict events after ``position`` in the pool's event log."""
        with self._lock:
            return self._pool.read_changes(position, max_events)

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        """Return the block cached under each key, or None for a miss."""
        with self._lock:
            return self._pool.find(keys)

    def find_values(self, query: ValueQuery) -> FoundValues:
        return self.ask(lambda pool, _: pool.find_values(query))

    def answer_lookup(self, query: LookupQuery) -> LookupAnswer | None:
        with self._lock:  # Unlike ask(), this lets the pool count many lookups together.
            return self._pool.answer_lookup(query, self._clock.now())

    def peek(self, key: BlockKey) -> Block | None:
        """Return the metadata of the block cached under ``key``, or None. It is not a copy, so it changes with the block."""
        with self._lock:
            return self._pool.stored().get(key)

    def count_prefix(self, keys: Sequence[BlockKey]) -> int:
        """Return the length of the stored prefix of ``keys``."""
        with self._lock:
            return self._pool.count_prefix(keys)

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
        extends: bool = False,
    ) -> tuple[BlockId, ...]:
        """Protect the cached prefix of ``keys`` from eviction for ``seconds``, and return its blocks.

        If ``counts`` is set, the eviction policy counts this as a use of the blocks.
        """
        with self._lock:
            now = self._clock.now()
            return self._pool.lease(owner, keys, now + seconds, now, namespace, counts=counts, extends=extends)

    # The following methods manage grants, which let a peer write blocks.

    def open_grant(
        self, request: RequestId, tokens: int, keys: Sequence[BlockKey], seconds: float, namespace: Namespace = NO_NAMESPACE
    ) -> Grant:
        """Allocate blocks for ``tokens`` tokens, and allow one peer to write them for ``seconds``.

        The cached prefix of ``keys`` is reused and not written. The eviction policy does not count that as a use.

        Raises:
            OutOfBlocksError: The pool has no room.
            ProtocolError: The request already holds blocks.
        """
        owner = decode_owner(request)
        with self._lock:
            now = self._clock.now()
            deadline = now + min(seconds, _MAX_GRANT_SECONDS)
            keys = keys[: tokens // self.layout.block_tokens]
            blocks = self.layout.blocks_for(tokens)
            self._require_grown(owner, keys, blocks)
            try:
                got = self._pool.acquire(owner, keys, blocks, deadline, now, namespace, counts=False)
            except OutOfBlocksError:
                self.num_refusals += 1
                raise
            cached_tokens = got.cached_blocks * self.layout.block_tokens
            grant = Grant(*self._ledger.numbers.next(), request, got.blocks, tokens, cached_tokens, self._checksum_every)
            done = self._ledger.open(grant, deadline)
        self._notify(done)
        return grant

    def draft(self, request: Receive) -> Grant:
        """Return the grant that :meth:`receive` would open. It is not checked yet, and permits no write."""
        with self._lock:
            number, epoch = self._ledger.numbers.next()
        return Grant(number, epoch, request.request, request.blocks, request.tokens, request.cached_tokens, self._checksum_every)

    def receive(self, request: Receive, draft: Grant | None = None) -> Grant:
        """Open and return a grant, which lets a peer write KV to blocks that the engine has allocated.

        Raises ProtocolError if the block IDs are invalid or the blocks are already in use.
        """
        require_whole_blocks(self.layout, request)
        grant = draft or self.draft(request)
        owner = decode_owner(request.request)
        with self._lock:
            now = self._clock.now()
            deadline = now + min(request.timeout_seconds, _MAX_GRANT_SECONDS)
            try:
                self._pool.claim(owner, grant.blocks[grant.cached_tokens // self.layout.block_tokens :], deadline, now)
            except ProtocolError as error:
                raise refuse_receive(request, f"{error.what}: {error.why}") from None
            try:
                self._ledger.open(grant, deadline)
            # The request has a duplicate or out-of-range block ID. claim() has checked only the blocks to be written, and not
            # those of the cached prefix. This is invalid input and not a bug, so convert the InternalError.
            except InternalError:
                self._pool.release(owner)
                why = f"it names a block twice, or one outside the pool of {self.layout.blocks}"
                raise refuse_receive(request, why) from None
        return grant

    def conclude(self, grant: Grant) -> bool:
        """Hand a completed incoming transfer's blocks back to the engine that allocated them, and return True.

        Return False if the peer may still write them. Raises the transfer's error if it failed, and StaleGrantError if it is
        unknown.
        """
        with self._lock:
            if grant.grant in self._ledger.failures and self._pool.is_quarantined(decode_owner(grant.request)):
                return False
            if (owner := self._adopt(grant.grant, grant.epoch)) is not None:
                self._pool.release(owner)
            return owner is not None

    def revoke(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> bool:
        """Withdraw a peer's right to write, and fail its transfer. Return False if the transfer has ended or is unknown."""
        with self._lock:
            try:
                done = self._ledger.apply(self._grants.revoke(grant, epoch, error))
            except StaleGrantError:
                return False
        self._notify(done)
        return True

    def adopt(self, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...] | None:
        """Make the worker the owner of the blocks that an incoming transfer has filled, and return their IDs.

        Return None if the transfer is not complete yet. Raise the transfer's error if it failed, and StaleGrantError if it is
        unknown.
        """
        with self._lock:
            return None if (owner := self._adopt(grant, epoch)) is None else self._pool.bind(owner)

    def count_missing(self, grant: GrantId) -> int:
        """Return how many rows and checksums of an incoming transfer have yet to arrive, or 0 if it is unknown."""
        with self._lock:
            return self._grants.count_missing(grant)

    def find_usable_end(self, grant: GrantId) -> int:
        """Return the token position up to which the engine may already copy the KV of an unfinished incoming transfer.

        That KV has arrived, but its checksums are not verified yet. The result is 0 if nothing may be copied early.
        """
        with self._lock:
            return self._grants.find_usable_end(grant)

    def expire(self, read: Collection[OwnerId] = ()) -> float | None:
        """Free the blocks of expired incoming transfers and leases, and return the seconds until the next deadline, or None.

        ``read`` has the IDs of the block reservations that an outgoing transfer is still reading. If one of those expires, its
        blocks are kept from reuse instead of freed.
        """
        with self._lock:
            now = self._clock.now()
            done = self._ledger.apply(self._grants.expire(now))
            expired = self._pool.expire(now, read)
            for owner in filter(self._pool.is_quarantined, expired):
                self._ledger.quarantines.enter(owner, len(self._pool.blocks_of(owner)), _EXPIRED, now)
            self._ledger.quarantines.log_new()
            deadlines = [due for due in (self._grants.next_deadline(), self._pool.next_deadline()) if due is not None]
        self._notify(done)
        for owner in expired:
            log.warning("reclaimed the blocks of an expired hold: %s", logs.shown(owner=owner))
        return min(deadlines) - now if deadlines else None

    # The transfer receiver calls the following methods (its Gate interface) to report the writes and failures of incoming KV
    # transfers. Reports about a transfer that has already ended are ignored.

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, source: Layout | None = None) -> None:
        """Record that a peer has written the KV of the layers and tokens in ``span``. ``grant`` is the incoming transfer's ID."""
        with self._lock:
            if commands := self._grants.arrived(grant, epoch, span, nbytes, self._clock.now(), source):
                done = self._ledger.apply(commands)
            else:
                done = []
                self._ledger.advance_checksums(grant, source, wrote_all_layers=span.layers == self.layout.layers)
        if done or grant in self.counted:
            self._settled(grant)
        self._finish_checksums()

    def vouched(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where, source: Layout | None = None
    ) -> None:
        """Record the checksums that the sender computed for an incoming transfer. None means that it computes none."""
        with self._lock:
            done = self._ledger.apply(self._grants.vouched(grant, epoch, checksums, writer, self._clock.now(), source))
        self._notify(done)
        self._finish_checksums()

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        """Record that the peer's last write for an incoming transfer has drained, after its write access was withdrawn."""
        with self._lock:
            done = self._ledger.apply(self._grants.quiet(grant, epoch))
        self._notify(done)
        self._finish_checksums()

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        """Fail an incoming transfer whose sender has aborted or disconnected."""
        with self._lock:
            done = self._ledger.apply(self._grants.peer_failed(grant, epoch, error))
        self._notify(done)

    # The following methods report the pool's status.

    @property
    def available(self) -> int:
        """The number of blocks that can be allocated now, or as soon as the store has grown."""
        with self._lock:
            return self._pool.available + self._num_coming

    def counts(self) -> PoolCounts:
        with self._lock:
            return self._pool.counts()

    def holdings(self) -> tuple[Holding, ...]:
        with self._lock:
            return tuple(self._placed(holding) for holding in self._pool.holdings(self._clock.now()))

    def check_invariants(self) -> None:
        """Raise AssertionError if the pool or the grant table is inconsistent."""
        with self._lock:
            self._pool.check_invariants()
            self._grants.check_invariants()

    def _require_grown(self, owner: OwnerId, keys: Sequence[BlockKey], num_blocks: int) -> None:
        """Raise OutOfBlocksError if a growing store lacks the empty blocks for an allocation, so that it need not evict."""
        if not self._num_coming or num_blocks > self.layout.blocks:
            return
        counts = self._pool.counts()
        num_new = num_blocks - self._pool.count_prefix(keys)
        if num_new > counts.free - counts.cached:
            self.num_refusals += 1
            raise OutOfBlocksError(f"{owner} needs {num_new} free blocks", why="the store is still growing", hint="Retry.")

    def _prepare_seal(self, owner: OwnerId) -> bool:
        """Advance the pool's clock, and return whether the blocks of ``owner`` may enter the cache."""
        self._ledger.require_adopted(owner)
        self._pool.pass_time(self._clock.now())
        return not any(self.layout.windows) and not self._is_void(owner)

    def _is_void(self, owner: OwnerId) -> bool:
        return owner in self._void and bool(self._pool.blocks_of(owner)) and self._pool.held_since(owner) == self._void[owner]

    def _adopt(self, grant: GrantId, epoch: Epoch) -> OwnerId | None:
        if (failure := self._ledger.failures.get(grant)) is not None:
            # Raise a copy. Raising the stored error would attach the callers' frames to it, and keep their variables alive.
            raise copy.copy(failure) from failure.__cause__
        if self._grants.state(grant, epoch) is not GrantState.COMPLETE:
            return None
        _, owner = self._grants.adopt(grant, epoch)
        del self._ledger.unadopted[owner]
        return owner

    def _placed(self, holding: Holding) -> Holding:
        """Add a request's stage (prefill, hand-off or decode) and the ID of its incoming transfer to its status entry."""
        owner = holding.owner
        grant = (
            self._ledger.unadopted[owner].grant if owner in self._ledger.unadopted else self._ledger.quarantines.grant_of(owner)
        )
        request = request_of(owner)
        stages = {prefill_owner(request): Stage.PREFILL, decode_owner(request): Stage.DECODE}
        return replace(holding, stage=stages.get(owner) if grant is None else Stage.HANDOFF, grant=grant)

    def _finish_checksums(self) -> None:
        """Verify the checksums of the incoming transfers whose last write has ended.

        Hashing runs outside the lock, so a transfer may end in the meantime.
        """
        if not self._ledger.due:
            return
        with self._lock:
            due = self._ledger.due
            self._ledger.due = []
        for running, on_done in due:
            if (checksums := running.finish(on_done, is_awaited=True)) is not None:
                on_done(checksums)

    def _checked(self, grant: Grant, source: Layout | None, checksums: Sequence[int]) -> None:
        """Pass on the checksums of an incoming transfer's received pages, to be compared with those that the sender computed."""
        with self._lock:
            done = self._ledger.apply(self._grants.checked(grant.grant, grant.epoch, checksums, source))
        self._notify(done)

    def _notify(self, grants: Iterable[GrantId]) -> None:
        for grant in dict.fromkeys(grants):
            self._settled(grant)


def require_whole_blocks(layout: Layout, request: Receive) -> None:
    """Raise ProtocolError unless the request has exactly the blocks that its tokens need, and a valid cached prefix.

    That prefix must end at a block boundary, and be shorter than the prompt.
    """
    size = layout.block_tokens
    count = len(request.blocks)
    cached = request.cached_tokens
    if count != layout.blocks_for(request.tokens) or cached % size or not 0 <= cached < request.tokens:
        raise refuse_receive(request, f"{count} blocks of {size} tokens do not fit {request.tokens} tokens with {cached} cached")


def refuse_receive(request: Receive, why: str) -> ProtocolError:
    return ProtocolError(f"{request.request} cannot be received", where=Where(stage=Stage.GRANT), why=why)


@dataclass(frozen=True, slots=True)
class PoolGeneration:
    """A pool's block store, sender and receiver for one model and layout.

    The registered memory, ``regions``, belongs to the pool and is reused for the next model or layout.

    If the daemon manages allocation, the generation outlives its worker, so a restarted worker finds its cached blocks.
    """

    regions: Regions
    store: Store
    engine: Engine
    receiver: Receiver

    @property
    def arena(self) -> Bytes:
        """The pool's shared memory, which is its only registered region."""
        return self.regions.memory(0)

    def serves(self, layout: Layout, fingerprint: Fingerprint) -> bool:
        """Return whether a worker with this layout, pool size and fingerprint can reuse the existing blocks."""
        return self.store.stored_layout == layout and self.store.fingerprint == fingerprint

    def close(self) -> None:
        """Fail all hand-offs, close all links and join their threads. None of them accesses the pool's memory afterwards."""
        self.engine.close()
        self.receiver.close()
