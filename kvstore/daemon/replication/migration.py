"""Migrates a draining or stopping node's cached prefixes to successors, at background priority.

The node asks a successor to pull each prefix, as it does for a replica, and then to pin it if it is pinned here. For a prefix
without a pin, the successor evicts only blocks that have been unused for longer.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from random import Random

import grpc.aio

from kvferry.common import logs
from kvferry.common.values import format_count
from kvferry.common.waiting import wait_for_event
from kvferry.control import FetchBlocks, PinPrompt
from kvferry.errors import KvferryError, OutOfBlocksError, OverloadedError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.membership.announcer import TTL_SECONDS
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.drain_order import rank_ends
from kvferry.kvstore.daemon.replication.holders import fetch_pool_counts, sample_pools
from kvferry.kvstore.daemon.replication.peers import successors
from kvferry.kvstore.daemon.replication.replicator import FETCH
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.kvstore.pool.prompts import keys_up_to
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import NodeAddress, OwnerId, Pin, PoolCounts

log = logging.getLogger(__name__)

# A prefix moves in steps, each with its own deadline. What has arrived when the drain ends is a shorter prefix, and still usable.
_STEP_BYTES = 64 << 20
_STEP_SECONDS = 60.0
_POLL_SECONDS = 1.0
_BUSY_SECONDS = 0.1
_TRIES = 3
_MAX_REFUSED = 8  # After the node that takes over the cache has rejected this many prefixes, the migration tries another node.


class Migration:
    """Sends a draining node's cached prefixes to another node, the most valuable first.

    ``describe`` returns its directory entry.

    Attributes:
        successor: The node that receives the blocks.
        blocks: Number of blocks migrated.
        why: Why the migration stopped or could not start.
        moving: Whether blocks are waiting to be migrated.
    """

    def __init__(
        self, directory: Directory, random: Random, *, state: PoolState, gate: Gate, describe: Callable[[], NodeInfo]
    ) -> None:
        self.successor: NodeAddress | None = None
        self.blocks = 0
        self.why = ""
        self.moving = True
        self._state = state
        self._gate = gate
        self._describe = describe
        self._directory = directory
        self._random = random
        self._delivered = create_key_map()  # The blocks that a successor has, whether or not it had them before.
        self._finished = create_key_map()  # The last keys of the prefixes that have been migrated, or cannot be.
        # For each target node, the prefixes that it has rejected. Each prefix's last key maps to the reason.
        self._refused: dict[NodeAddress, dict[BlockKey, str]] = {}
        self._last_successor: NodeAddress | None = None  # The last node that accepted migrated blocks.
        self._moved_pins: set[tuple[BlockKey, Pin]] = set()  # The pins that a successor has taken over, by their last key.
        self._pin_refusal = ""
        self._full: set[NodeAddress] = set()  # The nodes that have taken their share.
        self._wakeup = asyncio.Event()

    def rescan(self) -> None:
        """Look for newly cached prefixes, or for a successor, now. Stay :attr:`moving` until nothing more can be migrated."""
        self.moving = True
        self._wakeup.set()

    def owns(self, owner: OwnerId) -> bool:
        """Return whether ``owner`` holds blocks only for the successor to pull them."""
        return self.successor is not None and owner.startswith(f"{FETCH}-{self.successor.incarnation}")

    def count_left(self) -> int:
        """Return the number of blocks in memory that no successor is known to have."""
        store = self._state.store_or_none
        num_stored = store.ask(lambda pool, _: len(pool.stored())) if store else 0
        return max(0, num_stored - len(self._delivered))

    def explain_lost_pins(self) -> str:
        """Return an error message if there are hard pins that no successor has taken over, or else ""."""
        if not (pins := self._list_pins_left(Pin.HARD)):
            return ""
        why = self._pin_refusal or self.why or "their prefixes could not be copied"
        return f"no other node has taken over {format_count(len(pins), 'hard pin')}: {why}"

    async def run(self) -> None:
        """Send this node's cached prefixes to other nodes until cancelled, including those that are cached meanwhile.

        Once no node accepts more, only :meth:`rescan` starts another attempt.
        """
        while True:
            await self._migrate()
            self._wakeup.clear()
            await self._wakeup.wait()

    async def _migrate(self) -> None:
        try:
            # A store outlives its workers. Any other pool raises without one, which ends the migration.
            if self._describe().worker is None:
                _ = self._state.generation
            for tries_left in reversed(range(_TRIES)):
                if await self._try_successors(is_last_try=not tries_left):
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
            log.log(logging.INFO if self._state.store_or_none else logging.DEBUG, "cache migration finished: %s", fields)

    async def _try_successors(self, *, is_last_try: bool) -> bool:
        """Try to migrate the cache to each candidate node in turn. Return False if a later retry may make progress."""
        try:
            candidates = await self._candidates()
            is_final = bool(candidates) or await self._directory.is_complete()
        except KvferryError as error:
            self.why = str(error)
            return False
        if not candidates:
            self.why = "no other node in service has an engine or client with the same model, KV layout and role"
            return is_final
        await self._move_hard_pins([info for info, _ in candidates])
        if self._list_pins_left(Pin.HARD) and not is_last_try:  # A store that is still growing has more room soon.
            return False
        for info, pool in candidates:
            if info.address not in self._full:
                self.successor = info.address
                self.why = ""
                await self._move_to(info, pool)
        return self._full.issuperset(info.address for info, _ in candidates)

    async def _candidates(self) -> list[tuple[NodeInfo, PoolCounts]]:
        """Return the nodes that could take over the cache with the counts of their blocks, most empty blocks first."""
        ours = self._describe()
        # Announce this node first, because a successor pulls only from a node that the directory lists.
        await self._directory.announce(ours, TTL_SECONDS)
        found = successors(ours, await self._directory.nodes())
        sampled = await sample_pools(found, self._random)
        return sorted(sampled, key=lambda pair: (pair[1].free - pair[1].cached, pair[1].free), reverse=True)

    def _list_pins_left(self, level: Pin) -> dict[BlockKey, tuple[BlockKey, ...]]:
        """Return the last key of each pinned prompt that no successor has pinned yet, and those of its other parts.

        The other parts are its earlier batches, and a hybrid model's tail.
        """
        if (store := self._state.store_or_none) is None:
            return {}
        pool = store.allocator
        left = {}
        for last, earlier in self._state.batch_pins.list_prompts(pool).items():
            if pool.stored()[last].pin is level and (last, level) not in self._moved_pins:
                left[last] = (*earlier, *pool.tree.tails.get(last, ())[-1:])
        return left

    async def _move_hard_pins(self, candidates: Sequence[NodeInfo]) -> None:
        """Offer each candidate the hard pins that those before it have refused. Only its own limit on hard pins applies."""
        for info in candidates:
            if not self._list_pins_left(Pin.HARD):
                return
            self.successor = info.address
            try:
                async with rpc.connect(info.control) as channel:
                    await self._move_pins(Pin.HARD, sys.maxsize, channel, info.address)
            except KvferryError as error:
                self._pin_refusal = str(error)

    async def _move_pins(self, level: Pin, max_blocks: int, channel: grpc.aio.Channel, target: NodeAddress) -> None:
        """Migrate the prompts that have a pin of ``level``, and pin those that the target has room for."""
        for last, others in self._list_pins_left(level).items():
            try:
                for end in (*others, last):
                    await self._move_in_steps(end, max_blocks, channel, target, resends=True)
                wanted = PinPrompt(last.hex(), level, others)
                if await rpc.call(channel, api.PIN_PROMPT, wanted, _STEP_SECONDS, str(target)):
                    self._moved_pins.add((last, level))
            except OutOfBlocksError as error:
                self._pin_refusal = str(error)

    async def _move_to(self, info: NodeInfo, pool: PoolCounts) -> None:
        """Copy this draining node's cached prefixes to the node ``info``, whose blocks are counted in ``pool``.

        They take at most half of its free blocks and of those that it still gains. They arrive as its newest blocks, so without
        that margin its next requests would evict its own recent ones. Prefixes that do not fit there are skipped. This returns
        only if another node should be tried.
        """
        channel = rpc.connect(info.control)
        refused = self._refused.setdefault(info.address, {})
        max_blocks = self.blocks + pool.free // 2
        size = pool.total
        max_refused = len(refused) + _MAX_REFUSED

        def is_done(end: BlockKey) -> bool:
            return end in self._finished or end in self._delivered or end in refused

        try:
            await self._move_pins(Pin.SOFT, max_blocks, channel, info.address)
            while True:
                if self.blocks >= max_blocks:
                    if not (num_gained := await _wait_for_growth(info, size)):
                        break
                    size += num_gained
                    max_blocks += num_gained // 2
                    continue
                self._wakeup.clear()
                ends = await rank_ends(self._state.last_generation.store.allocator, is_done)
                self.moving = bool(ends or refused) or self._wakeup.is_set()
                for end in ends:
                    if self.blocks >= max_blocks:
                        break
                    try:
                        await self._move_in_steps(end, max_blocks, channel, info.address)
                    except OutOfBlocksError as error:
                        refused[end] = self.why = str(error)
                    if len(refused) >= max_refused:
                        return
                # Only prefixes for which the target node had no room are left. Give up on that node for now, but forget its
                # rejections, so that a later attempt offers those prefixes again.
                if not ends and refused:
                    _, self.why = refused.popitem()
                    refused.clear()
                    return
                if not ends:
                    await wait_for_event(self._wakeup, _POLL_SECONDS)
        except KvferryError as error:
            log.warning("cache migration to a successor failed: %s", logs.shown(successor=info.address, error=error))
            self.why = str(error)
            return
        finally:
            await channel.close()
        if not size:
            self.why = f"{info.address} does not respond, or has no memory yet"
            return
        self.why = "the migration reached its limit of half of the successor's free blocks"
        self._full.add(info.address)

    async def _move_in_steps(
        self, end: BlockKey, max_blocks: int, channel: grpc.aio.Channel, target: NodeAddress, *, resends: bool = False
    ) -> None:
        """Migrate the prefix whose last key is ``end``, or as much of it as brings :attr:`blocks` to ``max_blocks``.

        With ``resends``, it also offers the blocks that have been delivered before, possibly to another node.
        """
        await asyncio.sleep(0)  # Thousands of prefixes in a row may need no call.
        store = self._state.last_generation.store
        keys = store.ask(lambda pool, _: keys_up_to(pool, end))
        unused_seconds = 0.0 if resends else store.ask(partial(_measure_unused, end))
        step = max(1, _STEP_BYTES // store.layout.block_bytes)
        num_done = 0 if resends else len(list(takewhile(self._delivered.__contains__, keys)))
        while num_done < len(keys):
            if self.blocks >= max_blocks:
                return
            num_done = min(num_done + step, len(keys))
            await self._move(keys[:num_done], channel, target, unused_seconds)
            if keys[num_done - 1] not in self._delivered:
                break
        self._finished.put(end)

    async def _move(
        self, keys: Sequence[BlockKey], channel: grpc.aio.Channel, target: NodeAddress, unused_seconds: float
    ) -> None:
        """Have the target pull those blocks of a prefix that it lacks."""
        keys = tuple(keys[: self._count_lendable(keys)])
        if not keys or self._gate.find_unnamed_tenant(keys[0]):  # An erase would miss such a copy.
            return
        namespace, stamp = self._gate.describe_chain(keys[0])
        wanted = FetchBlocks(
            self._state.address, keys, spare_only=False, namespace=namespace, stamp=stamp, unused_seconds=unused_seconds
        )
        try:
            num_copied = await _request_pull(channel, wanted, target)
        except PeerUnavailableError:
            # The blocks may have been evicted meanwhile, or the target may just have reported a deletion that this node missed.
            if self._count_lendable(keys) == len(keys):
                raise
            return
        self._delivered.append_all(keys, [b""] * len(keys))
        self.blocks += num_copied
        if num_copied:
            self._last_successor = target

    def _count_lendable(self, keys: Sequence[BlockKey]) -> int:
        """Return how many leading ``keys`` are in memory, or 0 if they may have been overwritten or deleted."""
        may_lend = self._gate.clear(keys) and self._gate.may_lend(keys[0])
        return self._state.last_generation.store.count_prefix(keys) if may_lend else 0


def _measure_unused(end: BlockKey, pool: BlockPool, now: float) -> float:
    """Return for how long the prefix with the last key ``end`` has been unused, or 0 if it is pinned or gone."""
    block = pool.stored().get(end)
    return 0.0 if block is None or block.pin else now - block.used_at


async def _request_pull(channel: grpc.aio.Channel, wanted: FetchBlocks, target: NodeAddress) -> int:
    """Have the target pull a prefix, and return how many blocks it lacked. Other draining nodes may keep it busy for a while."""
    for _ in range(int(_STEP_SECONDS / _BUSY_SECONDS)):
        with contextlib.suppress(OverloadedError):
            return await rpc.call(channel, api.FETCH_BLOCKS, wanted, _STEP_SECONDS, str(target))
        await asyncio.sleep(_BUSY_SECONDS)
    raise OverloadedError(f"{target} has been too busy to take over blocks")


async def _wait_for_growth(info: NodeInfo, size: int) -> int:
    """Return how many blocks a store of ``size`` blocks gains in a short while. One that has just started has few."""
    if info.worker is None or size >= info.worker.layout.blocks:
        return 0
    await asyncio.sleep(_POLL_SECONDS)
    pool = await fetch_pool_counts(info)
    return max(0, pool.total - size)
