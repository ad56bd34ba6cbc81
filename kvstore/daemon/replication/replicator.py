"""Replicates cached prefixes to peers, on an operator's request or because they are hot.

The peer is asked to pull the prefix (FetchBlocks). It does so at background priority and in batches, so that neither side pins
blocks for long. An interrupted copy leaves a shorter prefix, which is still usable.

The peer looks up the source's address in the cluster directory, so an RPC caller cannot make it connect to an arbitrary host.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from kvferry.common import logs
from kvferry.common.supervisor import restarting
from kvferry.control import CopyProgress, CopyPrompt, FetchBlocks
from kvferry.errors import (
    InvalidRequestError,
    KvferryError,
    LayoutMismatchError,
    OutOfBlocksError,
    OverloadedError,
    PeerUnavailableError,
    Where,
)
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.holders import find_whole_holders, sample_pools
from kvferry.kvstore.daemon.replication.peers import (
    HotPrefix,
    HotPrefixTracker,
    choose_replica_target,
    find_replica_targets,
    same_blocks,
)
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS, ReadCounters
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.pool import idle, prompts
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.layout import FieldDifference, render_differences
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.plan import require_compatible, require_same_fingerprint
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)
audit = logging.getLogger("kvferry.audit")

# Prefixes are replicated in steps of this size. One step takes about 0.6 s over loopback TCP while hand-offs limit background
# traffic to 1/16 of the link.
_STEP_BYTES = 64 << 20
_MAX_AT_ONCE = 4
FETCH = "fetch"
"""In all releases, the request ID of a pull that FetchBlocks starts begins with this and the reader's incarnation."""


class Replicator:
    """The sending side of replication. It counts the hot prefixes that it has copied in ``reads``. Event loop only."""

    def __init__(self, directory: Directory, random: Random, *, state: PoolState, gate: Gate, reads: ReadCounters) -> None:
        self._state = state
        self._gate = gate
        self._reads = reads
        self._directory = directory
        self._random = random
        self._demand = HotPrefixTracker()
        # One hot prefix can wait for replication. Prefixes that become hot while the queue is full are skipped.
        self._hot: asyncio.Queue[HotPrefix] = asyncio.Queue(1)

    def note_read(self, ticket: Ticket, keys: Sequence[BlockKey], *, is_busy: bool) -> None:
        """Record that a peer has read a prefix for a waiting request, and queue the prefix for replication if it became hot."""
        had = ticket.grant.cached_tokens // ticket.layout.block_tokens
        reader = ticket.target.node
        now = self._state.clock.now()
        hot = self._demand.was_read(reader, keys, had, now, busy=is_busy)
        if hot is not None and self._state.lifecycle.takes_work and not self._hot.full():
            self._hot.put_nowait(hot)

    @restarting("replication")
    async def run(self) -> None:
        """Replicate hot prefixes one at a time, until cancelled."""
        while True:
            hot = await self._hot.get()
            try:
                await self._replicate(hot)
            except KvferryError as error:
                log.info("cannot replicate a hot prefix: %s", logs.shown(blocks=len(hot.keys), error=error))

    async def copy_prompt(self, wanted: CopyPrompt, by: str) -> AsyncIterator[CopyProgress]:
        """Copy a prefix to a node, which may evict other blocks for it. ``by`` identifies the caller in the audit log.

        Raises:
            InvalidRequestError: The prefix or the node is unknown.
            KvferryError: The node is incompatible, or the transfer failed.
        """
        store = self._state.last_generation.store
        here = self._state.address.node
        keys = await Catalog(store.allocator, None).find_chain(wanted.key)
        if not keys:
            raise InvalidRequestError(f"{here} has no cached prefix {wanted.key!r}", field="key")
        namespace, stamp = self._gate.describe_chain(keys[0])
        listing = {info.address.node: info for info in await self._directory.nodes()}
        info = listing.get(wanted.node)
        if info is None or wanted.node == here:
            others = ", ".join(sorted(listing.keys() - {here})) or "none"
            raise InvalidRequestError(f"there is no other node {wanted.node!r}", why=f"known nodes: {others}", field="node")
        # Check that the target node's model and KV layout are compatible. The directory lists them only while a worker is
        # attached there. Without a worker, the target itself rejects the copy.
        if info.worker is not None:
            _require_usable(store, info.worker, info.address)
        audit.info("%s", logs.shown(did="copy", key=keys[-1].hex(), blocks=len(keys), to=info.address, by=by))
        whole = FetchBlocks(self._state.address, keys, False, namespace, wanted.copy_id, stamp)
        async with contextlib.aclosing(self._copy(info, whole)) as steps:
            async for progress in steps:
                yield progress

    async def _replicate(self, hot: HotPrefix) -> None:
        store = self._state.last_generation.store
        # Replicate the prefix from its first block. ``hot.keys`` has only the blocks that peers read, which may start later.
        keys = store.ask(lambda pool, _: prompts.keys_up_to(pool, hot.keys[-1]))
        if not keys:
            return
        listing = [info for info in await self._directory.nodes() if info.address != self._state.address]
        have = await find_whole_holders(self._directory, keys, listing)
        have |= {self._state.address.node, *hot.readers}
        found = find_replica_targets(store.layout, store.fingerprint, listing, have)
        info = choose_replica_target(await sample_pools(found, self._random), len(keys))
        if info is None:
            return
        namespace, stamp = self._gate.describe_chain(keys[0])
        whole = FetchBlocks(self._state.address, keys, spare_only=True, namespace=namespace, stamp=stamp)
        async for _ in self._copy(info, whole):
            pass
        self._reads.num_replicas += 1
        shown = logs.shown(prefix=keys[-1].hex()[:12], blocks=len(keys), to=info.address, readers=len(hot.readers))
        log.info("replicated a hot prefix: %s", shown)

    async def _copy(self, info: NodeInfo, whole: FetchBlocks) -> AsyncGenerator[CopyProgress, None]:
        step = max(1, _STEP_BYTES // self._state.last_generation.store.layout.block_bytes)
        copied = 0
        keys = whole.keys
        async with rpc.connect(info.control) as channel:
            for end in (*range(step, len(keys), step), len(keys)):
                wanted = replace(whole, keys=keys[:end])
                copied += await rpc.call(channel, api.FETCH_BLOCKS, wanted, MAX_READ_SECONDS, str(info.address))
                yield CopyProgress(end, len(keys), copied)


@dataclass(eq=False, kw_only=True)
class Fetcher:
    """Serves FetchBlocks, with which a peer asks this pool to pull a replica or to take over a prefix. Event loop only."""

    puller: Puller
    directory: Directory
    state: PoolState
    gate: Gate
    links: KeyLinks

    def __post_init__(self) -> None:
        self._num_in_flight = 0
        self._source: NodeInfo | None = None  # The latest source. A drain sends thousands of requests in a row.

    async def fetch(self, request: FetchBlocks, seconds: float) -> int:
        """Fetch and cache the requested blocks, and return how many were missing.

        Raises:
            OutOfBlocksError: The pool has no room.
            OverloadedError: Too many fetches are in flight.
            PeerUnavailableError: The source is not listed, or has evicted some of the blocks.
        """
        where = Where(peer=str(self.state.address))
        if self._num_in_flight >= _MAX_AT_ONCE:
            raise OverloadedError(f"{_MAX_AT_ONCE} fetches are already in flight", where=where, hint="Retry later.")
        self._num_in_flight += 1
        try:
            return await self._fetch(request, seconds)
        finally:
            self._num_in_flight -= 1

    async def _find_source(self, address: NodeAddress) -> NodeInfo | None:
        source = self._source
        if source is None or source.address != address:
            source = next((info for info in await self.directory.nodes() if info.address == address), None)
            self._source = source
        return source

    async def _admit(
        self, source: NodeInfo, keys: Sequence[BlockKey], stamp: int, namespace: Namespace
    ) -> tuple[Sequence[BlockKey], bool]:
        """Return which of the blocks that ``source`` offers to accept, and whether it knows of all deletions."""
        await self.gate.require_source(source, namespace)
        accepted = await self.gate.select_offered(keys, stamp, namespace)
        return accepted, await self.gate.require_source(source, namespace)  # An erase may have begun meanwhile.

    async def _fetch(self, request: FetchBlocks, seconds: float) -> int:
        source = await self._find_source(request.source)
        if source is None:
            raise PeerUnavailableError(f"{request.source} cannot be read", why="the directory lists no such node")
        keys, is_current = await self._admit(source, request.keys, request.stamp, request.namespace)
        if len(keys) < len(request.keys):
            return 0
        if request.spare_only or request.unused_seconds > 0:
            self._make_room(request)
        if request.copy_id:
            self.links.record(f"{request.copy_id:.64}/{len(keys)}", keys)
        with self._keeping_age(keys, request.unused_seconds) if request.unused_seconds > 0 else contextlib.nullcontext():
            num_copied = await self.puller.copy(FETCH, source.control, keys, seconds, request.namespace, is_current=is_current)
        if num_copied is None:
            raise PeerUnavailableError(f"{source.address} has evicted the blocks", why=f"not all {len(keys)} are still cached")
        return num_copied

    @contextlib.contextmanager
    def _keeping_age(self, keys: Sequence[BlockKey], unused_seconds: float) -> Iterator[None]:
        """Keep a pull from making a prefix look newer than it is, which would favor it in the next migration of a rollout."""
        store = self.state.generation.store
        used_at = self.state.clock.now() - unused_seconds
        num_recent = store.ask(lambda pool, _: idle.count_recent(pool, keys, used_at))
        yield
        if store is self.state.store_or_none:
            store.ask(lambda pool, _: pool.backdate(keys[num_recent:], used_at))

    def _make_room(self, request: FetchBlocks) -> None:
        """Evict the blocks that the request may replace, until it fits.

        The caller must allocate the blocks without awaiting first, or another task could take the room.
        """
        store = self.state.generation.store
        num_missing = len(request.keys) - store.count_prefix(request.keys)
        tenant = get_tenant(request.namespace)
        # The allocation would enforce the quota by evicting the tenant's blocks, however recent they are.
        if not request.spare_only and num_missing and store.allocator.quotas.count_excess(tenant, num_missing):
            raise OutOfBlocksError(f"{self.state.address} has no spare capacity", why="the tenant has reached its quota")
        counts = store.counts()
        more = num_missing - (counts.free - counts.cached)
        evict = idle.evict_idle if request.spare_only else partial(idle.evict_unused, seconds=request.unused_seconds)
        if more > 0 and not store.ask(lambda pool, now: evict(pool, more, request.keys, now)):
            raise OutOfBlocksError(
                f"{self.state.address} has no spare capacity",
                why=f"{num_missing} blocks are needed, {counts.free - counts.cached} are empty, and too few others are idle",
            )


def _require_usable(store: Store, theirs: WorkerInfo, address: NodeAddress) -> None:
    """Check that the node at ``address``, whose engine ``theirs`` describes, can use copies of this pool's blocks.

    Raise a mismatch error if its model or KV layout is incompatible.
    """
    require_same_fingerprint(store.fingerprint, theirs.fingerprint, str(address))
    require_compatible(store.layout, theirs.layout, str(address))
    if not same_blocks(theirs.layout, store.layout):
        differing = [
            FieldDifference(name, str(getattr(store.layout, name)), str(getattr(theirs.layout, name)))
            for name in ("block_tokens", "held_layers", "held_heads")
            if getattr(store.layout, name) != getattr(theirs.layout, name)
        ]
        why = render_differences(differing) or "blocks of a model with sliding windows are incomplete"
        raise LayoutMismatchError(f"{address} cannot use these blocks", where=Where(peer=str(address)), why=why)
