"""Redis-backed directory that several routers can share. Requires the ``kvferry[redis]`` extra.

One hash holds the node announcements as JSON, and a sorted set holds their expiry times. Another hash maps each node to the
inventory tag that marks its placements (see :mod:`kvferry.kvstore.directory.redis_placements`). The scripts read the time from
the Redis server, so clocks of different machines are never compared.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Sequence
from typing import Any

from kvferry.errors import OverloadedError, VersionMismatchError, Where
from kvferry.keys import BlockKey
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.kvstore.directory.placements import NOTHING, TAG_BYTES, InventoryDigest, InventoryReport, Replica, leading, replicas
from kvferry.kvstore.directory.redis_link import RedisLink, Script
from kvferry.kvstore.directory.redis_placements import cleaning, lookup, read_lookup, read_reporting, reporting
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress, NodeId

__all__ = ["RedisDirectory"]

log = logging.getLogger(__name__)

_MAX_NODE_BYTES = 64 << 10
# The hash tag in braces puts all of these keys in one Redis Cluster slot.
_KEYS = (
    "{kvferry}:nodes",
    "{kvferry}:nodes:expiry",
    "{kvferry}:inventories",
    "{kvferry}:inventories:version",
    "{kvferry}:format",
)
_EPOCH_KEY = "{kvferry}:epoch"

# Starts every script. If the data has another format version, it returns that version and changes nothing; no script returns an
# integer otherwise. A missing format key means version 1.
_PRUNE = """
local format = redis.call('GET', KEYS[5])
if format and format ~= '1' then return tonumber(format) or 0 end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function tags_changed() redis.call('SET', KEYS[4], time[1] .. ' ' .. time[2]) end
local function forget(member)
  redis.call('HDEL', KEYS[1], member)
  redis.call('ZREM', KEYS[2], member)
  if redis.call('HDEL', KEYS[3], member) == 1 then tags_changed() end
end
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', now)) do forget(member) end
"""
# HDEL comes first so that nodes stay listed when Redis is out of memory: it rejects only the first write of a script.
_ANNOUNCE = (
    _PRUNE
    + """
redis.call('HDEL', KEYS[1], ARGV[1])
redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])
redis.call('ZADD', KEYS[2], now + ARGV[3], ARGV[1])
"""
)
_WITHDRAW = _PRUNE + "forget(ARGV[1])"
# Returns the epoch, and then each member with its announcement. Listing still works if Redis refuses to store a new epoch.
_NODES = (
    _PRUNE
    + """
redis.pcall('SET', KEYS[6], time[1] .. ' ' .. time[2], 'NX', 'EX', 86400)
local found = {redis.call('GET', KEYS[6]) or ''}
for _, member in ipairs(redis.call('ZRANGE', KEYS[2], 0, -1)) do
  found[#found + 1] = member
  found[#found + 1] = redis.call('HGET', KEYS[1], member) or ''
end
return found
"""
)
_BEGIN = (
    _PRUNE
    + """
if redis.call('ZSCORE', KEYS[2], ARGV[1]) then
  redis.call('HDEL', KEYS[3], ARGV[1])
  redis.call('HSET', KEYS[3], ARGV[1], ARGV[2])
  tags_changed()
end
"""
)
_TAGS = (
    _PRUNE
    + """
local version = redis.call('GET', KEYS[4]) or ''
if version == ARGV[1] then return false end
return {version, redis.call('HGETALL', KEYS[3])}
"""
)


class RedisDirectory:
    """A :class:`~kvferry.kvstore.directory.Directory` in Redis. It connects on first use and reconnects as needed.

    Calls raise VersionMismatchError while Redis holds data in a newer format.

    Attributes:
        epoch: Identifies the data that :meth:`nodes` last read. It changes when Redis has lost its data, and once a day.
    """

    def __init__(self, url: str) -> None:
        """Take a URL as described for :class:`RedisLink`. Raises ConfigError if it is invalid."""
        self.epoch = b""
        self._link = RedisLink(url)
        self._invalid_members: frozenset[str] = frozenset()
        # Cached owner of each inventory tag. Redis sends the table again only when its version has changed.
        self._tags_version = b"unknown"
        self._tags: dict[bytes, NodeAddress] = {}
        self._cleanup_candidates: dict[int, frozenset[bytes]] = {}

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        await self._run(Script(_ANNOUNCE, _KEYS, (_format_member(node.address), node_to_json(node), round(ttl_seconds * 1000))))

    async def withdraw(self, address: NodeAddress) -> None:
        await self._run(Script(_WITHDRAW, _KEYS, (_format_member(address),)))

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the live nodes. An invalid announcement is skipped and logged once."""
        self.epoch, *entries = (await self._run(Script(_NODES, (*_KEYS, _EPOCH_KEY))))[0]
        found: list[NodeInfo] = []
        invalid: dict[str, str] = {}
        for member, text in zip(entries[::2], entries[1::2], strict=True):
            name = member.decode(errors="replace")
            try:
                found.append(_parse_announcement(name, text))
            except ValueError as error:
                invalid[name] = str(error)
        for name in invalid.keys() - self._invalid_members:
            log.warning("ignoring invalid node announcement %r in %s: %s", name, self._link.peer, invalid[name])
        self._invalid_members = frozenset(invalid)
        return tuple(sorted(found, key=lambda node: (node.address.node, node.address.incarnation)))

    async def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply a node's inventory changes and return the resulting digest. Also garbage-collects orphaned placements.

        Raises:
            OverloadedError: Redis has no memory for new placements. Removals are still applied.
        """
        # This also checks the format version. The placement scripts cannot, because they run in other Cluster slots.
        await self._ensure_inventory(report.address, reset=report.anew)
        tag = self._find_tag(report.address)
        if tag is None:
            return NOTHING
        results = await self._run_and_refresh_tags(reporting(tag, report))
        digest, used, full = read_reporting(results)
        is_current = self._find_tag(report.address) == tag
        # A tag that was in use before the latest refresh and has no owner now will never get one.
        orphaned = {partition: tags - self._tags.keys() for partition, tags in self._cleanup_candidates.items()}
        self._cleanup_candidates = used
        for partition, tags in orphaned.items():
            for script in cleaning(partition, tags) if tags else ():
                await self._link.run([script])
        if full:  # Roll back the partitions that had room, because the node treats the whole report as rejected.
            await self._run_and_refresh_tags(reporting(tag, InventoryReport(report.address, (), report.stored)))
            raise OverloadedError(f"{self._link.peer} has no memory for more placements", hint="Increase its maxmemory setting.")
        return digest if is_current else NOTHING

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        scripts, positions = lookup(keys, one_server=not self._link.is_cluster)
        results = await self._run_and_refresh_tags(scripts)
        found = leading(read_lookup(results, positions))
        return replicas((self._tags[tag], blocks) for tag, blocks in found.items() if tag in self._tags)

    async def close(self) -> None:
        """Close all connections."""
        await self._link.close()

    async def _ensure_inventory(self, address: NodeAddress, *, reset: bool) -> None:
        """Give an announced node an empty inventory if it has none or ``reset`` is set."""
        await self._run_and_refresh_tags([])
        if reset or self._find_tag(address) is None:
            await self._run(Script(_BEGIN, _KEYS, (_format_member(address), secrets.token_bytes(TAG_BYTES))))
            await self._run_and_refresh_tags([])

    def _find_tag(self, address: NodeAddress) -> bytes | None:
        return next((tag for tag, owner in self._tags.items() if owner == address), None)

    async def _run_and_refresh_tags(self, scripts: Sequence[Script]) -> list[Any]:
        """Run ``scripts`` and refresh the cached tag owners in the same round trip."""
        version, tags = self._tags_version, self._tags
        update, *results = await self._run(Script(_TAGS, _KEYS, (version,)), *scripts)
        if update is not None:
            version, listed = update
            tags = {tag: _parse_member(member) for member, tag in zip(listed[::2], listed[1::2], strict=True)}
        # Assign even without an update: a concurrent call may have stored an older table in the meantime.
        self._tags_version, self._tags = version, tags
        return results

    async def _run(self, *scripts: Script) -> list[Any]:
        """Run scripts of which the first starts with ``_PRUNE``, and raise if it reports another format version."""
        results = await self._link.run(scripts)
        if isinstance(results[0], int):
            raise VersionMismatchError(
                "the directory was written by a newer kvferry release",
                where=Where(peer=self._link.peer),
                why=f"it has format version {results[0]}, and this release supports version 1",
                hint="Upgrade kvferry, or point --directory at another Redis database.",
            )
        return results


def _format_member(address: NodeAddress) -> str:
    return f"{address.node}:{address.incarnation}"


def _parse_member(member: bytes) -> NodeAddress:
    node, _, incarnation = member.decode(errors="replace").rpartition(":")
    return NodeAddress(NodeId(node), Incarnation(incarnation))


def _parse_announcement(member: str, text: bytes) -> NodeInfo:
    if len(text) > _MAX_NODE_BYTES:
        raise ValueError(f"its size of {len(text)} bytes exceeds the limit of {_MAX_NODE_BYTES}")
    node = node_from_json(text)
    if _format_member(node.address) != member:
        raise ValueError(f"it describes a different node, {_format_member(node.address)}")
    return node
