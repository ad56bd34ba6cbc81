"""Finds out what a Redis service allows, by trying it on scratch keys. An ACL or a proxy may refuse any part."""

from __future__ import annotations

import secrets
from typing import NamedTuple

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.directory.redis_link import RedisLink, RedisRefusedError, Script
from kvferry.kvstore.directory.redis_nodes import READER_KEYS
from kvferry.kvstore.directory.redis_placements import HASH_TAGS

_SCRATCH_NAMES = (b"string", b"hash", b"set", b"stream")
_ROUTER_KEYS = tuple(f"{{kvferry}}:routers:{name}" for name in ("head", "flights", "prompts"))
_ACL_HINT = "Allow the commands and keys that docs/deploy/routers.md#the-directory lists."

# This script calls every command that another script calls, and returns the name and the error of each that fails. A full Redis
# rejects the first SET, and accepts all writes after the DEL. Further keys are only declared, so that an ACL checks them.
_TRY_COMMANDS = """
local text, hash, set, stream = unpack(KEYS)
local failures = {}
local function try(command, ...)
  local result = redis.pcall(command, ...)
  if type(result) == 'table' and result.err then failures[#failures + 1] = {command, result.err} end
end
try('SET', text, '', 'PX', 1000)
try('DEL', text, hash, set, stream)
try('GET', text)
try('EXISTS', text)
try('TIME')
try('HSET', hash, 'a', 1)
try('HINCRBY', hash, 'a', 1)
for _, command in ipairs({'HGETALL', 'HKEYS', 'HVALS'}) do try(command, hash) end
for _, command in ipairs({'HGET', 'HEXISTS', 'HSTRLEN', 'HDEL'}) do try(command, hash, 'a') end
try('ZADD', set, 1, 'a')
try('ZCARD', set)
try('ZSCORE', set, 'a')
try('ZRANGE', set, 0, -1)
try('ZRANGEBYSCORE', set, '-inf', '+inf', 'WITHSCORES', 'LIMIT', 0, 1)
try('ZREM', set, 'a')
try('XADD', stream, 'MAXLEN', '~', 1, '*', 'a', '')
try('XLEN', stream)
try('XRANGE', stream, '-', '+', 'COUNT', 1)
try('XREVRANGE', stream, '+', '-', 'COUNT', 1)
try('XTRIM', stream, 'MINID', '~', 0)
for _, key in ipairs({hash, set, stream}) do try('EXPIRE', key, 1) end
try('DEL', text, hash, set, stream)
local has_libraries = pcall(function() return bit.bxor(1, (struct.unpack('<I4', 'abcd'))) end)
if not has_libraries then failures[#failures + 1] = {'the Lua libraries bit and struct', 'they are missing'} end
return failures
"""
# The DEL lets this script run in a full Redis.
_MARK = "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], '', 'EX', 5)"
_REMOVE_MARKS = "return redis.call('DEL', unpack(KEYS))"


class Limitation(NamedTuple):
    """Something that Redis does not do. If it ``is_tolerated``, all features still work."""

    what: str
    hint: str
    is_tolerated: bool = False


_FULL = Limitation("Redis is at its maxmemory, so new blocks are not listed", "Increase maxmemory.")
_READ_ONLY = Limitation("Redis is a read-only replica", "Point --directory at the primary.")
_NO_XREAD = Limitation("Redis does not serve XREAD, so routers poll for each other's requests", "Allow XREAD.", is_tolerated=True)
_NO_XTRIM = Limitation(
    "Redis refuses XTRIM with MINID, so it keeps hashes of prompts for more than 10 minutes",
    "Allow XTRIM, on Redis 6.2 or later.",
    is_tolerated=True,
)


async def find_limitations(link: RedisLink) -> list[Limitation]:
    """Try every command that routers and sidecars use, in each of their hash slots.

    Raises PeerUnavailableError if Redis does not respond.
    """
    scripts = [Script(_TRY_COMMANDS, (*_name_scratch_keys(b"{kvferry}"), *READER_KEYS, *_ROUTER_KEYS))]
    scripts += [Script(_TRY_COMMANDS, _name_scratch_keys(tag)) for tag in HASH_TAGS]
    try:
        results = await link.run(scripts)
    except RedisRefusedError as error:
        return _explain({"EVAL": error.why})
    errors = {}
    for failures in results:
        for command, message in failures:
            errors[command.decode()] = message.decode(errors="replace")
    limitations = _explain(errors)
    try:
        await link.read_stream("{kvferry}:check:stream", b"0", 1, waits=True, max_wait_seconds=0)
    except PeerUnavailableError:  # Some proxies close the connection instead of refusing.
        await link.run([Script("return 1", READER_KEYS)])  # This raises if Redis has just gone down.
        limitations.append(_NO_XREAD)
    return limitations


async def can_cross_slots(link: RedisLink) -> bool:
    """Return whether one script reaches the keys of all hash slots. A failure counts as no.

    The absence of an error does not show that, because a sharding proxy may send a script to the server of its first key.
    """
    name = secrets.token_hex(8).encode()
    keys = [b"%b:check:%b" % (tag, name) for tag in HASH_TAGS]
    marking = [Script(_MARK, (key,)) for key in keys]
    try:
        *_, num_found = await link.run([*marking, Script(_REMOVE_MARKS, keys)])
    except PeerUnavailableError:
        return False
    return bool(num_found == len(keys))


def _name_scratch_keys(hash_tag: bytes) -> list[bytes]:
    return [b"%b:check:%b" % (hash_tag, name) for name in _SCRATCH_NAMES]


def _explain(errors: dict[str, str]) -> list[Limitation]:
    """Group the error messages of commands by their cause."""
    limitations = []
    refused = []
    for command, message in errors.items():
        if "read only replica" in message:
            limitations.append(_READ_ONLY)
        elif "maxmemory" in message:
            limitations.append(_FULL)
        elif command == "XTRIM":
            limitations.append(_NO_XTRIM)
        else:
            refused.append(command)
    if refused:
        limitations.append(Limitation(f"Redis refuses {', '.join(refused)} ({errors[refused[0]].strip()})", _ACL_HINT))
    return list(dict.fromkeys(limitations))
