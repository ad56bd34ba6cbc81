"""Thread-safe access to the block pool and grants of one pool generation.

One lock covers both. Nothing under it blocks or copies KV.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from types import MappingProxyType
from typing import Protocol, TypeVar

from kvferry import logs
from kvferry.clock import Clock
from kvferry.control import Acquired, OpenGrant, Receive
from kvferry.errors import (
    CancelledByCallerError,
    ChecksumMismatchError,
    DeadlineExceededError,
    KvferryError,
    OutOfBlocksError,
    ProtocolError,
    Stage,
    StaleGrantError,
    VersionMismatchError,
    Where,
)
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.kvstore.daemon.pools.deadlocks import DeadlockDetector
from kvferry.kvstore.daemon.pools.quarantines import Quarantines
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.journal import Changes
from kvferry.kvstore.pool import BlockPool
from kvferry.layout import Layout
from kvferry.node import Holding
from kvferry.transfer.checksummer import Checks
from kvferry.transfer.checksums import CHECKSUM_EVERY
from kvferry.transfer.grants import (
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantState,
    GrantTable,
    OpenWindow,
    writable,
)
from kvferry.transfer.plan import Offsets
from kvferry.types import (
    BlockId,
    Epoch,
    GrantId,
    OwnerId,
    PoolCounts,
    RequestId,
    Verify,
    decode_owner,
    is_probe,
    prefill_owner,
    request_of,
)

__all__ = ["GrantNumbers", "Store", "Windows"]

log = logging.getLogger(__name__)

T = TypeVar("T")

# Number of failed grants whose errors are kept for callers that await them late.
_MAX_FAILURES = 1024
# Upper bound on a grant's lifetime, whatever timeout was requested.
_MAX_GRANT_SECONDS = 3600.0


_EXPIRED = DeadlineExceededError("the hold expired while a peer may still be reading")


class GrantNumbers:
    """Generates grant IDs and epochs. The random start makes collisions with an earlier incarnation unlikely."""

    def __init__(self, random: Random) -> None:
        self._grant = random.getrandbits(63)
        self._epoch = random.getrandbits(31)

    def next(self) -> tuple[GrantId, Epoch]:
        self._grant += 1
        self._epoch = (self._epoch + 1) % (1 << 32)
        return GrantId(self._grant), Epoch(self._epoch)


class Windows(Protocol):
    """The native endpoint's write windows. Neither method may block."""

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        """Allow writes tagged with ``window`` and ``epoch`` to the given extents of ``region``."""

    def close_window(self, window: int) -> bool:
        """Reject new writes and return whether none is in flight. If one is, ``Store.quiet`` is called when it ends."""


class Store:
    """The blocks of one layout and fingerprint, located at the start of ``region``. Thread-safe.

    Args:
        settled: Called outside the lock, on any thread, when a grant completes or fails and when a failed grant's blocks are
            freed. Inside :meth:`counting`, it is also called when pages arrive.
        checks: Computes checksums, and is required for ``verify``. If given, probes are always fully verified.
        policy: The eviction policy.
        quotas: Maximum number of blocks per namespace.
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
    ) -> None:
        self.layout = layout
        self.fingerprint = fingerprint
        self._numbers = numbers
        self._clock = clock
        self._windows = windows
        self._region = region
        self._settled = settled
        self._checksum_every = CHECKSUM_EVERY[verify]
        self._checks = checks
        self._lock = threading.Lock()
        self._pool = BlockPool(layout.blocks, policy, quotas)
        self._grants = GrantTable(layout)
        self._open: dict[OwnerId, Grant] = {}  # not adopted yet, by the owner of their blocks
        self._deadlocks = DeadlockDetector()
        self._quarantines = Quarantines()
        self._failures: OrderedDict[GrantId, KvferryError] = OrderedDict()
        self._counted: set[GrantId] = set()

    # Blocks held by the worker.

    def acquire(self, owner: OwnerId, keys: Sequence[BlockKey], blocks: int, namespace: Namespace = NO_NAMESPACE) -> Acquired:
        """Allocate blocks without a deadline, reusing the cached prefix. Repeated failures may preempt a deadlocked grant."""
        done: list[GrantId] = []
        try:
            with self._lock:
                now = self._clock.now()
                try:
                    acquired = self._pool.acquire(owner, keys, blocks, None, now, namespace)
                except OutOfBlocksError:
                    done = self._end_standoff(owner, blocks, now)
                    raise
                self._deadlocks.served(owner)
                return acquired
        finally:
            self._notify(done)

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        with self._lock:
            self._require_adopted(owner)
            return self._pool.extend(owner, blocks)

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey], after: BlockKey | None = None) -> None:
        """Cache blocks under ``keys``. With sliding windows nothing is cached, because hand-offs leave such blocks incomplete."""
        with self._lock:
            self._require_adopted(owner)
            if any(self.layout.windows):
                return
            self._pool.pass_time(self._clock.now())
            self._pool.seal(owner, blocks, keys, after)

    def release(self, owner: OwnerId, *, wanted: bool = False) -> None:
        """Release the owner's blocks, or revoke its grant if not yet adopted. Quarantined blocks stay in quarantine.

        ``wanted`` is passed to :meth:`BlockPool.release`.
        """
        with self._lock:
            self._pool.pass_time(self._clock.now())
            grant = self._open.get(owner)
            if grant is not None:
                why = CancelledByCallerError(f"request {grant.request} was cancelled", where=Where(stage=Stage.DECODE))
                done = self._carry_out(self._grants.revoke(grant.grant, grant.epoch, why))
            else:
                done = []
                if not self._pool.is_quarantined(owner):
                    self._pool.release(owner, wanted=wanted)
        self._notify(done)

    def is_quarantined(self, owner: OwnerId) -> bool:
        """Return whether a peer may still access the blocks that the owner held."""
        with self._lock:
            return self._pool.is_quarantined(owner)

    def blocks_of(self, owner: OwnerId) -> tuple[BlockId, ...]:
        """Return the owner's blocks, or none if they are quarantined. Raises StaleGrantError before its grant is adopted."""
        with self._lock:
            self._require_adopted(owner)
            return () if self._pool.is_quarantined(owner) else self._pool.blocks_of(owner)

    def namespace_of(self, owner: OwnerId) -> Namespace:
        """Return the namespace for which the owner holds blocks."""
        with self._lock:
            return self._pool.namespace_of(owner)

    def quarantine(self, owner: OwnerId, why: KvferryError) -> None:
        """Quarantine the owner's blocks, if it has any, because a peer may still read them."""
        with self._lock:
            if self._pool.blocks_of(owner) and not self._pool.is_quarantined(owner):
                self._enter_quarantine(owner, why)
                self._quarantines.tell()

    def release_quarantine(self, owner: OwnerId) -> None:
        """Free the owner's quarantined blocks, if any, once no peer can read them."""
        with self._lock:
            if self._pool.is_quarantined(owner):
                self._leave_quarantine(owner)

    def worker_left(self, error: KvferryError) -> None:
        """Fail all open grants with ``error`` and release all blocks that are not quarantined."""
        with self._lock:
            done = []
            for grant in list(self._open.values()):
                done += self._carry_out(self._grants.revoke(grant.grant, grant.epoch, error))
            for owner in self._pool.owners():
                if not self._pool.is_quarantined(owner):
                    self._pool.release(owner)
        self._notify(done)

    # Cached blocks and leases.

    def ask(self, question: Callable[[BlockPool, float], T]) -> T:
        """Call ``question(pool, now)`` under the lock and return its result. It may pin or evict blocks."""
        with self._lock:
            self._pool.pass_time(now := self._clock.now())
            return question(self._pool, now)

    @property
    def position(self) -> int:
        """The current position of the pool's journal."""
        with self._lock:
            return self._pool.position

    def changes(self, position: int) -> Changes:
        """Return the journal entries after ``position``."""
        with self._lock:
            return self._pool.changes(position)

    def stored_prompts(self, known: Collection[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]:
        """Return the key chains of the cached prefixes whose last key is not in ``known``."""
        with self._lock:
            return self._pool.stored_prompts(known)

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]:
        """Return the block cached under each key, or None for a miss."""
        with self._lock:
            return self._pool.find(keys)

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
    ) -> tuple[BlockId, ...]:
        """Lease the cached prefix of ``keys`` for ``seconds``. ``counts`` makes it a use for the eviction policy."""
        with self._lock:
            now = self._clock.now()
            return self._pool.lease(owner, keys, now + seconds, now, namespace, counts=counts)

    def renew(self, owner: OwnerId, seconds: float) -> None:
        """Extend a lease until ``seconds`` from now."""
        with self._lock:
            self._pool.renew(owner, self._clock.now() + seconds)

    # Grants.

    def open_grant(self, request: OpenGrant, *, prefills_here: bool = False, counts: bool = True) -> Grant:
        """Allocate blocks for a whole prompt and let one peer write them until the deadline.

        ``prefills_here`` reserves half of the pool for local prefill.

        Raises:
            OutOfBlocksError: The pool has no room.
            ProtocolError: The request already holds blocks.
            VersionMismatchError: Full verification is required, but the caller does not support checksums.
        """
        owner = decode_owner(request.request)
        if self._checksum_every == CHECKSUM_EVERY[Verify.FULL] and not request.keeps_checksums:
            raise VersionMismatchError(
                f"cannot open a grant for {request.request}",
                where=Where(stage=Stage.GRANT),
                why="this daemon runs with --verify=full, and the caller does not support checksums",
                hint="Upgrade the router.",
            )
        with self._lock:
            if prefills_here:
                self._require_room_to_prefill(owner, self.layout.blocks_for(request.tokens))
            now = self._clock.now()
            deadline = now + min(request.timeout_seconds, _MAX_GRANT_SECONDS)
            keys = request.keys[: request.tokens // self.layout.block_tokens]
            blocks = self.layout.blocks_for(request.tokens)
            got = self._pool.acquire(owner, keys, blocks, deadline, now, request.namespace, counts=counts)
            cached_tokens = got.cached_blocks * self.layout.block_tokens
            every = self._get_checksum_interval(request.request) if request.keeps_checksums else 0
            grant, done = self._grant(request.request, got.blocks, request.tokens, cached_tokens, deadline, every)
        self._notify(done)
        return grant

    def receive(self, request: Receive) -> Grant:
        """Open a grant on engine-allocated blocks. Raises ProtocolError if they are invalid or already held."""
        size, blocks, cached = self.layout.block_tokens, request.blocks, request.cached_tokens
        if len(blocks) != self.layout.blocks_for(request.tokens) or cached % size or cached >= request.tokens:
            raise ProtocolError(
                f"{request.request} cannot be received",
                where=Where(stage=Stage.GRANT),
                why=f"{len(blocks)} blocks of {size} tokens do not fit {request.tokens} tokens with {cached} cached",
            )
        if len(set(blocks)) < len(blocks) or max(blocks) >= self.layout.blocks:
            raise ProtocolError(
                f"{request.request} cannot be received",
                where=Where(stage=Stage.GRANT),
                why=f"it names a block twice, or one outside the pool of {self.layout.blocks}",
            )
        with self._lock:
            now = self._clock.now()
            deadline = now + min(request.timeout_seconds, _MAX_GRANT_SECONDS)
            self._pool.claim(decode_owner(request.request), blocks[cached // size :], deadline, now)
            every = self._get_checksum_interval(request.request)
            grant, done = self._grant(request.request, blocks, request.tokens, cached, deadline, every)
        self._notify(done)
        return grant

    def revoke(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> bool:
        """Revoke a grant. Return False if it has ended or is unknown."""
        with self._lock:
            try:
                done = self._carry_out(self._grants.revoke(grant, epoch, error))
            except StaleGrantError:
                return False
        self._notify(done)
        return True

    def adopt(self, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...] | None:
        """Pass a completed grant's blocks to the worker and return them, or return None if pages are missing.

        Raises the grant's error if it failed, and StaleGrantError if it is unknown.
        """
        with self._lock:
            failure = self._failures.get(grant)
            if failure is not None:
                raise failure.with_traceback(None)
            if self._grants.state(grant, epoch) is not GrantState.COMPLETE:
                return None
            _, owner = self._grants.adopt(grant, epoch)
            del self._open[owner]
            return self._pool.bind(owner)

    @contextmanager
    def counting(self, grant: GrantId) -> Iterator[None]:
        """Call ``settled`` on every arrival for ``grant`` within this context. Supports one caller per grant."""
        self._counted.add(grant)
        try:
            yield
        finally:
            self._counted.discard(grant)

    def layers_in(self, grant: GrantId, epoch: Epoch) -> int:
        """Return the number of leading layers that are complete. Raises StaleGrantError if the grant has ended."""
        with self._lock:
            return self._grants.layers_in(grant, epoch)

    def expire(self, read: Collection[OwnerId] = ()) -> float | None:
        """Reclaim expired grants and holds, and return the seconds until the next deadline, or None.

        Peers are still reading the blocks of the owners in ``read``, so those blocks enter quarantine.
        """
        with self._lock:
            now = self._clock.now()
            done = self._carry_out(self._grants.expire(now))
            expired = self._pool.expire(now, read)
            for owner in filter(self._pool.is_quarantined, expired):
                self._quarantines.enter(owner, len(self._pool.blocks_of(owner)), _EXPIRED, now)
            self._quarantines.tell()
            deadlines = [due for due in (self._grants.next_deadline(), self._pool.next_deadline()) if due is not None]
        self._notify(done)
        for owner in expired:
            log.warning("reclaimed the blocks of an expired hold: %s", logs.shown(owner=owner))
        return min(deadlines) - now if deadlines else None

    # The receiver's Gate protocol. Events for grants that have ended are ignored.

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int) -> None:
        """Record a completed write."""
        with self._lock:
            done = self._carry_out(self._grants.arrived(grant, epoch, span, nbytes, self._clock.now()))
        self._notify([*done, grant] if grant in self._counted else done)

    def vouched(self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where) -> None:
        """Record the writer's checksums. None means that it does not support them."""
        with self._lock:
            done = self._carry_out(self._grants.vouched(grant, epoch, checksums, writer, self._clock.now()))
        self._notify(done)

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        """Record that no write to the grant's closed window is still in flight."""
        with self._lock:
            done = self._carry_out(self._grants.quiet(grant, epoch))
        self._notify(done)

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        """Fail a grant whose writer aborted or disconnected."""
        with self._lock:
            done = self._carry_out(self._grants.peer_failed(grant, epoch, error))
        self._notify(done)

    # Status.

    @property
    def available(self) -> int:
        """The number of blocks that can be allocated now."""
        with self._lock:
            return self._pool.available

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

    def _placed(self, holding: Holding) -> Holding:
        """Return ``holding`` with its stage and grant, where known."""
        owner = holding.owner
        grant = self._open[owner].grant if owner in self._open else self._quarantines.grant_of(owner)
        request = request_of(owner)
        stages = {prefill_owner(request): Stage.PREFILL, decode_owner(request): Stage.DECODE}
        return replace(holding, stage=stages.get(owner) if grant is None else Stage.HANDOFF, grant=grant)

    def _get_checksum_interval(self, request: RequestId) -> int:
        """Return the checksum interval in blocks for a request. Probes verify every block."""
        return 1 if self._checks is not None and is_probe(request) else self._checksum_every

    def _grant(
        self, request: RequestId, blocks: tuple[BlockId, ...], tokens: int, cached_tokens: int, deadline: float, every: int
    ) -> tuple[Grant, list[GrantId]]:
        """Open a grant on blocks that the request already holds. Also return the grants to notify."""
        number, epoch = self._numbers.next()
        grant = Grant(number, epoch, request, blocks, tokens, cached_tokens, every)
        owner = decode_owner(request)
        commands = self._grants.open(grant, owner, deadline)
        self._open[owner] = grant
        return grant, self._carry_out(commands)

    def _enter_quarantine(self, owner: OwnerId, why: KvferryError, grant: GrantId | None = None) -> None:
        self._pool.quarantine(owner)
        self._quarantines.enter(owner, len(self._pool.blocks_of(owner)), why, self._clock.now(), grant)

    def _leave_quarantine(self, owner: OwnerId) -> None:
        self._pool.release_quarantine(owner)
        self._quarantines.leave(owner, self._clock.now())

    def _carry_out(self, commands: Iterable[Command]) -> list[GrantId]:
        """Execute the grant table's commands, and return the grants to notify after the lock is released."""
        changed = self._execute(commands)
        self._quarantines.tell()
        return changed

    def _execute(self, commands: Iterable[Command]) -> list[GrantId]:
        """Execute commands. A failed grant's blocks stay in quarantine until no write can reach them."""
        changed = []
        for command in commands:
            match command:
                case OpenWindow(grant):
                    owed = writable(self.layout, grant)
                    self._windows.open_window(grant.grant, grant.epoch, self._region, owed.offsets, owed.lengths)
                case CloseWindow(grant):
                    if self._windows.close_window(grant.grant):
                        changed += self._execute(self._grants.quiet(grant.grant, grant.epoch))
                case CheckPages(grant):
                    assert self._checks is not None  # noqa: S101 - otherwise no grant requests checksums
                    self._checks.start(grant.blocks, self.layout, grant, partial(self._checked, grant))
                case Completed(grant):
                    changed.append(grant.grant)
                case Failed(grant, reason):
                    owner = decode_owner(grant.request)
                    error = reason.after(self._clock.now() - self._pool.held_since(owner))
                    del self._open[owner]
                    self._remember(grant.grant, error)
                    self._enter_quarantine(owner, error, grant.grant)
                    changed.append(grant.grant)
                    level = logging.WARNING if isinstance(error, ChecksumMismatchError) else logging.INFO
                    log.log(level, "grant failed: %s", logs.shown(request=grant.request, grant=grant.grant, error=error))
                case FreeBlocks(owner):
                    changed += filter(None, [self._quarantines.grant_of(owner)])
                    self._leave_quarantine(owner)
        return changed

    def _checked(self, grant: Grant, checksums: Sequence[int]) -> None:
        """Compare the checksums of the received pages with the writer's."""
        with self._lock:
            done = self._carry_out(self._grants.checked(grant.grant, grant.epoch, checksums))
        self._notify(done)

    def _require_room_to_prefill(self, owner: OwnerId, blocks: int) -> None:
        """Limit open grants to half of the pool. Two pools full of grants would block each other's prefills."""
        waiting = sum(len(grant.blocks) for grant in self._open.values())
        limit = self.layout.blocks // 2
        if waiting and waiting + blocks > limit:
            raise OutOfBlocksError(
                f"{owner} needs {blocks} blocks",
                why=f"open grants hold {waiting} blocks, and a node that also runs prefill allows {limit}",
                hint="Retry when other requests have ended.",
            )

    def _end_standoff(self, owner: OwnerId, blocks: int, now: float) -> list[GrantId]:
        waiting = [grant for grant in self._open.values() if self._grants.is_untouched(grant.grant, grant.epoch)]
        victim = self._deadlocks.refused(owner, blocks, waiting, self._pool.usable, now)
        if victim is None:
            return []
        error = OutOfBlocksError(
            f"grant {victim.grant} was preempted",
            where=Where(stage=Stage.GRANT),
            why=f"it had received no data, and {request_of(owner)} is waiting for its blocks",
            hint="Retry when other requests have ended.",
        )
        return self._carry_out(self._grants.revoke(victim.grant, victim.epoch, error))

    def _remember(self, grant: GrantId, error: KvferryError) -> None:
        self._failures[grant] = error
        while len(self._failures) > _MAX_FAILURES:
            self._failures.popitem(last=False)

    def _notify(self, grants: Iterable[GrantId]) -> None:
        for grant in dict.fromkeys(grants):
            self._settled(grant)

    def _require_adopted(self, owner: OwnerId) -> None:
        if owner in self._open:
            raise StaleGrantError(f"{owner} cannot use its blocks yet", why="its grant has not been awaited")
