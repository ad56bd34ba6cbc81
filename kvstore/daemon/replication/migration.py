"""Migrates a draining node's cached prefixes to a successor, at background priority.

A block's content cannot be verified against its key, so a sender could poison the cache. The successor therefore accepts blocks
only from a node that the directory lists as draining, with the same model and block size. As with hand-offs, any node that can
announce itself and reach the control API is trusted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Sequence
from itertools import takewhile
from random import Random

import grpc.aio

from kvferry.common import logs
from kvferry.control import TakeOver
from kvferry.errors import KvferryError, OutOfBlocksError, PeerUnavailableError, Stage, Where
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.membership.announcer import TTL_SECONDS
from kvferry.kvstore.daemon.replication.copying import fetch_pool_counts, lease_prefix, name_copy, receiving, store_received
from kvferry.kvstore.daemon.replication.drain_order import rank_ends
from kvferry.kvstore.daemon.replication.peers import can_use, successors
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.kvstore.pool.prompts import keys_up_to
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.transport import TrafficClass
from kvferry.types import NodeAddress, OwnerId, PoolCounts

__all__ = ["Migration", "MigrationReceiver"]

log = logging.getLogger(__name__)

# A prefix moves in steps, each with its own deadline. What has arrived when the drain ends is a shorter prefix, and still usable.
_STEP_BYTES = 256 << 20
_STEP_SECONDS = 60.0
_POLL_SECONDS = 1.0
_TRIES = 3
_MAX_REFUSED = 8  # After the node that takes over the cache has rejected this many prefixes, the migration tries another node.
_MAX_CANDIDATES = 8


class Migration:
    """Sends a draining node's cached prefixes to another node, the most valuable first.

    Attributes:
        successor: The node that receives the blocks.
        blocks: Number of blocks migrated.
        why: Why the migration stopped or could not start.
        moving: Whether blocks are waiting to be migrated.
        lease: The owner ID under which the blocks in flight are protected from eviction.
    """

    def __init__(self, node: CachePool, directory: Directory, random: Random) -> None:
        self.successor: NodeAddress | None = None
        self.blocks = 0
        self.why = ""
        self.moving = True
        self.lease: OwnerId | None = None
        self._node = node
        self._directory = directory
        self._random = random
        self._delivered = create_key_map()  # The blocks that a successor has, whether or not it had them before.
        self._finished = create_key_map()  # The last keys of the prefixes that have been migrated, or cannot be.
        # For each target node, the prefixes that it has rejected. Each prefix's last key maps to the reason.
        self._refused: dict[NodeAddress, dict[BlockKey, str]] = {}
        self._last_successor: NodeAddress | None = None  # The last node that accepted migrated blocks.
        self._prompts = 0

    def count_left(self) -> int:
        """Return the number of blocks in memory that no successor is known to have."""
        store = self._node.store_or_none
        num_stored = store.ask(lambda pool, _: len(pool.stored())) if store else 0
        return max(0, num_stored - len(self._delivered))

    async def run(self) -> None:
        """Send this draining node's cached prefixes to another node, until cancelled or no node accepts more.

        Prefixes that are cached in the meantime are sent too.
        """
        try:
            # A store outlives its workers. Any other pool raises without one, which ends the migration.
            if self._node.describe().worker is None:
                _ = self._node.generation
            for tries_left in reversed(range(_TRIES)):
                if await self._try_successors():
                    return
                self.successor = self._last_successor
                if tries_left:
                    await asyncio.sleep(_POLL_SECONDS)
        except KvferryError as error:
            self.why = str(error)
        except asyncio.CancelledError:
            if self.moving:
                self.why = self.why or "the drain has timed out"
            raise
        finally:
            self.moving = False
            fields = logs.shown(blocks=self.blocks, left=self.count_left(), to=self.successor, why=self.why or None)
            log.info("cache migration finished: %s", fields)

    async def _try_successors(self) -> bool:
        """Try to migrate the cache to each candidate node in turn. Return False if a later retry may make progress."""
        try:
            candidates = await self._candidates()
        except KvferryError as error:
            self.why = str(error)
            return False
        if not candidates:
            self.why = "no other node has a cache that can take this node's blocks"
            return True
        for info, pool in candidates:
            self.successor = info.address
            self.why = ""
            if await self._move_to(info, pool):
                return True
        return False

    async def _candidates(self) -> list[tuple[NodeInfo, PoolCounts]]:
        """Return the nodes that could take over the cache with the counts of their blocks, most free blocks first."""
        ours = self._node.describe()
        # Announce this node first, because a successor accepts blocks only from a node that the directory lists as draining.
        await self._directory.announce(ours, TTL_SECONDS)
        found = successors(ours, await self._directory.nodes())
        sample = self._random.sample(found, min(len(found), _MAX_CANDIDATES))
        pools = await asyncio.gather(*map(fetch_pool_counts, sample))
        return sorted(zip(sample, pools, strict=True), key=lambda pair: pair[1].free, reverse=True)

    async def _move_to(self, info: NodeInfo, pool: PoolCounts) -> bool:
        """Copy this draining node's cached prefixes to the node ``info``, whose blocks are counted in ``pool``.

        They take at most half of its free blocks and of those that it still gains, so that they do not flush its own cache.
        Prefixes that do not fit there are skipped. Return False if another node should be tried.
        """
        channel = rpc.connect(info.control)
        refused = self._refused.setdefault(info.address, {})
        max_blocks = self.blocks + pool.free // 2
        size = pool.total
        max_refused = len(refused) + _MAX_REFUSED

        def is_done(end: BlockKey) -> bool:
            return end in self._finished or end in self._delivered or end in refused

        try:
            while True:
                if self.blocks >= max_blocks:
                    if not (num_gained := await _wait_for_growth(info, size)):
                        break
                    size += num_gained
                    max_blocks += num_gained // 2
                    continue
                ends = await rank_ends(self._node.last_generation.store.ask(lambda pool, _: pool), is_done)
                self.moving = bool(ends or refused)
                for end in ends:
                    if self.blocks >= max_blocks:
                        break
                    try:
                        await self._move_in_steps(end, max_blocks, channel, info.address)
                    except OutOfBlocksError as error:
                        refused[end] = self.why = str(error)
                    if len(refused) >= max_refused:
                        return False
                # Only prefixes for which the target node had no room are left. Give up on that node for now, but forget its
                # rejections, so that a later attempt offers those prefixes again.
                if not ends and refused:
                    _, self.why = refused.popitem()
                    refused.clear()
                    return False
                if not ends:
                    await asyncio.sleep(_POLL_SECONDS)
        except KvferryError as error:
            log.warning("cache migration to a successor failed: %s", logs.shown(successor=info.address, error=error))
            self.why = str(error)
            return False
        finally:
            await channel.close()
        self.why = "the migration reached its limit of half of the successor's free blocks"
        return True

    async def _move_in_steps(self, end: BlockKey, max_blocks: int, channel: grpc.aio.Channel, target: NodeAddress) -> None:
        """Migrate the prefix whose last key is ``end``, or as much of it as brings :attr:`blocks` to ``max_blocks``."""
        await asyncio.sleep(0)  # Thousands of prefixes in a row may need no call.
        store = self._node.last_generation.store
        keys = store.ask(lambda pool, _: keys_up_to(pool, end))
        step = max(1, _STEP_BYTES // store.layout.block_bytes)
        num_done = len(list(takewhile(self._delivered.__contains__, keys)))
        while num_done < len(keys):
            if self.blocks >= max_blocks:
                return
            num_done = min(num_done + step, len(keys))
            await self._move(keys[:num_done], channel, target)
            if keys[num_done - 1] not in self._delivered:
                break
        self._finished.put(end)

    async def _move(self, keys: Sequence[BlockKey], channel: grpc.aio.Channel, target: NodeAddress) -> None:
        """Send the target those blocks of a prefix that it lacks."""
        self._prompts += 1
        request = name_copy("migration", self._node, self._prompts)
        owner = OwnerId(f"{request}/source")
        life = self._node.last_generation
        self.lease = owner
        missing = 0
        with lease_prefix(self._node, owner, keys) as stored:
            if not stored or self._node.gate.find_unnamed_tenant(keys[0]):  # An erase would miss such a copy.
                return
            namespace, stamp = self._node.gate.describe_chain(keys[0])
            wanted = TakeOver(request, self._node.address, tuple(keys[:stored]), _STEP_SECONDS, namespace, stamp)
            async with contextlib.aclosing(rpc.stream(channel, api.TAKE_OVER, wanted, _STEP_SECONDS, str(target))) as tickets:
                # The target node sends one message that says where to write the blocks, and ends the stream when it has cached
                # them.
                async for ticket in tickets:
                    missing = ticket.grant.tokens - ticket.grant.cached_tokens
                    if missing and (self._node.is_dead(keys[0]) or not self._node.gate.may_lend(keys[0])):
                        # Do not migrate data that may have been overwritten or deleted. This is checked only after the target
                        # node's response, because that node may have just reported deletions that this one had missed.
                        return
                    if missing:
                        await self._node.pushes.copy(life, owner, ticket, _STEP_SECONDS, TrafficClass.BACKGROUND)
        self._delivered.append_all(keys, [b""] * stored)
        blocks = missing // life.store.layout.block_tokens
        self.blocks += blocks
        if blocks:
            self._last_successor = target


async def _wait_for_growth(info: NodeInfo, size: int) -> int:
    """Return how many blocks a store of ``size`` blocks gains in a short while. One that has just started has few."""
    if info.worker is None or size >= info.worker.layout.blocks:
        return 0
    await asyncio.sleep(_POLL_SECONDS)
    pool = await fetch_pool_counts(info)
    return max(0, pool.total - size)


class MigrationReceiver:
    """Receives and caches the prefixes that a draining peer migrates to this pool."""

    def __init__(self, node: CachePool, directory: Directory) -> None:
        self._node = node
        self._directory = directory
        # The last source that was verified as draining. The result stays valid, because a drain cannot be undone.
        self._known: NodeInfo | None = None

    async def take(self, request: TakeOver) -> AsyncIterator[Ticket]:
        """Receive a cached prefix from a peer sidecar that is draining.

        Yields one ticket, which permits the peer to write the blocks that this pool lacks. Returns once they are cached.

        Raises:
            PeerUnavailableError: The peer is incompatible or is not draining.
            KvferryError: The blocks could not be allocated, or the transfer failed.
        """
        gate = self._node.gate
        source = await self._require_draining(request.source)
        await gate.require_source(source, request.namespace)
        keys = await gate.select_offered(request.keys, request.stamp, request.namespace)
        is_current = await gate.require_source(source, request.namespace)  # An erase may have begun meanwhile.
        with receiving(
            self._node, request.request, keys, request.timeout_seconds, request.namespace, is_source_current=is_current
        ) as ticket:
            yield ticket
            await store_received(self._node, ticket.grant, keys)

    async def _require_draining(self, source: NodeAddress) -> NodeInfo:
        ours = self._node.worker
        known = [self._known] if self._known is not None and self._known.address == source else []
        for info in known or await self._directory.nodes():
            if info.address == source and info.draining and info.worker is not None and can_use(ours, info.worker):
                self._known = info
                return info
        raise PeerUnavailableError(
            f"{self._node.address} rejected the migration from {source}",
            where=Where(stage=Stage.GRANT, peer=str(self._node.address)),
            why="the directory does not list it as draining with the same model and block size",
        )
