"""Keeps the routers' shared entries in Redis, with a number for each change."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvferry.errors import VersionMismatchError, Where
from kvferry.kvstore.directory.redis_link import RedisLink, Script
from kvferry.router.shared.state import MAX_CHANGES, Page, Position
from kvferry.router.shared.topics import Change

_KEYS = ("{kvferry}:format", *(f"{{kvferry}}:routers:{name}" for name in ("head", "values", "versions", "changes", "expiry")))

# The arguments are the caller's position, the page size, and each change's name, version, milliseconds and data.
# A caller that is ahead of Redis shows that a replica has been promoted without the latest writes.
# The first HDEL lets the script run when Redis is out of memory, because Redis rejects only a script's first write.
_EXCHANGE = """
local format = redis.call('GET', KEYS[1])
if format and format ~= '1' then return false end
local head, values, versions, changes, expiry = unpack(KEYS, 2)
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function forget(name)
  redis.call('HDEL', values, name)
  redis.call('HDEL', versions, name)
  redis.call('ZREM', changes, name)
  redis.call('ZREM', expiry, name)
end
local function get_time_left(name) return (redis.call('ZSCORE', expiry, name) or 0) - now end
redis.call('HDEL', head, '')
for _, name in ipairs(redis.call('ZRANGEBYSCORE', expiry, '-inf', now, 'LIMIT', 0, 256)) do forget(name) end

local epoch = redis.call('HGET', head, 'epoch')
local after = tonumber(ARGV[2])
if not epoch then redis.call('DEL', values, versions, changes, expiry) end
if not epoch or (epoch == ARGV[1] and after > tonumber(redis.call('HGET', head, 'number') or 0)) then
  epoch = time[1] .. ' ' .. time[2]
  redis.call('HSET', head, 'epoch', epoch)
end
if epoch ~= ARGV[1] then after = 0 end

local written = {}
for i = 4, #ARGV, 4 do
  local name, version, milliseconds = ARGV[i], tonumber(ARGV[i + 1]), tonumber(ARGV[i + 2])
  local known = get_time_left(name) > 0 and tonumber(redis.call('HGET', versions, name)) or -math.huge
  if milliseconds == 0 then
    if version >= known then forget(name) end
  elseif version > known then
    redis.call('HSET', values, name, ARGV[i + 3])
    redis.call('HSET', versions, name, ARGV[i + 1])
    redis.call('ZADD', changes, redis.call('HINCRBY', head, 'number', 1), name)
    redis.call('ZADD', expiry, now + milliseconds, name)
    written[name] = true
  end
end

local found = {}
local page = redis.call('ZRANGEBYSCORE', changes, after + 1, '+inf', 'WITHSCORES', 'LIMIT', 0, ARGV[3])
for i = 1, #page, 2 do
  local name = page[i]
  after = tonumber(page[i + 1])
  if not written[name] then
    local version = redis.call('HGET', versions, name) or 0
    found[#found + 1] = {name, version, get_time_left(name), redis.call('HGET', values, name) or ''}
  end
end
return {epoch, after, #page / 2, now, found}
"""


class RedisStore:
    """A :class:`~kvferry.router.shared.state.Store` on the directory's connection."""

    def __init__(self, link: RedisLink) -> None:
        self._link = link

    async def exchange(self, changes: Sequence[Change], after: Position) -> Page:
        arguments: list[str | bytes | int] = [after.epoch, after.number, MAX_CHANGES]
        for change in changes:
            arguments += (f"{change.topic}/{change.key}", change.version, math.ceil(change.seconds * 1000), change.data)
        [result] = await self._link.run([Script(_EXCHANGE, _KEYS, arguments)])
        if not result:
            raise VersionMismatchError("the directory was written by a newer kvferry release", where=Where(peer=self._link.peer))
        epoch, number, num_read, now, entries = result
        found = []
        for name, version, milliseconds, data in entries:
            topic, _, key = name.decode(errors="replace").partition("/")
            found.append(Change(topic, key, int(version), milliseconds / 1000, data))
        return Page(found, Position(epoch, number), num_read == MAX_CHANGES, now / 1000)
