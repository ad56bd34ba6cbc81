"""Keeps the routers' latest batches in a Redis stream. Earlier releases never touch its key."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.kvstore.directory.redis_link import RedisLink, Script

_KEY = "{kvferry}:routers:flights"
_MAX_ENTRIES = 10_000
_MAX_AGE_SECONDS = 600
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


class RedisStream:
    """A :class:`~kvferry.router.shared.flights.Stream` on the directory's connection."""

    def __init__(self, link: RedisLink, key: str = _KEY) -> None:
        self.max_entries = _MAX_ENTRIES
        self._key = key
        self._link = link

    async def append(self, data: bytes) -> None:
        await self._link.run([Script(_APPEND, (self._key,), (self.max_entries, _MAX_AGE_SECONDS, data))])

    async def read(self, after: bytes, max_entries: int, *, waits: bool) -> Sequence[tuple[bytes, bytes]]:
        entries = await self._link.read_stream(self._key, after, max_entries, waits=waits)
        return [(position, fields.get(b"batch", b"")) for position, fields in entries]
