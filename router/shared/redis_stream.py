"""Keeps the routers' latest batches in a Redis stream."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.directory.redis_link import RedisLink, Script
from kvferry.router.shared.stream_keys import FLIGHTS_KEY, PROMPTS_KEY

_MAX_ENTRIES = 10_000
_MAX_AGE_SECONDS = 600
_POLL_SECONDS = 0.05
_XREAD_RETRY_SECONDS = 30.0
# Only Redis 6.2 and later can trim by age.
# When Redis is out of memory, new entries replace old ones. EXPIRE allows that, because only a script's first write is rejected.
_APPEND = """
local position = redis.pcall('XADD', KEYS[1], 'MAXLEN', '~', ARGV[1], '*', 'batch', ARGV[3])
if type(position) ~= 'string' then
  redis.call('EXPIRE', KEYS[1], ARGV[2])
  local length = math.max(64, redis.call('XLEN', KEYS[1]))
  position = redis.call('XADD', KEYS[1], 'MAXLEN', length, '*', 'batch', ARGV[3])
end
local oldest = string.match(position, '%d+') - 1000 * ARGV[2]
redis.pcall('XTRIM', KEYS[1], 'MINID', '~', string.format('%d', oldest))
redis.call('EXPIRE', KEYS[1], ARGV[2])
"""
_READ_RANGE = "return redis.call('XRANGE', KEYS[1], ARGV[1], '+', 'COUNT', ARGV[2])"


async def delete_all(link: RedisLink) -> None:
    """Delete both streams. Running routers have read them, so only one that starts soon afterwards knows less."""
    await link.run([Script("return redis.call('DEL', KEYS[1], KEYS[2])", (FLIGHTS_KEY, PROMPTS_KEY), ())])


class RedisStream:
    """A :class:`~kvferry.router.shared.streams.Stream` on the directory's connection. While XREAD fails, it polls."""

    def __init__(self, link: RedisLink, key: str = FLIGHTS_KEY) -> None:
        self.max_entries = _MAX_ENTRIES
        self._key = key
        self._link = link
        self._is_polling = False
        self._next_xread = -math.inf

    async def append(self, data: bytes) -> None:
        await self._link.run([Script(_APPEND, (self._key,), (self.max_entries, _MAX_AGE_SECONDS, data))])

    async def read(self, after: bytes, max_entries: int, *, waits: bool) -> Sequence[tuple[bytes, bytes]]:
        if time.monotonic() >= self._next_xread:
            try:
                entries = await self._link.read_stream(self._key, after, max_entries, waits=waits)
            except PeerUnavailableError:
                if not self._is_polling:  # This may be a failover, after which the caller's position is invalid.
                    self._is_polling = True
                    raise
                self._next_xread = time.monotonic() + _XREAD_RETRY_SECONDS
            else:
                self._is_polling = False
                return [(position, fields.get(b"batch", b"")) for position, fields in entries]
        return await self._poll(after, max_entries, waits=waits)

    async def _poll(self, after: bytes, max_entries: int, *, waits: bool) -> Sequence[tuple[bytes, bytes]]:
        milliseconds, _, number = after.partition(b"-")
        start = b"%b-%d" % (milliseconds, int(number or 0) + 1)
        try:
            [entries] = await self._link.run([Script(_READ_RANGE, (self._key,), (start, max_entries))])
        except PeerUnavailableError:
            self._next_xread = -math.inf  # Redis is down, so XREAD may work once it is back.
            raise
        if waits and not entries:
            await asyncio.sleep(_POLL_SECONDS)
        return [(position, fields[1]) for position, fields in entries]
