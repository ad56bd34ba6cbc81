"""Storage format of node announcements in Redis, and a client's copy of them, which it updates from a log of changes.

One hash holds the announcements as JSON, and a sorted set holds their expiry times. A stream names each node that has joined,
changed or left. A reader whose last entry is no longer in the stream, as after a loss of data, reads all nodes again.

The scripts read the time from the Redis server, so clocks of different machines are never compared.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any

from kvferry.errors import KvferryError
from kvferry.kvstore.directory.node_json import node_from_json
from kvferry.kvstore.directory.redis_link import Script
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress, NodeId

log = logging.getLogger(__name__)

_MAX_NODE_BYTES = 64 << 10
# Announcements are read from Redis in pages of this size. Parsing one page blocks the event loop for about 3 ms.
_NODES_PER_PAGE = 128

# The hash tag in braces puts all of these keys in one Redis Cluster slot.
KEYS = (
    "{kvferry}:nodes",
    "{kvferry}:nodes:expiry",
    "{kvferry}:inventories",
    "{kvferry}:inventories:version",
    "{kvferry}:format",
    "{kvferry}:nodes:changes",
    "{kvferry}:inventories:sparse",
)
READER_KEYS = (*KEYS, "{kvferry}:epoch")
ANNOUNCE_KEYS = (*KEYS, "{kvferry}:nodes:incomplete")

# This Lua code removes expired nodes, and runs at the start of every script that accesses the node list. If Redis holds a data
# format other than version 1 (the default), it only returns that version. No other script result is an integer. Each expiry must
# be published in the Redis stream `changes`, which clients follow.
PRUNE = """
local nodes, expiry, tags, tags_version, format_key, changes, sparse = unpack(KEYS)
local format = redis.call('GET', format_key)
if format and format ~= '1' then return tonumber(format) or 0 end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function tags_changed() redis.call('SET', tags_version, time[1] .. ' ' .. time[2]) end
local function log(member)
  redis.call('XADD', changes, 'MAXLEN', '~', 4096, '*', time[2], member)
  redis.call('EXPIRE', changes, 86400)
end
local function forget(member)
  redis.call('HDEL', nodes, member)
  redis.call('ZREM', expiry, member)
  if redis.call('HDEL', tags, member) == 1 then tags_changed() end
  redis.call('HDEL', sparse, member)
  log(member)
end
for _, member in ipairs(redis.call('ZRANGEBYSCORE', expiry, '-inf', now)) do forget(member) end
"""
# This script registers or renews a node, and returns a true value if the node is new. When Redis is out of memory, it checks only
# a script's first write, and allows it if it is a deletion. So the script removes the node's expiry time before it sets the new
# one, which lets nodes stay registered in a full Redis.
ANNOUNCE = (
    PRUNE
    + """
local member, text, expires = ARGV[1], ARGV[2], now + ARGV[3]
local is_new = redis.call('ZREM', expiry, member) == 0
if is_new and redis.call('ZCARD', expiry) == 0 then redis.call('SET', KEYS[8], '', 'PX', math.max(1, ARGV[3])) end
redis.call('ZADD', expiry, expires, member)
if is_new or redis.call('HGET', nodes, member) ~= text then
  redis.call('HSET', nodes, member, text)
  log(member)
end
return is_new and 'new'
"""
)
IS_COMPLETE = PRUNE + "return redis.call('ZCARD', expiry) > 0 and redis.call('EXISTS', KEYS[8]) == 0 and 'complete'"
WITHDRAW = PRUNE + "forget(ARGV[1])"
# This Lua script lists the nodes whose directory entries have changed since a client's cursor. The cursor identifies the last
# change that the client has seen, by its Redis stream ID and the microseconds of its timestamp. The script returns an ID that
# changes when Redis loses its data (the epoch), the new cursor, whether all nodes are listed, and the list. The script's first
# ZREM deliberately removes nothing. It lets the script run when Redis is out of memory, because Redis then allows a script's
# writes if the first is a deletion. It also fails on a read-only replica, which tells the client that it is not connected to the
# primary.
_LIST_CHANGES = (
    PRUNE
    + """
local epoch = KEYS[8]
redis.call('ZREM', expiry, '')
redis.call('SET', epoch, time[1] .. ' ' .. time[2], 'NX', 'EX', 86400)
if redis.call('XLEN', changes) == 0 then log('') end
local last = redis.call('XRANGE', changes, ARGV[1], ARGV[1])[1]
local is_known = last and last[2][1] == ARGV[2]
local members = is_known and {} or redis.call('ZRANGE', expiry, 0, -1)
if is_known then
  local entries = redis.call('XRANGE', changes, ARGV[1], '+')
  for i = 2, #entries do members[i - 1] = entries[i][2][2] end
end
local newest = redis.call('XREVRANGE', changes, '+', '-', 'COUNT', 1)[1]
return {redis.call('GET', epoch), {newest[1], newest[2][1]}, is_known and 0 or 1, members}
"""
)
# This script returns the epoch (an ID that changes when Redis loses its data), and then each requested node's announcement, or
# nil if the node is not listed.
_READ = (
    PRUNE
    + """
local epoch = KEYS[8]
redis.call('ZREM', expiry, '')
local found = {redis.call('GET', epoch) or ''}
for i, member in ipairs(ARGV) do
  found[i + 1] = redis.call('ZSCORE', expiry, member) and (redis.call('HGET', nodes, member) or '')
end
return found
"""
)


class NodeMirror:
    """A local copy of the list of live nodes, which announce themselves in Redis.

    Args:
        run: Runs a Lua script on the Redis server.
        peer: The server's name in logs.

    Attributes:
        epoch: An ID of the Redis data set at the last read. It changes when Redis has lost its data, and once a day.
    """

    def __init__(self, run: Callable[[Script], Awaitable[list[Any]]], peer: str) -> None:
        self.epoch = b""
        self._run = run
        self._peer = peer
        self._cursor = [b"0-1", b""]
        # The nodes whose announcements must be read from Redis again. If an update is cancelled, the next one reads the rest.
        self._outdated: dict[bytes, None] = {}
        # A hash of each node's announcement, valid or not, so that an unchanged one is not parsed or logged again.
        self._text_hashes: dict[bytes, int] = {}
        self._sorted: list[NodeInfo] = []
        self._listing: tuple[NodeInfo, ...] | None = ()
        self._lock = asyncio.Lock()
        self._last_error: KvferryError | None = None

    async def list_nodes(self) -> tuple[NodeInfo, ...]:
        """Return the live nodes, sorted. Only the changes since the last call are fetched from Redis.

        An unchanged node keeps its NodeInfo object, and if no node has changed, the same tuple is returned again.
        """
        earlier_error = self._last_error
        async with self._lock:
            # A caller that waited behind a failed update gets the same error. Otherwise the callers' timeouts would add up.
            if self._last_error and self._last_error is not earlier_error:
                raise copy.copy(self._last_error)
            try:
                await self._update()
            except KvferryError as error:
                self._last_error = error
                raise
        if self._listing is None:
            self._listing = tuple(self._sorted)
        return self._listing

    async def _update(self) -> None:
        [result] = await self._run(Script(_LIST_CHANGES, READER_KEYS, self._cursor))
        self.epoch, self._cursor, is_complete, members = result
        self._outdated.update(dict.fromkeys(members))
        if is_complete:
            self._outdated.update(dict.fromkeys(self._text_hashes))
        while page := list(islice(self._outdated, _NODES_PER_PAGE)):
            [result] = await self._run(Script(_READ, READER_KEYS, page))
            self.epoch, *texts = result
            for member, text in zip(page, texts, strict=True):
                self._apply(member, text)
                del self._outdated[member]

    def _apply(self, member: bytes, text: bytes | None) -> None:
        """Replace or remove one node. An invalid announcement is logged and skipped."""
        if text is not None and self._text_hashes.get(member) == hash(text):
            return
        self._listing = None
        address = parse_member(member)
        index = bisect_left(self._sorted, (address.node, address.incarnation), key=_get_sort_key)
        if index < len(self._sorted) and self._sorted[index].address == address:
            del self._sorted[index]
        if text is None:
            self._text_hashes.pop(member, None)
            return
        self._text_hashes[member] = hash(text)
        try:
            self._sorted.insert(index, _parse_announcement(address, text))
        except (ValueError, RecursionError) as error:
            log.warning("ignoring invalid node announcement %r in %s: %s", member.decode(errors="replace"), self._peer, error)


def format_member(address: NodeAddress) -> str:
    return f"{address.node}:{address.incarnation}"


def parse_member(member: bytes) -> NodeAddress:
    node, _, incarnation = member.decode(errors="replace").rpartition(":")
    return NodeAddress(NodeId(node), Incarnation(incarnation))


def _get_sort_key(node: NodeInfo) -> tuple[NodeId, Incarnation]:
    return node.address.node, node.address.incarnation


def _parse_announcement(address: NodeAddress, text: bytes) -> NodeInfo:
    if len(text) > _MAX_NODE_BYTES:
        raise ValueError(f"its size of {len(text)} bytes exceeds the limit of {_MAX_NODE_BYTES}")
    node = node_from_json(text)
    if node.address != address:
        raise ValueError(f"it describes a different node, {format_member(node.address)}")
    return node
