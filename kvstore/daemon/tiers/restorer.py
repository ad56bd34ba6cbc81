"""Fills cache misses from disk, peers and the object store before a worker receives its blocks.

The request waits, so restores have a short timeout and the worker computes whatever is still missing. Restored blocks take the
place of blocks that the request would have allocated anyway.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from itertools import count
from typing import TYPE_CHECKING, Protocol

from kvferry.common.protocol.restores import RESTORE_SECONDS
from kvferry.control import Acquire, Acquired
from kvferry.errors import CancelledByCallerError, OverloadedError, Stage, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.shards.source import ShardSource
from kvferry.types import OwnerId, request_of

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

_MAX_AT_ONCE = 16
_MAX_WAITING = 1024
_RETRY_SECONDS = 0.02
_LEASE_SECONDS = RESTORE_SECONDS + 1.0

_Names = tuple[Sequence[str], Sequence[str]]  # The name of each block, and the salt of each rank.


class Source(Protocol):
    """A disk, peer or object store from which cached blocks can be restored into the pool's memory."""

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        """Restore the blocks that follow ``keys[:stored]``, and return the new length of the cached prefix.

        A failing source returns ``stored`` instead of raising. Cancellation must leave no partially written block cached.
        """


class PeerSource(Protocol):
    """A source that, with ``is_patient``, bounds its reads by their progress instead of by a timeout."""

    async def bring(
        self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE, *, is_patient: bool = False
    ) -> int: ...


@dataclass(eq=False)
class Restorer:
    """Loads a request's missing blocks from disk, peers or the object store before the worker gets its blocks. Event loop only.

    It tries ``sources`` in order, of which ``local`` is this host's disk. Finally it tries to assemble the blocks from the KV
    shards that earlier kvferry releases stored separately for each tensor-parallel rank.
    """

    sources: Sequence[Source]
    local: Source | None = None
    peers: PeerSource | None = None
    _: KW_ONLY
    state: PoolState
    holds: Holds
    gate: Gate
    disk: DiskTier | None
    objects: ObjectTier | None

    def __post_init__(self) -> None:
        self._shards = None
        if self.disk is not None or self.objects is not None:
            self._shards = ShardSource(state=self.state, order=self.gate.order, disk=self.disk, objects=self.objects)
        # For each request that waits for a restore, the ID of the lease that protects its cached prefix from eviction meanwhile.
        self._leases: dict[OwnerId, OwnerId] = {}
        # The timeout of each running restore, by the ID of the lease that holds its blocks.
        self._timeouts: dict[OwnerId, asyncio.Timeout] = {}
        # Maps a future that signals the end of each running restore to its block keys. A request that needs the same blocks waits
        # for that future instead of reading them again.
        self._in_flight: dict[asyncio.Future[None], Sequence[BlockKey]] = {}
        # The numbers of blocks restored so far from disk, peers and the object store for each waiting request, by its lease ID.
        self._restored: dict[OwnerId, list[int]] = {}
        self._turns = asyncio.Semaphore(_MAX_AT_ONCE)
        self._numbers = count(1)

    async def acquire(
        self,
        request: Acquire,
        *,
        hits_only: bool = False,
        waits: bool = False,
        named: _Names | None = None,
        skip_objects: bool = False,
        retries: bool = True,
    ) -> Acquired:
        """Fill a request's cache misses from disk, peers or the object store, and then reserve its blocks for the worker.

        Args:
            hits_only: Reserve only the cached prefix, and allocate no blocks for the rest of the prompt.
            waits: Retry while a miss is temporary, because free blocks are lacking or a storage tier is slow or still opening.
                Reads from peers then do not count toward the timeout.
            named: The block names, if the client derives its keys from names instead of tokens. They serve to find blocks that
                earlier releases stored separately for each rank.
            skip_objects: Do not read from the object store.
            retries: If false, ``waits`` reports a temporary miss at once, because the caller holds blocks that others may need.

        Raises:
            CancelledByCallerError: The request was released or the worker detached in the meantime.
            OverloadedError: ``waits`` is set, and the call has timed out or too many calls are waiting. The caller retries until
                its own deadline.
        """
        store = self.state.generation.store
        owner = request.owner

        def count_hits() -> int:
            return store.ask(lambda pool, _: pool.count_prefix(request.keys))

        def take(lease: OwnerId | None = None) -> Acquired:
            num_blocks = count_hits() if hits_only else request.blocks
            if hits_only and not num_blocks:
                return Acquired((), 0)
            return store.acquire(owner, request.keys, num_blocks, request.namespace, replaces=lease)

        def would_find_more() -> bool:
            if not waits or (num_hits := count_hits()) == len(request.keys):
                return False
            tiers = (self.disk, None if skip_objects else self.objects)
            is_in_tier = any(tier is not None and tier.can_restore_soon(request.keys[num_hits]) for tier in tiers)
            return is_in_tier or store.num_refusals > num_refusals

        if not self.sources or owner in self._leases or count_hits() == len(request.keys):
            return take()
        if len(self._leases) >= _MAX_WAITING:
            if waits:
                raise _make_busy_error()
            return take()
        self.state.session.on_end(self.worker_left)
        lease = self._leases[owner] = OwnerId(f"{request_of(owner)}/restoring-{next(self._numbers)}")
        # Remember the pool's count of failed allocations before each attempt to load the blocks into memory. If the count rises,
        # the attempt may have run out of memory, and is worth retrying. The initial -1 makes a timeout before the first attempt
        # look like such a rise.
        num_refusals = -1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESTORE_SECONDS) as self._timeouts[lease]:
                    while True:
                        async with self._turns:
                            num_refusals = store.num_refusals
                            await self._restore(
                                lease, request, named, hits_only=hits_only, waits=waits, skip_objects=skip_objects
                            )
                        if not retries or not would_find_more():
                            break
                        # Release the prefix before waiting, or waiting requests could hold the blocks that each other needs.
                        store.release(lease, wanted=True)
                        await asyncio.sleep(_RETRY_SECONDS)
            if self._leases.get(owner) != lease:
                raise CancelledByCallerError(f"{owner} was cancelled", where=Where(stage=Stage.PREFILL))
            is_behind_other = waits and self._timeouts[lease].expired() and self._find_in_flight(request.keys, count_hits())
            if is_behind_other or would_find_more():
                raise _make_busy_error()
            return replace(take(lease), restored=tuple(self._restored.get(lease, ())))
        finally:
            self._restored.pop(lease, None)
            self._timeouts.pop(lease, None)
            store.release(lease)
            if self._leases.get(owner) == lease:
                del self._leases[owner]

    def cancel(self, owner: OwnerId) -> None:
        """Cancel the restore for which the request ``owner`` is waiting, if any. Its call raises CancelledByCallerError."""
        timeout = self._timeouts.get(self._leases.pop(owner, owner))
        if timeout is not None and not timeout.expired():
            timeout.reschedule(0.0)

    def worker_left(self) -> None:
        """Cancel all requests that are waiting for blocks to be restored, because the worker has detached."""
        for owner in list(self._leases):
            self.cancel(owner)

    async def _restore(
        self, lease: OwnerId, request: Acquire, named: _Names | None, *, hits_only: bool, waits: bool, skip_objects: bool
    ) -> None:
        """Load the request's missing blocks from disk, peers or object storage, or wait for a request that is loading them.

        The request's cached prefix is protected from eviction by a lease, whose ID is ``lease``.
        """
        keys = request.keys
        before = -1
        while (stored := self._hold(lease, keys)) > before and self._should_restore(request, stored, hits_only=hits_only):
            other = self._find_in_flight(keys, stored)
            if other is None:
                stored = await self._try_sources(lease, request, stored, waits=waits, skip_objects=skip_objects)
                break
            await asyncio.wait({other})
            # Another request was restoring the same blocks. If it was cut short, always try again, which -1 ensures. Otherwise it
            # has already tried the disk, peers and bucket, so continue only if the cached prefix has grown.
            before = -1 if other.cancelled() else stored
        # Finally, try to assemble the missing blocks from the per-rank KV shards that earlier releases stored. Do so even after
        # waiting for another restore of this prefix: finding shards needs the prompt's tokens, which that restore lacked if it
        # was a prefetch.
        if (
            self._shards is not None
            and self._should_restore(request, stored, hits_only=hits_only)
            and await self._shards.bring(request, stored, named) > stored
        ):
            self._hold(lease, keys)

    def _find_in_flight(self, keys: Sequence[BlockKey], stored: int) -> asyncio.Future[None] | None:
        """Return the future of a running restore that includes the first missing block, if there is one."""
        if stored == len(keys):
            return None
        return next((done for done, theirs in self._in_flight.items() if keys[stored] in theirs[stored : stored + 1]), None)

    async def _bring(self, source: Source, lease: OwnerId, request: Acquire, stored: int, *, waits: bool) -> int:
        """Do :meth:`Source.bring`. With ``waits``, the restore's timeout is paused during a read from peers."""
        peers = self.peers
        timeout = self._timeouts[lease]
        now = asyncio.get_running_loop().time
        seconds_left = (timeout.when() or 0.0) - now()
        if not waits or peers is None or source is not peers:
            return await source.bring(request.keys, stored, request.namespace)
        if seconds_left <= 0:  # The restore has timed out or was cancelled before the peers had their turn.
            raise _make_busy_error()
        timeout.reschedule(None)
        if stored:
            self._hold(lease, request.keys, MAX_READ_SECONDS)
        stored = await peers.bring(request.keys, stored, request.namespace, is_patient=True)
        if timeout.when() is None:  # Otherwise the restore has just been cancelled.
            timeout.reschedule(now() + seconds_left)
        return stored

    async def _try_sources(self, lease: OwnerId, request: Acquire, stored: int, *, waits: bool, skip_objects: bool) -> int:
        keys = request.keys
        namespace = request.namespace
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._in_flight[done] = keys
        try:
            for source in self.sources:
                if request.skip_peer_fetch and source is not self.local:
                    continue
                if skip_objects and source is self.objects:
                    continue
                if stored < len(keys) and await self._bring(source, lease, request, stored, waits=waits) > stored:
                    # If this tier or peer has delivered data that was since replaced, deleted or erased, evict it now, so that
                    # the next one is asked for a newer version.
                    if not stored:
                        self.gate.clear(keys, namespace)
                    before = stored
                    stored = self._hold(lease, keys)
                    tier = 0 if source is self.local else 2 if source is self.objects else 1
                    self._restored.setdefault(lease, [0, 0, 0])[tier] += max(0, stored - before)
            # Other requests for the same blocks wait on ``done`` instead of repeating this restore. Resolve it only if all
            # sources were tried. If peers or the bucket were skipped, it is cancelled below, which tells those requests to run
            # their own restores.
            if not (request.skip_peer_fetch or skip_objects):
                done.set_result(None)
            return stored
        finally:
            del self._in_flight[done]
            done.cancel()

    def _hold(self, lease: OwnerId, keys: Sequence[BlockKey], extra_seconds: float = 0.0) -> int:
        """Protect the blocks of the prefix ``keys`` that are in memory from eviction during a restore, and return their number.

        ``lease`` is the ID under which they are reserved. No cache hit is counted until the request takes the blocks after the
        restore.
        """
        # Abort the restore if the worker has detached from the sidecar: reading ``generation`` raises in that case.
        _ = self.state.generation
        return len(self.holds.lease(lease, keys, _LEASE_SECONDS + extra_seconds, counts=False, extends=True))

    def _should_restore(self, request: Acquire, stored: int, *, hits_only: bool) -> bool:
        """Return whether the request has missing blocks to restore, and the pool has room for all the blocks that it needs.

        Room is not checked if the caller wants only the cached prefix (``hits_only``).
        """
        return stored < len(request.keys) and (hits_only or request.blocks - stored <= self.state.generation.store.available)


def _make_busy_error() -> OverloadedError:
    return OverloadedError("the store is busy", why="a restore waits for free blocks or for the disk", hint="Retry.")
