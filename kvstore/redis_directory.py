"""Redis-backed directory that several routers can share. Requires the ``kvferry[redis]`` extra.

``directory.redis_nodes`` stores the announcements, and ``directory.redis_placements`` the blocks. A Redis hash maps each node to
its *tag*, the random ID that stands for the node in the entries of the blocks that it stores.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Sequence
from itertools import chain
from typing import Any

from kvferry.errors import OverloadedError, VersionMismatchError, Where
from kvferry.keys import BlockKey
from kvferry.kvstore.directory.node_json import node_to_json
from kvferry.kvstore.directory.placements import (
    NOTHING,
    TAG_BYTES,
    Holder,
    InventoryDigest,
    InventoryReport,
    Replica,
    group_by_tag,
    leading,
    replicas,
)
from kvferry.kvstore.directory.redis_check import can_cross_slots
from kvferry.kvstore.directory.redis_link import RedisLink, RedisRefusedError, Script
from kvferry.kvstore.directory.redis_nodes import ANNOUNCE, KEYS, PRUNE, WITHDRAW, NodeMirror, format_member, parse_member
from kvferry.kvstore.directory.redis_placements import lookup, read_lookup, read_reporting, reclaim, reporting
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

__all__ = ["RedisDirectory"]

# A service can be resharded behind its address.
_SLOT_CHECK_SECONDS = 60.0

_BEGIN = (
    PRUNE
    + """
if redis.call('ZSCORE', expiry, ARGV[1]) then
  redis.call('HDEL', tags, ARGV[1])
  redis.call('HSET', tags, ARGV[1], ARGV[2])
  tags_changed()
end
"""
)
_TAGS = (
    PRUNE
    + """
local version = redis.call('GET', tags_version) or ''
if version == ARGV[1] then return false end
return {version, redis.call('HGETALL', tags)}
"""
)


class RedisDirectory:
    """A :class:`~kvferry.kvstore.directory.Directory` in Redis. It connects on first use and reconnects as needed.

    Calls raise VersionMismatchError while Redis holds data in a newer format.

    Attributes:
        epoch: Identifies the data that :meth:`nodes` last read. It changes when Redis has lost its data, and once a day.
        num_joins: How often this client has announced a node that Redis did not list. Redis has none of such a node's block keys.
    """

    batches_announcements = True

    def __init__(self, url: str) -> None:
        """Create a client for a Redis, Sentinel or Cluster URL without connecting. Raises ConfigError if the URL is invalid."""
        self.epoch = b""
        self._link = RedisLink(url)
        self.num_joins = 0
        self._announcements: list[tuple[Script, asyncio.Future[bool]]] = []
        self._nodes = NodeMirror(self._run, self._link.peer)
        # Redis records which nodes store a block by short node IDs (tags). These two fields cache the tag-to-node table and its
        # version, so that Redis resends the table only when it has changed.
        self._tags_version = b"unknown"
        self._tags: dict[bytes, bytes] = {}
        self._cleanup_candidates: dict[int, frozenset[bytes]] = {}
        self._can_cross_slots = False
        self._next_slot_check = -math.inf

    @property
    def link(self) -> RedisLink:
        """The connection, for other state that is kept in the same Redis."""
        return self._link

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        """Register a node. Announcements in the same iteration of the event loop are sent to Redis together."""
        script = Script(ANNOUNCE, KEYS, (format_member(node.address), node_to_json(node), round(ttl_seconds * 1000)))
        was_sent: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._announcements.append((script, was_sent))
        if len(self._announcements) == 1:
            await self._send_announcements()
        elif not await was_sent:
            await self._run_announcements([script])

    async def _send_announcements(self) -> None:
        batch = self._announcements
        is_sent = False
        try:
            await asyncio.sleep(0)
            self._announcements = []
            await self._run_announcements([script for script, was_sent in batch if not was_sent.cancelled()])
            is_sent = True
        finally:
            if self._announcements is batch:
                self._announcements = []
            for _, was_sent in batch:
                if not was_sent.done():
                    was_sent.set_result(is_sent)

    async def _run_announcements(self, scripts: Sequence[Script]) -> None:
        results = await self._run(*scripts)
        self.num_joins += sum(map(bool, results))

    async def withdraw(self, address: NodeAddress) -> None:
        await self._run(Script(WITHDRAW, KEYS, (format_member(address),)))

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the live nodes, reading only those that have changed. An invalid announcement is skipped and logged once."""
        listing = await self._nodes.list_nodes()
        self.epoch = self._nodes.epoch
        return listing

    async def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return a digest of all keys that Redis has for it.

        This also deletes the block entries that nodes have left behind when they departed or resynced.

        Raises:
            OverloadedError: Redis has no memory for new block entries. Removals are still applied.
        """
        # This call also checks the format version of the data in Redis. The scripts that update block entries cannot do that,
        # because the version key is in another Redis Cluster slot.
        await self._ensure_inventory(report.address, reset=report.anew)
        tag = self._find_tag(report.address)
        if tag is None:
            return NOTHING
        results = await self._run_and_refresh_tags(reporting(tag, report))
        digest, used, full = read_reporting(results)
        is_current = self._find_tag(report.address) == tag
        # Delete the block locations of nodes that have left, whose IDs (tags) are no longer in the table of live nodes. Check
        # only the IDs that the previous call found. The table was read after that call found them, so a node that has just joined
        # cannot be mistaken for one that has left.
        orphaned = {partition: tags - self._tags.keys() for partition, tags in self._cleanup_candidates.items()}
        self._cleanup_candidates = used
        for partition, tags in orphaned.items():
            await reclaim(self._link, partition, tags)
        if full:
            # Redis ran out of memory, but may have added some of the report's keys. Remove them again, because the node takes the
            # error below to mean that none were added.
            await self._run_and_refresh_tags(reporting(tag, InventoryReport(report.address, (), report.stored)))
            raise OverloadedError(f"{self._link.peer} has no memory for more placements", hint="Increase its maxmemory setting.")
        return digest if is_current else NOTHING

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        """Return the nodes that store a prefix of ``keys``. This takes a script per hash slot, unless one can read them all."""
        found = leading(read_lookup(*await self._look_up(keys, is_chain=True)))
        return replicas((parse_member(self._tags[tag]), blocks) for tag, blocks in found.items() if tag in self._tags)

    async def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        results, positions = await self._look_up(keys, is_chain=False)
        tags_at = dict(zip(chain.from_iterable(positions), chain.from_iterable(results), strict=True))
        held = group_by_tag(keys, map(tags_at.get, range(len(keys))))
        return tuple(Holder(parse_member(self._tags[tag]), tuple(held[tag])) for tag in held if tag in self._tags)

    async def _look_up(self, keys: Sequence[BlockKey], *, is_chain: bool) -> tuple[Sequence[Any], list[list[int]]]:
        """Run the scripts of :func:`lookup`. Return each one's result, and the indices of its keys."""

        async def run() -> tuple[Sequence[Any], list[list[int]]]:
            scripts, positions = lookup(keys, one_server=self._can_cross_slots and not self._link.is_cluster, is_chain=is_chain)
            return await self._run_and_refresh_tags(scripts), positions

        try:
            found = await run()
        except RedisRefusedError:
            self._can_cross_slots = False
            found = await run()
        if not self._link.is_cluster and time.monotonic() >= self._next_slot_check:
            self._next_slot_check = time.monotonic() + _SLOT_CHECK_SECONDS
            self._can_cross_slots = await can_cross_slots(self._link)
        return found

    async def close(self) -> None:
        """Close all connections."""
        await self._link.close()

    async def _ensure_inventory(self, address: NodeAddress, *, reset: bool) -> None:
        """Give an announced node a new, empty set of block keys in Redis, if it has none or ``reset`` is set."""
        await self._run_and_refresh_tags([])
        if reset or self._find_tag(address) is None:
            await self._run(Script(_BEGIN, KEYS, (format_member(address), secrets.token_bytes(TAG_BYTES))))
            await self._run_and_refresh_tags([])

    def _find_tag(self, address: NodeAddress) -> bytes | None:
        member = format_member(address).encode()
        return next((tag for tag, owner in self._tags.items() if owner == member), None)

    async def _run_and_refresh_tags(self, scripts: Sequence[Script]) -> list[Any]:
        """Run the Redis ``scripts``, and refresh the local table of node IDs in the same round trip.

        Redis lists the nodes that have a block by these IDs (tags), so the caller needs the table to interpret the results.
        """
        version = self._tags_version
        tags = self._tags
        update, *results = await self._run(Script(_TAGS, KEYS, (version,)), *scripts)
        if update is not None:
            version, listed = update
            tags = dict(zip(listed[1::2], listed[::2], strict=True))
        # Store the table that maps IDs (tags) to nodes even if Redis reported it unchanged. During the await above, a concurrent
        # call may have overwritten self._tags with an older version, and the caller needs the version that matches ``results``.
        self._tags_version = version
        self._tags = tags
        return results

    async def _run(self, *scripts: Script) -> list[Any]:
        """Run Lua scripts in Redis, and raise VersionMismatchError if a newer kvferry release has written the directory.

        The first script must start with the Lua code in ``PRUNE``, which checks the data's format version.
        """
        results = await self._link.run(scripts)
        if isinstance(results[0], int):
            raise VersionMismatchError(
                "the directory was written by a newer kvferry release",
                where=Where(peer=self._link.peer),
                why=f"it has format version {results[0]}, and this release supports version 1",
                hint="Upgrade kvferry, or point --directory at another Redis database.",
            )
        return results
