"""A node: one pool as the cluster sees it, with its address, attached worker and current generation."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from kvferry import logs
from kvferry.control import Attached, OpenGrant, Receive
from kvferry.errors import (
    KvferryError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.handoff import DataEndpoint, Grant
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.kvstore import idle
from kvferry.kvstore.daemon.attachment.doorbell import DoorbellReader
from kvferry.kvstore.daemon.handoff.outgoing import OutgoingTransfers
from kvferry.kvstore.daemon.membership.lifecycle import Lifecycle
from kvferry.kvstore.daemon.pools.generation import PoolGeneration
from kvferry.kvstore.daemon.pools.lookups import Lookups
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.replication.read_counters import ReadCounters
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.pool import BlockPool
from kvferry.layout import Layout
from kvferry.node import DiskUse, NodeInfo, NodeStatus, TierUse, WorkerInfo
from kvferry.refusals import Refusals
from kvferry.types import BlockId, Epoch, GrantId, NodeAddress, OwnerId, PoolCounts, decode_owner

__all__ = ["GenerationFactory", "Node", "WorkerSession"]

log = logging.getLogger(__name__)

# Submitting pages never blocks, so doorbell threads exit quickly.
_JOIN_SECONDS = 1.0
# Maximum sweep interval. Releasing blocks can start a TTL without waking the sweeper.
_SWEEP_SECONDS = 5.0

T = TypeVar("T")

GenerationFactory = Callable[[Layout, Fingerprint, Callable[[GrantId], None]], PoolGeneration]


@dataclass(slots=True, eq=False)
class WorkerSession:
    """One attachment of a worker. ``number`` counts attachments, and ``over`` fails when the daemon ends the session."""

    number: int
    worker: WorkerInfo
    bells: DoorbellReader
    over: asyncio.Future[None]


@dataclass(slots=True)
class Node:
    """The state of one pool. Event loop only; other threads use the generation's store.

    Attributes:
        new_life: Creates a pool generation over the arena.
        run_bells: Starts a new doorbell reader.
        control: The gRPC target of this pool.
        changed: Called when :meth:`describe` would return something new.
        disk: Returns the disk tier's usage.
        objects: Returns the object tier's usage.
        grow: Replaces the arena with one of at least the given size, and returns its size. None if the size is fixed.
        annotate: Adds the sidecar's fields to the directory entry.
        drained: Set when a drain has finished.
        replicas: Number of hot prefixes replicated to peers.
    """

    address: NodeAddress
    endpoint: DataEndpoint
    arena_bytes: int
    pushes: OutgoingTransfers
    new_life: GenerationFactory
    run_bells: Callable[[DoorbellReader], None] = DoorbellReader.start
    refusals: Refusals = field(default_factory=Refusals)
    reads: ReadCounters = field(default_factory=ReadCounters)
    pace: CostModel = field(default_factory=CostModel)
    control: str = ""
    changed: Callable[[], None] = lambda: None
    disk: Callable[[], DiskUse | None] = lambda: None
    objects: Callable[[], TierUse | None] = lambda: None
    lifecycle: Lifecycle = field(default_factory=Lifecycle)
    drained: asyncio.Event = field(default_factory=asyncio.Event)
    replicas: int = 0
    lookups: Lookups = field(init=False)
    _life: PoolGeneration | None = None
    _is_engine_managed: bool = False  # whether the engine allocates the current generation's blocks
    _closing: asyncio.Future[None] | None = None
    _session: WorkerSession | None = None
    _num_sessions: int = 0
    _closed_readers: list[DoorbellReader] = field(default_factory=list)  # their threads may still be exiting
    _new_deadline: asyncio.Event = field(default_factory=asyncio.Event)  # wakes the sweeper
    _waiters: dict[GrantId, set[asyncio.Event]] = field(default_factory=lambda: defaultdict(set))

    def __post_init__(self) -> None:
        self.lookups = Lookups(self.pushes.clock)
        self.pushes.sent = self.lookups.sent

    def describe(self) -> NodeInfo:
        """Return the node's directory entry."""
        session = self._session
        # Routers treat ``worker`` as a gRPC worker, so engines with their own API are announced in ``engine`` instead.
        worker = session.worker if session and self._life and not session.worker.gives_blocks else None
        return NodeInfo(self.address, self.control, self.endpoint, worker, draining=not self.lifecycle.takes_work)

    def status(self) -> NodeStatus:
        """Return the response to GetStatus. The pool is empty until the first worker attaches."""
        store = self.store_or_none
        if self._life is not None:
            self._life.receiver.count_refused()
        return NodeStatus(
            info=self.describe(),
            pool=store.ask(_count_blocks) if store else PoolCounts(0, 0, 0, 0),
            holdings=tuple(self.pushes.placed(holding) for holding in store.holdings()) if store else (),
            handoffs=self.pushes.records(),
            refusals=self.refusals.counts(),
            namespaces=self.lookups.uses(),
            disk=self.disk(),
            reads=self.reads.counts(),
            replicas=self.replicas,
            objects=self.objects(),
            rails=self._life.regions.rails() if self._life is not None else (),
        )

    @property
    def life(self) -> PoolGeneration:
        """The attached worker's generation. Raises PeerUnavailableError if no worker is attached."""
        if self._life is None or self._session is None:
            raise self._no_worker_error()
        return self._life

    @property
    def last_life(self) -> PoolGeneration:
        """The latest generation, for reading cached blocks even without a worker. Raises PeerUnavailableError if none exists."""
        if self._life is None:
            raise self._no_worker_error()
        return self._life

    @property
    def store_or_none(self) -> Store | None:
        """The latest generation's store, or None before the first worker and between generations."""
        return self._life.store if self._life is not None else None

    def serves(self, store: Store) -> bool:
        """Return whether the daemon may allocate in ``store``: it is current, and its worker leaves allocation to the daemon."""
        session = self._session
        return session is not None and not session.worker.gives_blocks and self.store_or_none is store

    @property
    def worker(self) -> WorkerInfo:
        """The attached worker. Raises PeerUnavailableError if there is none."""
        if self._session is None:
            raise self._no_worker_error()
        return self._session.worker

    @property
    def bells(self) -> DoorbellReader:
        """The reader of the worker's doorbell. Raises PeerUnavailableError if no worker is attached."""
        if self._session is None:
            raise self._no_worker_error()
        return self._session.bells

    def doorbell(self) -> tuple[int, tuple[int, int]] | None:
        """Return the session number and its doorbell's descriptors, or None if no worker is attached."""
        session = self._session
        if session is None or session.bells.descriptors is None:
            return None
        return session.number, session.bells.descriptors

    async def attach(self, worker: WorkerInfo) -> tuple[WorkerSession, Attached]:
        """Attach a worker, reusing the current generation if its layout and fingerprint match.

        A generation is never reused by or after an engine that manages allocation. The engine could overwrite cached blocks, or
        use blocks that its predecessor's peers may still write.

        Raises:
            OverloadedError: Another worker is attached.
            MemoryUnavailableError: The arena is too small.
            PeerUnavailableError: The node is draining, or the doorbell cannot be created.
        """
        self._require_not_draining(Stage.ATTACH)
        if self._session is not None:
            other = self._session.worker
            raise OverloadedError(
                f"{self.address} already has a worker",
                where=Where(stage=Stage.ATTACH, peer=str(self.address)),
                why=f"a {other.role.value} worker at {other.target}",
                hint="Run one daemon per engine, each with its own --socket-dir.",
            )
        layout = self._sized(worker)
        session = self._session = self._attended(replace(worker, layout=layout))
        try:
            await self._prepare_generation(layout, worker)
            self._require_not_draining(Stage.ATTACH)  # A drain may have started in the meantime.
        except BaseException:
            self._session = None
            self._close_reader(session)
            raise
        self.lifecycle.worker_attached()
        log.info("worker attached: %s", logs.shown(role=worker.role.value, target=worker.target, blocks=layout.blocks))
        self.changed()
        return session, Attached(self.address, layout, self.arena_bytes, session.number)

    def detach(self, session: WorkerSession) -> None:
        """End a worker's session: abort its hand-offs, fail its grants, and release or quarantine its blocks."""
        if self._session is not session:
            return
        self._session = None
        self.pace.worker_left()
        self.lifecycle.worker_left()
        self._close_reader(session)
        log.info("worker detached: %s", logs.shown(role=session.worker.role.value, target=session.worker.target))
        where = Where(stage=Stage.ATTACH, peer=str(self.address))
        gone = PeerUnavailableError("the worker detached", where=where, why="its attachment to the daemon ended", hint="Retry.")
        self.pushes.worker_left(gone)
        if self._life is not None:
            self._life.store.worker_left(gone)
        self.changed()

    def end(self, error: KvferryError) -> None:
        """End the worker's Attach stream with ``error``."""
        if self._session is not None:
            _end(self._session.over, error)

    async def await_grant(self, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...]:
        """Wait for a grant to complete and adopt its blocks. Raises the grant's error if it fails. Safe to cancel."""
        store = self.life.store
        return await self._until(grant, lambda: store.adopt(grant, epoch))

    def open_grant(self, request: OpenGrant, *, counts: bool = True) -> Grant:
        """Allocate blocks and open a grant on them. Raises PeerUnavailableError while the node is draining."""
        self._require_not_draining(Stage.GRANT)
        self.require_giver(engine=False)
        grant = self.life.store.open_grant(request, prefills_here=self.worker.role.prefills, counts=counts)
        self._new_deadline.set()
        return grant

    def receive(self, request: Receive) -> Grant:
        """Open a grant on engine-allocated blocks."""
        self.require_giver(engine=True)
        grant = self.life.store.receive(request)
        self._new_deadline.set()
        return grant

    async def received(self, grant: Grant) -> None:
        """Wait for a grant to complete. If it fails, raise its error only after no write can reach its blocks."""
        try:
            await self.await_grant(grant.grant, grant.epoch)
        except KvferryError:
            store, owner = self.life.store, decode_owner(grant.request)
            await self._until(grant.grant, lambda: None if store.is_quarantined(owner) else True)
            raise

    async def layers(self, grant: GrantId, epoch: Epoch) -> AsyncIterator[int]:
        """Yield the number of complete leading layers as it grows. Ends when all are complete or the grant has ended."""
        store, known = self.life.store, 0

        def more() -> int | None:
            layers = store.layers_in(grant, epoch)
            return layers if layers > known else None

        with store.counting(grant), contextlib.suppress(StaleGrantError):
            while (known := await self._until(grant, more)) < store.layout.layers:
                yield known

    def require_giver(self, *, engine: bool) -> None:
        """Raise ProtocolError unless blocks are allocated by the engine (``engine=True``) or by the daemon (False)."""
        if self._session is not None and self._session.worker.gives_blocks is not engine:
            other = "the daemon" if engine else "the engine"
            raise ProtocolError(f"{self.address} does not support this call", why=f"{other} manages block allocation")

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
    ) -> tuple[BlockId, ...]:
        """Lease the cached prefix of ``keys`` for ``seconds``."""
        blocks = self.last_life.store.lease(owner, keys, seconds, namespace, counts=counts)
        self._new_deadline.set()
        return blocks

    async def sweep(self) -> None:
        """Reclaim grants and leases as they expire, until cancelled."""
        while True:
            self._new_deadline.clear()
            seconds = self._life.store.expire(self.pushes.owners()) if self._life is not None else None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SWEEP_SECONDS if seconds is None else min(seconds, _SWEEP_SECONDS)):
                    await self._new_deadline.wait()

    async def close(self) -> None:
        """Close the current generation and join the doorbell threads."""
        if self._life is not None:
            await asyncio.to_thread(self._life.close)
        with contextlib.suppress(TimeoutError):  # A transfer that is still connecting no longer reads the arena.
            async with asyncio.timeout(_JOIN_SECONDS):
                await self.pushes.quiet()
        self.pushes.close()
        if self._session is not None:
            self._close_reader(self._session)
        for bells in self._closed_readers:
            await asyncio.to_thread(bells.join, _JOIN_SECONDS)
        self._life = None

    def _no_worker_error(self) -> PeerUnavailableError:
        return PeerUnavailableError(
            "no worker is attached",
            where=Where(peer=str(self.address)),
            why="the worker has detached" if self._life is not None else "none has attached yet",
            hint="Retry elsewhere.",
        )

    def _require_not_draining(self, stage: Stage) -> None:
        if not self.lifecycle.takes_work:
            raise PeerUnavailableError(
                f"{self.address} is draining",
                where=Where(stage=stage, peer=str(self.address)),
                why="it accepts no new work and exits when the work in flight has finished",
                hint="Retry elsewhere.",
            )

    def _attended(self, worker: WorkerInfo) -> WorkerSession:
        """Create a session with its own doorbell. A doorbell failure ends the session."""
        loop = asyncio.get_running_loop()
        over: asyncio.Future[None] = loop.create_future()

        def broken(error: KvferryError) -> None:
            loop.call_soon_threadsafe(_end, over, error)

        self._num_sessions += 1
        bells = DoorbellReader(worker.layout.layers, self.pushes.clock, broken)
        try:
            self.run_bells(bells)
        except RuntimeError as error:
            bells.close()
            what, where = "cannot start the doorbell thread", Where(stage=Stage.ATTACH, peer=str(self.address))
            raise PeerUnavailableError(what, where=where, why=str(error), hint="Raise the process limit.") from error
        return WorkerSession(self._num_sessions, worker, bells, over)

    def _close_reader(self, session: WorkerSession) -> None:
        session.bells.close()
        self._closed_readers = [bells for bells in (*self._closed_readers, session.bells) if not bells.join(0.0)]

    def _sized(self, worker: WorkerInfo) -> Layout:
        fits = worker.layout.sized(self.arena_bytes)
        layout = worker.layout if worker.gives_blocks else fits
        if layout.blocks > fits.blocks:
            raise MemoryUnavailableError(
                "the pool cannot hold the engine's blocks",
                where=Where(stage=Stage.ATTACH, peer=str(self.address)),
                why=f"it has {self.arena_bytes} bytes, and {layout.blocks} blocks need {layout.pool_bytes}",
                hint="Give the daemon a larger --pool-bytes, or the engine a smaller KV cache.",
            )
        if layout.blocks == 0:
            raise MemoryUnavailableError(
                "the pool cannot hold a single block",
                where=Where(stage=Stage.ATTACH, peer=str(self.address)),
                why=f"it has {self.arena_bytes} bytes, a block of {layout.block_tokens} tokens needs {layout.block_bytes}",
                hint="Give the daemon a larger --pool-bytes.",
            )
        needed = layout.blocks_for(worker.context)
        if needed > layout.blocks:
            log.warning(
                "the pool cannot hold one sequence of the maximum context length: %s. Increase --pool-bytes.",
                logs.shown(context=worker.context, needs_bytes=needed * layout.block_bytes, pool_bytes=self.arena_bytes),
            )
        return layout

    async def _prepare_generation(self, layout: Layout, worker: WorkerInfo) -> None:
        is_reusable = not self._is_engine_managed and not worker.gives_blocks
        if self._life is not None and is_reusable and self._life.serves(layout, worker.fingerprint):
            return
        if self._life is not None:
            self._closing = in_own_thread(self._life.close)
            self._life = None
        if self._closing is not None:  # If this call is cancelled, the next attachment waits instead.
            await asyncio.shield(self._closing)
            self._closing = None
        loop = asyncio.get_running_loop()

        def settled(grant: GrantId) -> None:
            loop.call_soon_threadsafe(self._wake, grant)

        self._life, self._is_engine_managed = self.new_life(layout, worker.fingerprint, settled), worker.gives_blocks
        self.lookups.serve(self._life.store)

    async def _until(self, grant: GrantId, poll: Callable[[], T | None]) -> T:
        """Call ``poll`` after each change of the grant until it returns a value."""
        event = asyncio.Event()
        self._waiters[grant].add(event)
        try:
            while (found := poll()) is None:
                event.clear()
                await event.wait()
            return found
        finally:
            self._waiters[grant].discard(event)
            if not self._waiters[grant]:
                del self._waiters[grant]

    def _wake(self, grant: GrantId) -> None:
        for event in self._waiters.get(grant, ()):
            event.set()


def _count_blocks(pool: BlockPool, now: float) -> PoolCounts:
    return replace(pool.counts(), idle=idle.about(pool, now))


def _end(over: asyncio.Future[None], error: KvferryError) -> None:
    if not over.done():
        over.set_exception(error)
