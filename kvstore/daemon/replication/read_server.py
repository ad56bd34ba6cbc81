"""Serves other sidecars' reads of cached blocks, by writing them into the memory that the reader has reserved."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from itertools import chain, count

from kvferry.control import BlocksRead, ReadBlocks
from kvferry.errors import LayoutMismatchError, OverloadedError, Stage, Where
from kvferry.handoff import HandoffReport
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication.copying import lease_prefix
from kvferry.kvstore.daemon.replication.peers import same_blocks
from kvferry.kvstore.daemon.replication.progress import MAX_READ_SECONDS
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.tiers.costs import Cost
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.value_batches import FindValues
from kvferry.transfer.transport import TrafficClass
from kvferry.types import OwnerId

__all__ = ["ReadServer"]

_MAX_READ_SECONDS = 10.0  # This limit applies if the reader does not watch its progress.
_MAX_READS = 32
# With this many outgoing transfers in flight, the pool counts as busy, so prefixes that peers read from it are replicated sooner.
# At that load, a 16 MiB read takes 2.4 times as long.
_BUSY_TRANSFERS = 3
# Fraction of the reader's deadline, and of its wait for progress, that disk reads may use. The rest is left for sending.
_DISK_SHARE = 0.5


class ReadServer:
    """Serves the ReadBlocks RPC, with which peers read cached blocks.

    Reads for waiting requests are reported to ``replicas``, which copies hot prefixes to more nodes.

    Blocks are restored from ``disk`` if that is faster than the reader's prefill. Only one remote read uses the disk at a time,
    which bounds the delay for the local worker.
    """

    def __init__(self, node: CachePool, replicas: Replicator, disk: DiskTier | None = None) -> None:
        self._node = node
        self._replicas = replicas
        self._disk = disk
        self._disk_lock = asyncio.Lock()
        self._disk_cost = Cost()
        self._relayed = 0  # The number of blocks reserved for disk restores on behalf of peers.
        self._num_in_flight = 0
        self._numbers = count(1)

    async def find_values(self, request: FindValues) -> tuple[BlockKey, ...]:
        """Return the keys of the requested values that :meth:`lend` would send from memory."""
        heads = list(filter(self._node.gate.may_lend, request.heads))
        found = self._node.gate.find_values(heads, request.namespace, request.max_blocks)
        keys = tuple(chain.from_iterable(found.whole))
        return keys if len(keys) <= request.max_blocks else ()

    async def lend(self, request: ReadBlocks, seconds: float) -> BlocksRead:
        """Send the requested blocks if all of them are cached.

        Raises:
            LayoutMismatchError: The reader holds a different shard of the model.
            OverloadedError: Too many reads are in flight.
            KvferryError: The transfer failed.
        """
        pool = self._node.last_generation
        where = Where(stage=Stage.PREFILL, peer=str(self._node.address))
        if not same_blocks(request.ticket.layout, pool.store.layout):
            raise LayoutMismatchError("cannot serve the read", where=where, why="this node caches a different shard of the model")
        if self._num_in_flight >= _MAX_READS:
            raise OverloadedError(f"{_MAX_READS} remote reads are already in flight", where=where, hint="Use another replica.")
        gate = self._node.gate
        if request.heads:
            found = gate.find_values(request.heads, request.namespace, len(request.keys))
            if len(found.whole) < len(request.heads) or not all(map(gate.may_lend, request.heads)):
                return BlocksRead(0, None)
        disk = None if request.heads else self._disk
        owner = OwnerId(f"{request.ticket.grant.request}/source")
        pushes = self._node.pushes
        deadline = pushes.clock.now() + min(seconds, MAX_READ_SECONDS if request.idle_seconds > 0 else _MAX_READ_SECONDS)
        busy = pushes.num_in_flight >= _BUSY_TRANSFERS
        self._num_in_flight += 1
        try:
            report = None if disk is None else await self._send_from_disk(disk, pool, request, deadline)
            if report is None:
                with lease_prefix(self._node, owner, request.keys, request.namespace) as stored:
                    if stored < len(request.keys):
                        return BlocksRead(stored, None)
                    left = max(0.0, deadline - pushes.clock.now())
                    report = await pushes.copy(pool, owner, request.ticket, left, _traffic(request))
        finally:
            self._num_in_flight -= 1
        if not request.background and not request.heads:
            self._replicas.was_read(request, busy=busy)
        return BlocksRead(len(request.keys), report)

    async def _send_from_disk(
        self, disk: DiskTier, pool: PoolGeneration, request: ReadBlocks, deadline: float
    ) -> HandoffReport | None:
        """Serve a peer's read of blocks that are not all in memory, by sending them as they are loaded from disk.

        Returns the transfer's report, or None if all blocks were in memory or some could not be loaded in time. It also returns
        None if no worker is attached to the pool, or if the engine allocates the pool's blocks itself, so that none is safe to
        load into.
        """
        keys = request.keys
        saved = request.saved_seconds
        clock = self._node.clock
        store = pool.store
        name = f"lent-{next(self._numbers)}"
        with lease_prefix(self._node, OwnerId(f"{name}/source"), keys) as stored:
            if stored == len(keys) or self._node.describe().worker is None:
                return None
            if saved is not None and (saved <= 0 or not self._disk_cost.pays(saved)):
                return None
            taken = 0
            left = deadline - clock.now()
            relay = Relay(self._node, pool, OwnerId(f"{name}/restoring"), request, left, _traffic(request))
            loop = asyncio.get_running_loop()
            disk_deadline = loop.time() + left * _DISK_SHARE
            idle_seconds = _DISK_SHARE * (min(left, request.idle_seconds) if request.idle_seconds > 0 else left)

            def on_progress(num_held: int, num_ready: int) -> None:
                relay.on_progress(num_held, num_ready)
                if relay.is_sending and not timeout.expired():
                    timeout.reschedule(min(disk_deadline, loop.time() + idle_seconds))

            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(idle_seconds) as timeout, self._disk_lock:
                        taken = min(self._room(store), len(keys) - stored)
                        if not taken:
                            return None
                        self._relayed += taken
                        started = clock.now()
                        wanted = keys[: stored + taken]
                        try:
                            await disk.bring_for(relay.owner, wanted, stored, on_progress, request.namespace)
                        finally:
                            num_restored = sum(block is not None for block in store.find(wanted[stored:]))
                            if num_restored or clock.now() >= started + idle_seconds:
                                self._disk_cost.took(max(1, num_restored), clock.now() - started)
                return await relay.sent()
            finally:
                self._relayed -= taken
                await relay.close()

    def _room(self, store: Store) -> int:
        """Return how many blocks a disk restore for a peer may use. Half of the available blocks are left to local requests."""
        return max(0, (store.available + self._relayed) // 2 - self._relayed)


class Relay:
    """Sends a peer the blocks that it has requested, starting before all of them have been read from disk.

    ``owner`` is the ID under which the blocks are reserved in the local pool. ``seconds`` is the transfer's timeout.
    """

    def __init__(
        self, node: CachePool, pool: PoolGeneration, owner: OwnerId, request: ReadBlocks, seconds: float, traffic: TrafficClass
    ) -> None:
        self._node = node
        self._pool = pool
        self.owner = owner
        self._num_blocks = len(request.keys)
        self._first_key = request.keys[0]
        self._num_ready = 0
        self._written = asyncio.Queue[int]()
        self._send = partial(node.pushes.copy, pool, owner, request.ticket, seconds, traffic, self._written)
        self._sending: asyncio.Task[HandoffReport] | None = None

    @property
    def is_sending(self) -> bool:
        return self._sending is not None

    def on_progress(self, held: int, there: int) -> None:
        """Forward to the peer the blocks that have been read from disk so far.

        Args:
            held: How many of the requested blocks have host memory allocated. Sending starts only once all of them do.
            there: How many leading blocks are ready to send.
        """
        if there and not self._node.gate.may_lend(self._first_key):
            return
        if self._sending is None and held == self._num_blocks and self._node.store_or_none is self._pool.store:
            self._sending = asyncio.create_task(self._send())
        self._num_ready = there
        self._written.put_nowait(there * self._pool.store.layout.block_tokens)

    async def sent(self) -> HandoffReport | None:
        """Wait until the blocks have been sent to the peer, and return the transfer's report.

        Return None at once if not all of the requested blocks could be read from disk.
        """
        if self._sending is None or self._num_ready < self._num_blocks:
            return None
        return await self._sending

    async def close(self) -> None:
        """Abort any unfinished transfer and release the blocks."""
        if self._sending is not None:
            self._sending.cancel()
        self._node.pushes.release(self.owner, self._pool)
        if self._sending is not None:
            await asyncio.gather(self._sending, return_exceptions=True)


def _traffic(request: ReadBlocks) -> TrafficClass:
    return TrafficClass.BACKGROUND if request.background else TrafficClass.STORE
