"""Replicates cached prefixes to peers, on an operator's request or because they are hot.

The peer fetches a prefix at background priority and in batches, so that neither side pins blocks for long. An interrupted copy
leaves a shorter prefix, which is still usable.

The peer looks up the source's address in the cluster directory, so an RPC caller cannot make it connect to an arbitrary host.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from itertools import count
from random import Random

from kvferry.common import logs
from kvferry.common.supervisor import restarting
from kvferry.control import CopyProgress, CopyPrompt, FetchBlocks, ReadBlocks
from kvferry.errors import (
    InvalidRequestError,
    KvferryError,
    LayoutMismatchError,
    OutOfBlocksError,
    OverloadedError,
    PeerUnavailableError,
    Where,
)
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication.copying import count_missing, fetch_pool_counts, name_copy, read, receiving
from kvferry.kvstore.daemon.replication.holders import find_whole_holders
from kvferry.kvstore.daemon.replication.peers import (
    HotPrefix,
    HotPrefixTracker,
    choose_replica_target,
    find_replica_targets,
    same_blocks,
)
from kvferry.kvstore.daemon.replication.progress import MAX_READ_SECONDS
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.pool import idle, prompts
from kvferry.layout import FieldDifference, render_differences
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.plan import require_compatible, require_same_fingerprint
from kvferry.types import NodeAddress

__all__ = ["Fetcher", "Replicator"]

log = logging.getLogger(__name__)
audit = logging.getLogger("kvferry.audit")

# Prefixes are replicated in steps of this size. One step takes about 0.6 s over loopback TCP while hand-offs limit background
# traffic to 1/16 of the link.
_STEP_BYTES = 64 << 20
_MAX_CANDIDATES = 8
_MAX_AT_ONCE = 4


class Replicator:
    """The sending side of replication. Event loop only."""

    def __init__(self, node: CachePool, directory: Directory, random: Random) -> None:
        self._node = node
        self._directory = directory
        self._random = random
        self._demand = HotPrefixTracker()
        # One hot prefix can wait for replication. Prefixes that become hot while the queue is full are skipped.
        self._hot: asyncio.Queue[HotPrefix] = asyncio.Queue(1)

    def was_read(self, request: ReadBlocks, *, busy: bool) -> None:
        """Record that a peer has read a prefix for a waiting request, and queue the prefix for replication if it became hot."""
        had = request.ticket.grant.cached_tokens // request.ticket.layout.block_tokens
        reader = request.ticket.target.node
        now = self._node.clock.now()
        hot = self._demand.was_read(reader, request.keys, had, now, busy=busy)
        if hot is not None and self._node.lifecycle.takes_work and not self._hot.full():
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
        store = self._node.last_generation.store
        here = self._node.address.node
        keys = store.ask(lambda pool, _: prompts.keys_of(pool, wanted.key))
        if not keys:
            raise InvalidRequestError(f"{here} has no cached prefix {wanted.key!r}", field="key")
        namespace, stamp = self._node.gate.describe_chain(keys[0])
        listing = {info.address.node: info for info in await self._directory.nodes()}
        info = listing.get(wanted.node)
        if info is None or wanted.node == here:
            others = ", ".join(sorted(listing.keys() - {here})) or "none"
            raise InvalidRequestError(f"there is no other node {wanted.node!r}", why=f"known nodes: {others}", field="node")
        # Check that the target node's model and KV layout are compatible. The directory lists them only while a worker is
        # attached there. Without a worker, the target itself rejects the copy.
        if info.worker is not None:
            _require_usable(store, info.worker, info.address)
        audit.info("%s", logs.shown(did="copy", key=wanted.key, blocks=len(keys), to=info.address, by=by))
        whole = FetchBlocks(self._node.address, keys, False, namespace, wanted.copy_id, stamp)
        async with contextlib.aclosing(self._copy(info, whole)) as steps:
            async for progress in steps:
                yield progress

    async def _replicate(self, hot: HotPrefix) -> None:
        store = self._node.last_generation.store
        # Replicate the prefix from its first block. ``hot.keys`` has only the blocks that peers read, which may start later.
        keys = store.ask(lambda pool, _: prompts.keys_up_to(pool, hot.keys[-1]))
        if not keys:
            return
        listing = [info for info in await self._directory.nodes() if info.address != self._node.address]
        have = await find_whole_holders(self._directory, keys, listing, _MAX_CANDIDATES)
        have |= {self._node.address.node, *hot.readers}
        found = find_replica_targets(store.layout, store.fingerprint, listing, have)
        sample = self._random.sample(found, min(len(found), _MAX_CANDIDATES))
        info = choose_replica_target(zip(sample, await asyncio.gather(*map(fetch_pool_counts, sample)), strict=True), len(keys))
        if info is None:
            return
        namespace, stamp = self._node.gate.describe_chain(keys[0])
        async for _ in self._copy(info, FetchBlocks(self._node.address, keys, spare_only=True, namespace=namespace, stamp=stamp)):
            pass
        self._node.replicas += 1
        shown = logs.shown(prefix=keys[-1].hex()[:12], blocks=len(keys), to=info.address, readers=len(hot.readers))
        log.info("replicated a hot prefix: %s", shown)

    async def _copy(self, info: NodeInfo, whole: FetchBlocks) -> AsyncGenerator[CopyProgress, None]:
        step = max(1, _STEP_BYTES // self._node.last_generation.store.layout.block_bytes)
        copied = 0
        keys = whole.keys
        async with rpc.connect(info.control) as channel:
            for end in (*range(step, len(keys), step), len(keys)):
                wanted = replace(whole, keys=keys[:end])
                copied += await rpc.call(channel, api.FETCH_BLOCKS, wanted, MAX_READ_SECONDS, str(info.address))
                yield CopyProgress(end, len(keys), copied)


class Fetcher:
    """The receiving side of replication, which serves FetchBlocks. Event loop only."""

    def __init__(self, node: CachePool, directory: Directory) -> None:
        self._node = node
        self._directory = directory
        self._numbers = count(1)
        self._num_in_flight = 0

    async def fetch(self, request: FetchBlocks, seconds: float) -> int:
        """Fetch and cache the requested blocks, and return how many were missing.

        Raises:
            OutOfBlocksError: The pool has no room.
            OverloadedError: Too many fetches are in flight.
            PeerUnavailableError: The source is not listed, or has evicted some of the blocks.
        """
        where = Where(peer=str(self._node.address))
        if self._num_in_flight >= _MAX_AT_ONCE:
            raise OverloadedError(f"{_MAX_AT_ONCE} fetches are already in flight", where=where, hint="Retry later.")
        self._num_in_flight += 1
        try:
            return await self._fetch(request, seconds)
        finally:
            self._num_in_flight -= 1

    async def _fetch(self, request: FetchBlocks, seconds: float) -> int:
        node = self._node
        keys = request.keys
        source = next((info for info in await self._directory.nodes() if info.address == request.source), None)
        if source is None:
            raise PeerUnavailableError(f"{request.source} cannot be read", why="the directory lists no such node")
        await node.gate.require_source(source, request.namespace)
        if len(await node.gate.select_offered(keys, request.stamp, request.namespace)) < len(keys):
            return 0
        is_current = await node.gate.require_source(source, request.namespace)  # An erase may have begun meanwhile.
        if request.spare_only:
            self._make_room(request)
        name = name_copy("fetch", node, next(self._numbers))
        if request.copy_id:
            node.links.record(f"{request.copy_id:.64}/{len(keys)}", keys)
        with receiving(node, name, keys, seconds, request.namespace, is_source_current=is_current) as ticket:
            num_missing = count_missing(node, ticket)
            if not num_missing:
                return 0
            async with rpc.connect(source.control) as channel:
                response = await read(node, channel, source.address, ReadBlocks(ticket, keys, background=True), seconds)
            if response.report is None:
                raise PeerUnavailableError(
                    f"{source.address} has evicted the blocks", why=f"only {response.stored} of {len(keys)} are still cached"
                )
            return num_missing

    def _make_room(self, request: FetchBlocks) -> None:
        """Evict idle blocks until the request fits.

        The caller must allocate the blocks without awaiting first, or another task could take the room.
        """
        store = self._node.generation.store
        found = store.find(request.keys)
        num_missing = len(found) - next((place for place, block in enumerate(found) if block is None), len(found))
        counts = store.counts()
        more = num_missing - (counts.free - counts.cached)
        if more > 0 and not store.ask(lambda pool, now: idle.evict_idle(pool, more, request.keys, now)):
            raise OutOfBlocksError(
                f"{self._node.address} has no spare capacity",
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
