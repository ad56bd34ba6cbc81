"""The base class of all pools, which manages a pool's cluster address, its attached worker and its current blocks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field, replace

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.common.refusals import Refusals
from kvferry.common.waiting import move_on_after
from kvferry.control import Attached
from kvferry.errors import (
    ConfigError,
    KvferryError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    Where,
)
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.growth import Growth
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.mappings import Mappings
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.lifecycle import Lifecycle
from kvferry.kvstore.daemon.pools.state import PoolState, WorkerSession
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.transfers.incoming import IncomingTransfers
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers, SendObserver
from kvferry.kvstore.pool import BlockPool, idle
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.kvstore.pool.leftovers import Leftovers
from kvferry.layout import Layout
from kvferry.node import Holding, NodeInfo, NodeStatus, WorkerInfo
from kvferry.security import get_credentials
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.types import GrantId, NodeAddress, PoolCounts, Role

log = logging.getLogger(__name__)

_MAX_BLOCKS = (1 << 31) - 2  # The native core numbers blocks with 32-bit integers.
_CLOSE_SECONDS = 1.0  # How long a closing pool waits for its aborted transfers to end.

GenerationFactory = Callable[[Layout, Fingerprint, Callable[[GrantId], None]], PoolGeneration]


def fit_layout(worker: WorkerInfo, arena_bytes: int, address: NodeAddress) -> Layout:
    """Return the worker's KV layout with the number of blocks that the pool will have.

    Raises MemoryUnavailableError if the pool's memory, ``arena_bytes``, is too small.
    """
    fits = worker.layout.sized(arena_bytes)
    layout = worker.layout if worker.gives_blocks else fits
    if layout.blocks > fits.blocks:
        raise MemoryUnavailableError(
            "the block pool cannot hold the engine's blocks",
            where=Where(stage=Stage.ATTACH, peer=str(address)),
            why=f"it has {arena_bytes} bytes, and {layout.blocks} blocks need {layout.pool_bytes}",
            hint="Give the sidecar a larger --pool-bytes, or the engine a smaller KV cache.",
        )
    flag = "--store-bytes" if worker.role is Role.STORE else "--pool-bytes"
    if layout.blocks > _MAX_BLOCKS:
        raise ConfigError(
            f"the block pool would have {layout.blocks:,} blocks",
            where=Where(stage=Stage.ATTACH, peer=str(address)),
            why=f"the limit is {_MAX_BLOCKS:,}, and a block has only {layout.block_bytes} bytes",
            hint=f"Give the sidecar a smaller {flag}.",
        )
    if layout.blocks == 0:
        raise MemoryUnavailableError(
            "the block pool cannot hold a single block",
            where=Where(stage=Stage.ATTACH, peer=str(address)),
            why=f"it has {arena_bytes} bytes, a block of {layout.block_tokens} tokens needs {layout.block_bytes}",
            hint=f"Give the sidecar a larger {flag}.",
        )
    needed = layout.blocks_for(worker.context)
    # A staging pool need not hold a whole prompt, because it transfers long ones in segments.
    if needed > layout.blocks and not worker.gives_blocks:
        log.warning(
            "the block pool cannot hold one sequence of the maximum context length: %s. Increase %s.",
            logs.shown(context=worker.context, needs_bytes=needed * layout.block_bytes, pool_bytes=arena_bytes),
            flag,
        )
    return layout


def supports_order(worker: WorkerInfo, pool: Layout) -> bool:
    """Return whether a worker can use a pool with the layout ``pool``, judging only by the order of the KV tensors' axes.

    A worker that states a preferred order (``worker.pool_order``) also accepts any other. For all other workers, the pool's order
    must match that of their own KV cache.
    """
    return bool(worker.pool_order) or worker.layout.order == pool.order


@dataclass(eq=False)
class BasePool:
    """A pool of KV blocks in shared memory (the *arena*), which it sends to and receives from peers.

    This base class has no prefix cache. It holds the staging buffers or KV cache of an engine that allocates the blocks itself.
    Use it only on the event loop; other threads use its thread-safe block store.

    Attributes:
        new_generation: Creates the block store, sender and receiver for one model and KV layout.
        control: The gRPC target of this pool.
        grow: Replaces the arena with one of at least the given size, and returns its size. None if the size is fixed.
        place: Takes a GPU's PCI address. If the arena is on another NUMA node, it returns a variant of ``grow`` that allocates on
            the GPU's node.
        growth: Gives the arena its memory in the background. None if it has all of it.
        min_bytes: The size to which the arena grows if the sidecar, and not the engine, allocates the blocks.
        annotate: Adds sidecar-wide fields to the pool's entry in the cluster's node directory.
        changed: Set when that entry has changed.
        drained: Set when the pool has finished draining.
    """

    address: NodeAddress
    endpoint: DataEndpoint
    arena_bytes: int
    clock: Clock
    new_generation: GenerationFactory
    _: KW_ONLY
    control: str = ""
    grow: Callable[[int], int] | None = None
    place: Callable[[str], Callable[[int], int] | None] = lambda pci_address: None
    growth: Growth | None = None
    min_bytes: int = 0
    annotate: Callable[[NodeInfo], NodeInfo] = lambda info: info
    on_sent: SendObserver = lambda traffic, report, error: None
    on_received: Callable[[KvferryError | None], None] = lambda error: None
    state: PoolState = field(init=False)
    holds: Holds = field(init=False)
    links: KeyLinks = field(init=False)

    def __post_init__(self) -> None:
        self.lookups = Lookups(self.clock)
        self.links = KeyLinks()
        self.leftovers = Leftovers()
        self.pushes = OutgoingTransfers(self.address, self.clock, self.lookups.sent, self.on_sent)
        self.incoming = IncomingTransfers(lambda: self.state.generation.store, self.on_received)
        # A callback that lists the engine's GPU blocks that cannot be reused yet, because a GPU-to-GPU transfer into them has
        # failed.
        self.list_held_loads: Callable[[], tuple[Holding, ...]] = tuple
        self.mappings = Mappings()
        # This event is set while some blocks cannot be reused, because the process of a detached worker may still access them.
        self.has_fences = asyncio.Event()
        self.refusals = Refusals()
        self.stalls = StallWatch()  # A sidecar replaces this with the one that all its pools share.
        self.lifecycle = Lifecycle()
        self.changed = asyncio.Event()
        self.drained = asyncio.Event()
        self.state = PoolState(self.address, self.clock, self.lifecycle)
        self.holds = Holds(self.state, self.pushes.owners)
        # The future of the background work in progress, which either cleans up after the previous model or grows the pool's
        # memory.
        self._pending: asyncio.Future[None] | None = None
        # True if the pool's shared memory may be missing, in which case it is allocated when the next worker attaches. That can
        # happen when enlarging the pool fails, because the old memory is freed before the new is allocated.
        self._may_lack_arena = False
        self._num_sessions = 0

    def describe(self) -> NodeInfo:
        """Return the entry that announces this pool to routers and peers in the cluster's node directory."""
        return self.annotate(NodeInfo(self.address, self.control, self.endpoint, None, not self.lifecycle.takes_work))

    def status(self) -> NodeStatus:
        """Return the response to GetStatus. The pool is empty until the first worker attaches."""
        store = self.state.store_or_none
        generation = self.state.generation_or_none
        if generation is not None:
            generation.receiver.count_refused()
        return NodeStatus(
            info=self.describe(),
            pool=store.ask(_count_blocks) if store else PoolCounts(0, 0, 0, 0),
            holdings=(*map(self.pushes.placed, store.holdings() if store else ()), *self.list_held_loads()),
            handoffs=self.pushes.records(),
            refusals=self.refusals.counts(),
            namespaces=self.lookups.uses(),
            reload_error=credentials.describe_failure() if (credentials := get_credentials()) else "",
            engine_managed=self.state.session_or_none is not None and self.state.worker.gives_blocks,
            rails=generation.regions.rails() if generation else (),
        )

    def require_vacant(self) -> None:
        """Raise OverloadedError if a worker is attached, or PeerUnavailableError if the node is draining."""
        self.lifecycle.require_work(self.address, Stage.ATTACH)
        if self.state.session_or_none is not None:
            other = self.state.worker
            raise OverloadedError(
                f"{self.address} already has a worker",
                where=Where(stage=Stage.ATTACH, peer=str(self.address)),
                why=f"a {other.role.value} worker at {other.target}" if other.target else f"an engine that serves {other.model}",
                hint="Run one sidecar per engine, each with its own --socket-dir.",
            )

    async def attach(self, worker: WorkerInfo) -> tuple[WorkerSession, Attached]:
        """Attach a worker to the pool, and keep the cached blocks if its KV layout and model match the previous worker's.

        A worker that allocates the blocks itself always starts afresh, because its predecessor's peers may still write to them.

        Raises:
            OverloadedError: Another worker is attached.
            MemoryUnavailableError: The pool's memory is too small.
            PeerUnavailableError: The node is draining, or the cache must be cleared while a detached worker can still access its
                blocks.
        """
        self.require_vacant()
        needed = worker.layout.pool_bytes if self.grow and worker.gives_blocks else self.min_bytes
        layout = fit_layout(worker, max(self.arena_bytes, needed), self.address)
        arranged = _arrange(layout, worker)
        self._num_sessions += 1
        sized = replace(worker, layout=layout)
        session = WorkerSession(self._num_sessions, sized, asyncio.get_running_loop().create_future())
        self.state.session_or_none = session
        try:
            await self._prepare_generation(layout, arranged, worker)
            # Check again, because a drain may have started while the pool was being set up.
            self.lifecycle.require_work(self.address, Stage.ATTACH)
        except BaseException:
            self.state.session_or_none = None
            raise
        self.state.last_worker = sized
        self.lifecycle.worker_attached()
        log.info("worker attached: %s", logs.shown(role=worker.role.value, target=worker.target, blocks=layout.blocks))
        self.changed.set()
        return session, Attached(self.address, self.state.generation.store.layout, self.arena_bytes, session.number)

    def detach(self, session: WorkerSession) -> None:
        """End a worker's session: fail its outgoing and incoming transfers, and free its blocks once no peer can access them."""
        if self.state.session_or_none is not session:
            return
        self.state.session_or_none = None
        session.close()
        self.lifecycle.worker_left()
        log.info("worker detached: %s", logs.shown(role=session.worker.role.value, target=session.worker.target))
        where = Where(stage=Stage.ATTACH, peer=str(self.address))
        gone = PeerUnavailableError("the worker detached", where=where, why="its attachment to the sidecar ended", hint="Retry.")
        self.pushes.worker_left(gone)
        if self.state.generation_or_none is not None:
            self.state.generation_or_none.store.worker_left(gone)
        self.changed.set()

    async def release_arena(self, shrink: Callable[[], int], grow: Callable[[int], int]) -> None:
        """Free the arena with ``shrink``, unless a worker has attached before. It will then ``grow`` to fit its first worker."""
        if self._num_sessions:
            return
        self.grow = grow

        def shrink_arena() -> None:
            self._may_lack_arena = True
            self.arena_bytes = shrink()
            self._may_lack_arena = False

        if self._pending is None:
            self._pending = in_own_thread(shrink_arena)
        await self._finish_pending()

    async def close(self) -> None:
        """Close the pool's block store and links."""
        if self.state.generation_or_none is not None:
            await asyncio.to_thread(self.state.generation_or_none.close)
        # Wait for aborted outgoing transfers to stop reading the pool's memory. The wait may time out on a transfer that is still
        # connecting to its peer. That is safe, because such a transfer will never start to read.
        async with move_on_after(_CLOSE_SECONDS):
            await self.pushes.quiet()
        self.pushes.close()
        self.state.generation_or_none = None

    async def _prepare_generation(self, layout: Layout, arranged: Layout, worker: WorkerInfo) -> None:
        is_reusable = not worker.gives_blocks
        if (previous := self.state.generation_or_none) is not None:
            if is_reusable and previous.serves(layout, worker.fingerprint) and supports_order(worker, previous.store.layout):
                return
            gets_new_arena = self.grow is not None and layout.pool_bytes > self.arena_bytes
            if self.has_fences.is_set() and not gets_new_arena:
                why = "an earlier worker lost its session while it held blocks, and its process still maps the pool"
                where = Where(stage=Stage.ATTACH, peer=str(self.address))
                hint = "Resume or kill that process."
                raise PeerUnavailableError("the block pool cannot change its format", where=where, why=why, hint=hint)
            self.leftovers.add(previous.store.ask(lambda pool, _: pool.num_touched))
            self._pending = in_own_thread(previous.close)
            self.state.generation_or_none = None
        await self._finish_pending()
        move = self.place(worker.pci_address) if worker.gives_blocks else None
        if (grow := move or self.grow) and (move or layout.pool_bytes > self.arena_bytes or self._may_lack_arena):

            def grow_arena() -> None:
                self._may_lack_arena = True
                self.arena_bytes = grow(layout.pool_bytes)
                self._may_lack_arena = False

            self._pending = in_own_thread(grow_arena)
            await self._finish_pending()
        if self.growth is not None:
            self._pending = asyncio.ensure_future(self.growth.prepare(arranged))
            await self._finish_pending()
        self.state.generation_or_none = self.new_generation(arranged, worker.fingerprint, self.incoming.notify)
        if self.growth is not None:
            self.growth.serve(self.state.generation_or_none.store)
        self.state.generation_or_none.store.stored_layout = layout
        self.leftovers.change_layout(arranged)
        self.lookups.serve(self.state.generation_or_none.store)

    async def _finish_pending(self) -> None:
        """Wait for the thread that closes the old block store or grows the memory.

        If this call is cancelled, the thread goes on, and the next worker that attaches waits for it.
        """
        if (pending := self._pending) is not None:
            await asyncio.wait([pending])
            if self._pending is pending:  # Another waiter may have started the next step.
                self._pending = None
            pending.result()


def _arrange(layout: Layout, worker: WorkerInfo) -> Layout:
    """Return the layout, including the axis order, for the pool's memory. Raises ProtocolError for an impossible order."""
    try:
        return replace(layout, order=worker.pool_order) if worker.pool_order and not worker.gives_blocks else layout
    except ValueError as error:
        raise ProtocolError("the worker's pool_order is invalid", where=Where(stage=Stage.ATTACH), why=str(error)) from error


def _count_blocks(pool: BlockPool, now: float) -> PoolCounts:
    return replace(pool.counts(), idle=idle.estimate_idle(pool, now))
