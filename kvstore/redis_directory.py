"""Redis-backed directory that several routers can share. Requires the ``kvferry[redis]`` extra.

``directory.redis_nodes`` stores the announcements, and ``directory.redis_placements`` the blocks. A Redis hash maps each node to
its *tag*, the random ID that stands for the node in the entries of the blocks that it stores.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Mapping, Sequence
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
    measure_matches,
    replicas,
)
from kvferry.kvstore.directory.redis_check import can_cross_slots
from kvferry.kvstore.directory.redis_link import RedisLink, RedisRefusedError, Script
from kvferry.kvstore.directory.redis_nodes import (
    ANNOUNCE,
    ANNOUNCE_KEYS,
    IS_COMPLETE,
    KEYS,
    PRUNE,
    WITHDRAW,
    NodeMirror,
    format_member,
    parse_member,
)
from kvferry.kvstore.directory.redis_placements import lookup, read_lookup, read_reporting, reclaim, reporting
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

__all__ = ["RedisDirectory"]

# A service can be resharded behind its address.
_SLOT_CHECK_SECONDS = 60.0
# A report waits this long for the deletion of departed nodes' entries, which then goes on in the background.
_CLEANUP_WAIT_SECONDS = 1.0

# This script gives the node ARGV[1] the tag ARGV[2], of a sparse inventory if ARGV[3] is 1.
_BEGIN = (
    PRUNE
    + """
if redis.call('ZSCORE', expiry, ARGV[1]) then
  redis.call('HDEL', tags, ARGV[1])
  redis.call('HSET', tags, ARGV[1], ARGV[2])
  if ARGV[3] == '1' then redis.call('HSET', sparse, ARGV[1], ARGV[2]) end
  tags_changed()
end
"""
)
_TAGS = (
    PRUNE
    + """
local version = redis.call('GET', tags_version) or ''
if version == ARGV[1] then return false end
return {version, redis.call('HGETALL', tags), redis.call('HVALS', sparse)}
"""
)


class _Tags:
    """A copy of the table of the short IDs (tags) by which Redis records nodes. Redis resends it when ``version`` changes."""

    def __init__(self, version: bytes, listed: Sequence[bytes] = (), sparse: Sequence[bytes] = ()) -> None:
        self.version = version
        self.by_member = dict(zip(listed[::2], listed[1::2], strict=True))
        self.members = dict(zip(listed[1::2], listed[::2], strict=True))
        self.sparse = self.members.keys() & sparse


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
        self._tags = _Tags(b"unknown")
        self._cleanup: asyncio.Task[None] | None = None
        self._cleanup_candidates: dict[int, frozenset[bytes]] = {}
        self._can_cross_slots = False
        self._next_slot_check = -math.inf

    @property
    def link(self) -> RedisLink:
        """The connection, for other state that is kept in the same Redis."""
        return self._link

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        """Register a node. Announcements in the same iteration of the event loop are sent to Redis together."""
        script = Script(ANNOUNCE, ANNOUNCE_KEYS, (format_member(node.address), node_to_json(node), round(ttl_seconds * 1000)))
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

    async def is_complete(self) -> bool:
        [result] = await self._run(Script(IS_COMPLETE, ANNOUNCE_KEYS))
        return bool(result)

    async def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return a digest of all keys that Redis has for it.

        This also deletes the block entries that nodes have left behind when they departed or resynced.

        Raises:
            OverloadedError: Redis has no memory for new block entries. Removals are still applied.
        """
        # This call also checks the format version of the data in Redis. The scripts that update block entries cannot do that,
        # because the version key is in another Redis Cluster slot.
        await self._run_and_refresh_tags([])
        return await self._apply(report)

    async def _apply(self, report: InventoryReport) -> InventoryDigest:
        if report.anew or self._find_tag(report.address) is None:
            await self._begin_inventory(report)
        tag = self._find_tag(report.address)
        if tag is None:
            return NOTHING
        results = await self._run_and_refresh_tags(reporting(tag, report))
        digest, used, full = read_reporting(results)
        is_current = self._find_tag(report.address) == tag
        # Delete the block locations of nodes that have left, whose IDs (tags) are no longer in the table of live nodes. Check
        # only the IDs that the previous call found. The table was read after that call found them, so a node that has just joined
        # cannot be mistaken for one that has left.
        orphaned = {partition: tags - self._tags.members.keys() for partition, tags in self._cleanup_candidates.items()}
        self._cleanup_candidates = used
        await self._clean_up(orphaned)
        if full:
            # Redis ran out of memory, but may have added some of the report's keys. Remove them again, because the node takes the
            # error below to mean that none were added.
            await self._run_and_refresh_tags(reporting(tag, InventoryReport(report.address, (), report.stored)))
            raise OverloadedError(f"{self._link.peer} has no memory for more placements", hint="Increase its maxmemory setting.")
        return digest if is_current else NOTHING

    async def _clean_up(self, orphaned: Mapping[int, frozenset[bytes]]) -> None:
        """Start deleting the entries of these tags, by partition, unless a deletion is running. Raises the last one's error."""

        async def delete() -> None:
            for partition, tags in orphaned.items():
                await reclaim(self._link, partition, tags)

        if self._cleanup is None and any(orphaned.values()):
            self._cleanup = asyncio.create_task(delete())
            await asyncio.wait([self._cleanup], timeout=_CLEANUP_WAIT_SECONDS)
        if self._cleanup is not None and self._cleanup.done():
            finished = self._cleanup
            self._cleanup = None
            finished.result()

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        """Return the nodes that store a prefix of ``keys``. This takes a script per hash slot, unless one can read them all."""
        holders, tags = await self._look_up(keys)
        found = measure_matches(holders, tags.sparse)
        members = tags.members
        return replicas((parse_member(members[tag]), found[tag], tag in tags.sparse) for tag in found if tag in members)

    async def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        holders, tags = await self._look_up(keys)
        held = group_by_tag(keys, holders)
        return tuple(Holder(parse_member(tags.members[tag]), tuple(held[tag])) for tag in held if tag in tags.members)

    async def _look_up(self, keys: Sequence[BlockKey]) -> tuple[list[frozenset[bytes]], _Tags]:
        """Return the tags of each key, and the table that was current then."""

        async def run() -> tuple[list[frozenset[bytes]], _Tags]:
            scripts, positions = lookup(keys, one_server=self._can_cross_slots and not self._link.is_cluster)
            results = await self._run_and_refresh_tags(scripts)
            return list(read_lookup(results, positions)), self._tags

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
        if self._cleanup is not None:
            self._cleanup.cancel()
            await asyncio.gather(self._cleanup, return_exceptions=True)
            self._cleanup = None
        await self._link.close()

    async def _begin_inventory(self, report: InventoryReport) -> None:
        """Give an announced node a new, empty set of block keys in Redis."""
        arguments = format_member(report.address), secrets.token_bytes(TAG_BYTES), int(report.is_sparse)
        await self._run(Script(_BEGIN, KEYS, arguments))
        await self._run_and_refresh_tags([])

    def _find_tag(self, address: NodeAddress) -> bytes | None:
        return self._tags.by_member.get(format_member(address).encode())

    async def _run_and_refresh_tags(self, scripts: Sequence[Script]) -> list[Any]:
        """Run the Redis ``scripts``, and refresh the local table of node IDs in the same round trip.

        Redis lists the nodes that have a block by these IDs (tags), so the caller needs the table to interpret the results.
        """
        tags = self._tags
        update, *results = await self._run(Script(_TAGS, KEYS, (tags.version,)), *scripts)
        if update is not None:
            tags = _Tags(*update)
        # Store the table that maps IDs (tags) to nodes even if Redis reported it unchanged. During the await above, a concurrent
        # call may have overwritten self._tags with an older version, and the caller needs the version that matches ``results``.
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
