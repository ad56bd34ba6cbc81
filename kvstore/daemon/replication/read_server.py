"""The source's half of a pull: it leases the cached blocks, and writes them into the memory that the reader has reserved."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, count

from kvferry.errors import LayoutMismatchError, OverloadedError, Stage, Where
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.handoff.pulls import OnSent, PullAnswer, StorePull
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.peers import same_blocks
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS, Cost
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.kvstore.pool import prompts
from kvferry.transfer.transport import TrafficClass
from kvferry.types import NodeAddress, OwnerId

_MAX_READ_SECONDS = 10.0  # This limit applies if the reader does not watch its progress.
_MAX_READS = 32
# With this many outgoing transfers in flight, the pool counts as busy, so prefixes that peers read from it are replicated sooner.
# At that load, a 16 MiB read takes 2.4 times as long.
_BUSY_TRANSFERS = 3
# Fraction of the reader's deadline, and of its wait for progress, that disk reads may use. The rest is left for sending.
_DISK_SHARE = 0.5
_ROOM_POLL_SECONDS = 0.005


@dataclass(slots=True)
class _Send:
    """A pull whose ``keys`` are to be written to ``ticket`` by ``deadline``."""

    pull: StorePull
    keys: Sequence[BlockKey]
    ticket: Ticket
    generation: PoolGeneration
    deadline: float
    on_sent: Callable[[HandoffReport], None]


@dataclass(eq=False, kw_only=True)
class ReadServer:
    """Serves other sidecars' pulls from one pool. Event loop only.

    Reads for waiting requests are reported to ``replicator``, which copies hot prefixes to more nodes.

    Blocks are restored from ``disk`` if that is faster than the reader's prefill. Only one remote read uses the disk at a time,
    which bounds the delay for the local worker.
    """

    replicator: Replicator
    state: PoolState
    holds: Holds
    gate: Gate
    pending_writes: PendingWrites
    pushes: OutgoingTransfers
    disk: DiskTier | None

    def __post_init__(self) -> None:
        self._disk_lock = asyncio.Lock()
        self._disk_cost = Cost()
        self._relayed = 0  # The number of blocks reserved for disk restores on behalf of peers.
        self._readers: list[NodeAddress] = []  # The reader of each pull in flight.
        self._numbers = count(1)

    async def serve(self, pull: StorePull, ticket: Ticket | None, on_sent: OnSent = lambda answer: None) -> PullAnswer:
        """Say what the pool has of a pull's blocks, and send them if they fill ``ticket``.

        If they are sent, ``on_sent`` gets the answer first, on the thread that sees the transfer end.

        Raises:
            LayoutMismatchError: The reader holds a different shard of the model.
            OverloadedError: Too many reads are in flight.
            KvferryError: The transfer failed.
        """
        if not pull.heads:
            await self.pending_writes.wait_for(pull.keys)
        generation = self.state.last_generation
        chosen = () if pull.keys else self._choose_values(pull)
        if ticket is None:
            return PullAnswer(self._count_held(pull.keys), chosen)
        self._require_servable(ticket, generation.store)
        num_wanted = generation.store.layout.blocks_for(ticket.grant.tokens)
        if not pull.keys and (not chosen or len(chosen) != num_wanted):
            return PullAnswer(0, chosen)
        if pull.keys and pull.heads and not self._may_lend_all(pull):
            return PullAnswer()
        keys = chosen or pull.keys[: max(1, num_wanted)]
        num_found = len(keys) + self._count_held(pull.keys[len(keys) :])
        seconds = min(pull.seconds, MAX_READ_SECONDS if pull.idle_seconds > 0 else _MAX_READ_SECONDS)
        deadline = self.state.clock.now() + seconds
        send = _Send(pull, keys, ticket, generation, deadline, lambda report: on_sent(PullAnswer(num_found, chosen, report)))
        is_busy = self.pushes.num_in_flight >= _BUSY_TRANSFERS
        self._readers.append(ticket.target)
        try:
            with self._note_loan(send):
                num_stored, report = await self._send(send, None if pull.heads else self.disk)
        finally:
            self._readers.remove(ticket.target)
        if report is None:
            return PullAnswer(num_stored)
        if not pull.is_background and not pull.heads:
            self.pushes.deferred.add(
                asyncio.get_running_loop(), partial(self.replicator.note_read, ticket, keys, is_busy=is_busy)
            )
        return PullAnswer(num_found, chosen, report)

    def _note_loan(self, send: _Send) -> contextlib.AbstractContextManager[None]:
        """Remember the reader of any values among the blocks, so that a delete finds its copies before the directory does."""
        heads: Collection[BlockKey] = set(send.pull.heads).intersection(send.keys)
        first = send.keys[0]
        # A block on disk does not show whether it starts a value.
        if not heads and (self.gate.read_version(first) is not None or self._is_root_only_on_disk(first)):
            heads = (first,)
        reader = send.ticket.target.incarnation
        if not heads or reader == self.state.address.incarnation:
            return contextlib.nullcontext()
        return self.gate.order.loans.lend(reader, heads)

    def _is_root_only_on_disk(self, key: BlockKey) -> bool:
        return self.disk is not None and self.disk.may_have(key) and not self.state.last_generation.store.count_prefix((key,))

    def _require_servable(self, ticket: Ticket, store: Store) -> None:
        where = Where(stage=Stage.PREFILL, peer=str(self.state.address))
        if not same_blocks(ticket.layout, store.layout):
            why = "this node caches a different shard of the model"
            raise LayoutMismatchError("cannot serve the read", where=where, why=why)
        # A full pool still serves a reader up to an equal share, so that a slow or frozen one cannot keep the others out.
        readers = self._readers
        if len(readers) >= _MAX_READS and readers.count(ticket.target) >= _MAX_READS // len({*readers, ticket.target}):
            what = f"{len(readers)} remote reads are already in flight"
            raise OverloadedError(what, where=where, hint="Use another replica.")

    def _choose_values(self, pull: StorePull) -> tuple[BlockKey, ...]:
        """Return the keys of the first requested values that may be sent from memory."""
        heads = list(filter(self.gate.may_lend, pull.heads))
        found = self.gate.find_values(heads, pull.namespace, pull.max_blocks)
        keys = tuple(chain.from_iterable(found.whole))
        return keys if len(keys) <= pull.max_blocks else ()

    def _may_lend_all(self, pull: StorePull) -> bool:
        found = self.gate.find_values(pull.heads, pull.namespace, len(pull.keys))
        return len(found.whole) == len(pull.heads) and all(map(self.gate.may_lend, pull.heads))

    def _count_held(self, keys: Sequence[BlockKey]) -> int:
        """Return how many leading ``keys`` are in memory or on disk."""
        found = self.gate.probe(keys) if keys else []
        return found.index(False) if False in found else len(found)

    async def _send(self, send: _Send, disk: DiskTier | None) -> tuple[int, HandoffReport | None]:
        """Send the blocks if the pool has all of them. Return how many leading ones it has, and the transfer's report."""
        owner = OwnerId(f"{send.ticket.grant.request}/source")
        with self._lease(owner, send) as num_stored:
            if num_stored == len(send.keys):
                return num_stored, await self._copy(owner, send)
            if disk is None or not self._pays_to_read_disk(send):
                return num_stored, None
            if (report := await self._send_from_disk(disk, send, num_stored)) is not None:
                return len(send.keys), report
        return await self._send(send, None)

    async def _copy(self, owner: OwnerId, send: _Send, written: asyncio.Queue[int] | None = None) -> HandoffReport:
        seconds = max(0.0, send.deadline - self.state.clock.now())
        traffic = TrafficClass.BACKGROUND if send.pull.is_background else TrafficClass.STORE
        return await self.pushes.copy(send.generation, owner, send.ticket, seconds, traffic, written, send.on_sent)

    @contextlib.contextmanager
    def _lease(self, owner: OwnerId, send: _Send) -> Iterator[int]:
        """Lease the cached prefix of the requested blocks until their deadline, unless it may be stale. Yield its length.

        If this process stalls, the lease may expire during the transfer. That is safe, because the pool does not reuse an expired
        lease's blocks until the transfer has ended.
        """
        keys = send.keys
        namespace = send.pull.namespace
        store = send.generation.store
        if store is not self.state.store_or_none or not self.gate.clear(keys, namespace) or not self.gate.may_lend(keys[0]):
            yield 0
            return
        seconds = max(0.0, send.deadline - self.state.clock.now())
        num_leased = len(self.holds.lease(owner, keys, seconds, namespace))
        try:
            yield num_leased
        finally:
            # If the keys start in the middle of a prefix, release the earlier blocks last. The eviction policy then sees them as
            # more recently used, and does not evict them before the later blocks, which are useless without them.
            earlier = OwnerId(f"earlier-{next(self._numbers)}")
            ancestors = store.ask(lambda pool, _: prompts.keys_up_to(pool, keys[0]))[:-1]
            if ancestors:
                store.lease(earlier, ancestors, seconds, namespace)
            self.pushes.release(owner, send.generation)
            if ancestors:
                store.release(earlier)

    def _pays_to_read_disk(self, send: _Send) -> bool:
        """Return whether the disk is fast enough for the reader, and the sidecar may allocate blocks to load into."""
        saved = send.pull.saved_seconds
        if not self.state.serves(send.generation.store):
            return False
        return saved is None or (saved > 0 and self._disk_cost.pays(saved))

    async def _send_from_disk(self, disk: DiskTier, send: _Send, num_stored: int) -> HandoffReport | None:
        """Send the blocks after the first ``num_stored`` as they are loaded from disk, and return the transfer's report.

        Return None if some could not be loaded in time.
        """
        keys = send.keys
        store = send.generation.store
        owner = OwnerId(f"lent-{next(self._numbers)}/restoring")
        loop = asyncio.get_running_loop()
        seconds = send.deadline - self.state.clock.now()
        disk_deadline = loop.time() + seconds * _DISK_SHARE
        idle_seconds = _DISK_SHARE * (min(seconds, send.pull.idle_seconds) if send.pull.idle_seconds > 0 else seconds)
        room_deadline = loop.time() + idle_seconds / 2
        written = asyncio.Queue[int]()
        sending: asyncio.Task[HandoffReport] | None = None
        num_ready = 0
        num_taken = 0

        def forward(num_held: int, num_loaded: int) -> None:
            """Send the blocks that have been loaded so far, once all requested blocks have memory."""
            nonlocal sending, num_ready
            if not num_loaded or self.gate.may_lend(keys[0]):
                if sending is None and num_held == len(keys) and self.state.store_or_none is store:
                    sending = asyncio.create_task(self._copy(owner, send, written))
                num_ready = num_loaded
                written.put_nowait(num_loaded * store.layout.block_tokens)
            if sending is not None and not timeout.expired():
                timeout.reschedule(min(disk_deadline, loop.time() + idle_seconds))

        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(idle_seconds) as timeout, self._disk_lock:
                    # Pulls that load in parts evict each other's, so wait for the room of those in flight, unless they stall.
                    while self._relayed and self._count_room(store) < len(keys) - num_stored and loop.time() < room_deadline:  # noqa: ASYNC110
                        await asyncio.sleep(_ROOM_POLL_SECONDS)
                    num_taken = min(self._count_room(store), len(keys) - num_stored)
                    if not num_taken:
                        return None
                    self._relayed += num_taken
                    started = self.state.clock.now()
                    wanted = keys[: num_stored + num_taken]
                    try:
                        await disk.bring_for(owner, wanted, num_stored, forward, send.pull.namespace)
                    finally:
                        num_restored = sum(block is not None for block in store.find(wanted[num_stored:]))
                        if num_restored or self.state.clock.now() >= started + idle_seconds:
                            self._disk_cost.took(max(1, num_restored), self.state.clock.now() - started)
            return await sending if sending is not None and num_ready == len(keys) else None
        finally:
            self._relayed -= num_taken
            self.pushes.release(owner, send.generation)
            if sending is not None:
                sending.cancel()
                await asyncio.gather(sending, return_exceptions=True)

    def _count_room(self, store: Store) -> int:
        """Return how many blocks a disk restore for a peer may use. Half of the available blocks are left to local requests."""
        return max(0, (store.available + self._relayed) // 2 - self._relayed)
