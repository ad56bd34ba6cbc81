"""Storage format of block placements in Redis, with the scripts that read and update them.

Each block key is a field in one of 65,536 small hashes, called buckets. Redis encodes small hashes compactly, so a block costs 30
bytes instead of the 104 of a top-level key. The field's value concatenates the tags (4 random bytes each) of the inventories that
contain the block. An *inventory* is the set of keys that one node has reported. :mod:`kvferry.kvstore.redis_directory` maps tags
to nodes. Deleting a tag there invalidates the whole inventory at once, and :func:`reclaim` frees the memory later. So that it
need not search the buckets, each inventory also lists its own keys: the first 32,000 or so in packed strings, and the rest in up
to 4,096 small hashes called shards.

Buckets are grouped into 16 partitions. Each occupies one Redis Cluster slot and keeps its own digest of every inventory.

Partitioning by a prompt's first key would put all traffic for a common system prompt on one server. With
``hash-max-listpack-entries`` 512, the buckets stay compact up to about 33 million entries, unless a key has more than 16 holders.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from itertools import count
from typing import Any

from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.directory.placements import InventoryDigest, InventoryReport, split
from kvferry.kvstore.directory.redis_link import RedisLink, Script

_PARTITIONS = 16
_BUCKETS = 4096
_SHARDS = 256
# One clean-up script removes about this many of a departed node's block entries, which blocks Redis for about 10 ms.
_BLOCKS_PER_CLEANUP = 512
# One clean-up script scans this many Redis hashes (buckets), because Redis serves no other client meanwhile. That takes 1 ms at
# 16 blocks per hash.
_BUCKETS_PER_CLEANUP = 128
# How often Redis is scanned for the block entries of nodes that have left. Once a scan is due, the next node to report its stored
# blocks runs it.
_CLEANING_MS = 5_000

# This script records which blocks a node has stored and removed, in one partition of the directory's key space.
#
# - ARGV[1] is the node's ID (tag), and ARGV[4] its concatenated block keys. The first ARGV[2] of them were removed.
# - KEYS[1] maps each tag to the digest of that node's keys.
# - KEYS[2] expires after ARGV[3] ms. Once per such interval, the script returns all tags, so that departed nodes can be found.
# - KEYS[3] has the tags of the nodes with a key list, from which a node's entries are deleted after it leaves. It is separate
#   from KEYS[1], because earlier kvferry releases remove a tag there without deleting its list.
# - KEYS[4] holds the start of this node's key list.
# - Two more KEYS follow per block: the hash that maps it to its nodes (bucket), and the key list's overflow hash (shard).
#
# When out of memory, Redis rejects a script's first write if it may allocate, but accepts every write after a deletion. The
# script therefore probes for memory with HSET if it has blocks to store, and then runs HDEL so that it cannot fail halfway.
_REPORT = """
local tag, removed, keys = ARGV[1], tonumber(ARGV[2]), ARGV[4]
local digest = redis.call('HGET', KEYS[1], tag) or '0 0'
local stores = #keys / 16 > removed
local full = stores and type(redis.pcall('HSET', KEYS[1], tag, digest)) == 'table'
redis.call('HDEL', KEYS[1], tag)
if stores and not full then redis.call('HSET', KEYS[3], tag, '') end
local blocks, xor = string.match(digest, '(%d+) (%d+)')
local function list_key(key, shard)
  local field = string.char(97 + string.byte(key, 15) % 16)
  if redis.call('HSTRLEN', KEYS[4], field) >= 2032 then return redis.call('HSET', shard, key, '') end
  redis.call('HSET', KEYS[4], field, (redis.call('HGET', KEYS[4], field) or '') .. key)
end
local function unlist_key(key, shard)
  if redis.call('HDEL', shard, key) == 1 then return end
  local field = string.char(97 + string.byte(key, 15) % 16)
  local packed = redis.call('HGET', KEYS[4], field) or ''
  local at = 0
  repeat at = string.find(packed, key, at + 1, true) until not at or at % 16 == 1
  if packed == key then redis.call('HDEL', KEYS[4], field)
  elseif at then redis.call('HSET', KEYS[4], field, string.sub(packed, 1, at - 1) .. string.sub(packed, at + 16)) end
end
for i = 1, full and removed or #keys / 16 do
  local bucket, shard = KEYS[2 * i + 3], KEYS[2 * i + 4]
  local whole_key = string.sub(keys, i * 16 - 15, i * 16)
  local key = string.sub(whole_key, 1, 14)
  local tags = redis.call('HGET', bucket, key) or ''
  local place = 1
  while place < #tags and string.sub(tags, place, place + 3) ~= tag do place = place + 4 end
  local had = place < #tags
  if i <= removed then unlist_key(whole_key, shard) elseif not had then list_key(whole_key, shard) end
  if had ~= (i > removed) then
    tags = had and string.sub(tags, 1, place - 1) .. string.sub(tags, place + 4) or tags .. tag
    if tags == '' then redis.call('HDEL', bucket, key) else redis.call('HSET', bucket, key, tags) end
    blocks = blocks + (had and -1 or 1)
    xor = bit.bxor(xor, (struct.unpack('<I4', key))) % 4294967296
  end
end
blocks, xor = tonumber(blocks), tonumber(xor)
if blocks > 0 then redis.call('HSET', KEYS[1], tag, string.format('%.0f %.0f', blocks, xor)) end
local used = {}
if redis.call('SET', KEYS[2], '', 'NX', 'PX', ARGV[3]) then
  used = redis.call('HKEYS', KEYS[1])
  for _, other in ipairs(redis.call('HKEYS', KEYS[3])) do used[#used + 1] = other end
end
return {blocks, xor, used, full and 1 or 0}
"""
# This script returns the IDs (tags) of the nodes that have reported each key. Consecutive blocks are usually on the same nodes,
# or on none, so the result is run-length encoded as (count, tags) pairs.
_LOOK_UP = """
local found, before, same = {}, nil, 0
for i, bucket in ipairs(KEYS) do
  local tags = redis.call('HGET', bucket, string.sub(ARGV[1], i * 14 - 13, i * 14)) or ''
  if tags ~= before then
    if before then found[#found + 1] = same; found[#found + 1] = before end
    before, same = tags, 0
  end
  same = same + 1
end
if before then found[#found + 1] = same; found[#found + 1] = before end
return found
"""
# This Lua script lists a batch of a departed node's block keys, so that its directory entries can be deleted. KEYS[2] onward are
# the Redis hashes that hold those block keys. The script reads whole hashes until it has ARGV[2] block keys, and returns the
# number of hashes read and the block keys. KEYS[1] is a lock that keeps other nodes from starting the same clean-up, and is
# renewed for ARGV[1] ms.
_READ_SHARDS = """
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], '', 'PX', ARGV[1])
local found = {}
for i = 2, #KEYS do
  for _, key in ipairs(redis.call('HKEYS', KEYS[i])) do found[#found + 1] = key end
  if #found >= tonumber(ARGV[2]) or i == #KEYS then return {i - 1, found} end
end
"""
# This script ends the cleanup after a departed node in one partition of the Redis key space, by deleting the node's list of block
# keys. It returns whether any block there is still recorded as stored on that node.
_FORGET_SHARDS = "redis.call('HDEL', KEYS[2], ARGV[1]) redis.call('DEL', KEYS[3]) return redis.call('HEXISTS', KEYS[1], ARGV[1])"
_CLEAN = """
local void = {}
for _, tag in ipairs(ARGV) do void[tag] = true end
for i = 1, #KEYS do
  local entries = redis.call('HGETALL', KEYS[i])
  for j = 1, #entries, 2 do
    local left = {}
    for place = 1, #entries[j + 1], 4 do
      local tag = string.sub(entries[j + 1], place, place + 3)
      if not void[tag] then left[#left + 1] = tag end
    end
    if #left * 4 < #entries[j + 1] then
      redis.call('HDEL', KEYS[i], entries[j])  -- Delete first, so that HSET succeeds when Redis is out of memory.
      if #left > 0 then redis.call('HSET', KEYS[i], entries[j], table.concat(left)) end
    end
  end
end
"""
_FORGET = "redis.call('HDEL', KEYS[1], unpack(ARGV))"


def _choose_hash_tags() -> list[bytes]:
    """Return one hash tag per partition, spread evenly over the slot range so that Cluster nodes share the load."""
    found: dict[int, bytes] = {}
    for number in count():
        tag = b"{kvferry:%d}" % number
        found.setdefault(key_slot(tag) * _PARTITIONS // REDIS_CLUSTER_HASH_SLOTS, tag)
        if len(found) == _PARTITIONS:
            return [found[partition] for partition in range(_PARTITIONS)]
    raise AssertionError("unreachable")


HASH_TAGS = _choose_hash_tags()
_INVENTORIES = [tag + b":inventories" for tag in HASH_TAGS]
_MARKERS = [tag + b":cleaning" for tag in HASH_TAGS]
_SHARDED = [tag + b":sharded" for tag in HASH_TAGS]


def reporting(tag: bytes, report: InventoryReport) -> list[Script]:
    """Return the scripts that apply a node's ``report`` to its key set in Redis, whose ID is ``tag``.

    Each of the 16 partitions of the key space gets a script even without changes, because each returns a part of the set's
    digest.
    """
    removed = _group_by_partition(report.removed)
    stored = _group_by_partition(report.stored)
    return [_build_update(tag, partition, removed[partition], stored[partition]) for partition in range(_PARTITIONS)]


def read_reporting(answers: Sequence[Any]) -> tuple[InventoryDigest, dict[int, frozenset[bytes]], bool]:
    """Decode Redis's replies, one per partition of the key space, to a node's report of stored and removed blocks.

    Return three items. The first is a digest of the block keys that Redis now lists for the node. The second maps partitions to
    IDs of nodes that have entries there, so that the caller can clean up after nodes that have left. The third says whether Redis
    dropped some keys for lack of memory.
    """
    blocks = 0
    xor = 0
    used = {}
    for partition, (part, bits, tags, _) in enumerate(answers):
        blocks += part
        xor ^= bits
        if tags:
            used[partition] = frozenset(tags)
    return InventoryDigest(blocks, xor), used, any(full for *_, full in answers)


def lookup(keys: Sequence[BlockKey], *, one_server: bool) -> tuple[list[Script], list[list[int]]]:
    """Return the scripts that look up ``keys``, and for each script the indices of the keys that it covers."""
    buckets: dict[int, list[bytes]] = defaultdict(list)
    positions: dict[int, list[int]] = defaultdict(list)
    for position, key in enumerate(keys):
        partition, bucket = _find_bucket(key)
        group = 0 if one_server else partition
        buckets[group].append(bucket)
        positions[group].append(position)
    scripts = [
        Script(_LOOK_UP, buckets[group], (b"".join(keys[position][:14] for position in positions[group]),)) for group in positions
    ]
    return scripts, list(positions.values())


def read_lookup(answers: Sequence[Sequence[Any]], positions: Sequence[Sequence[int]]) -> Iterator[frozenset[bytes]]:
    """Decode a Redis lookup: for each key, yield the IDs (tags) of the nodes that have reported it."""
    found: dict[int, frozenset[bytes]] = {}
    split_once = cache(split)
    for answer, places in zip(answers, positions, strict=True):
        start = 0
        for same, tags in zip(answer[::2], answer[1::2], strict=True):
            present = split_once(tags)
            found.update(dict.fromkeys(places[start : start + same], present))
            start += same
    for position in range(len(found)):
        yield found[position]


async def reclaim(link: RedisLink, partition: int, tags: Collection[bytes]) -> None:
    """Delete the Redis entries that say which blocks departed or resynced nodes stored, in one partition of the key space.

    ``tags`` are the IDs under which those nodes reported their blocks. This is O(their blocks), because each node keeps a list of
    its keys in Redis. Nodes of earlier kvferry releases do not, so deleting their entries takes a scan of the whole partition.
    """
    unfinished = []
    for tag in tags:
        prefix = _format_shard_prefix(tag, partition)
        [strings] = await link.run([Script("return redis.call('HVALS', KEYS[1])", (prefix + b"packed",))])
        packed = b"".join(strings)
        keys = [BlockKey(packed[start : start + KEY_BYTES]) for start in range(0, len(packed), KEY_BYTES)]
        for start in range(0, len(keys), _BLOCKS_PER_CLEANUP):
            await link.run([_build_update(tag, partition, keys[start : start + _BLOCKS_PER_CLEANUP], ())])
        shards = [b"%b%d" % (prefix, shard) for shard in range(_SHARDS)]
        while shards:
            reading = Script(_READ_SHARDS, (_MARKERS[partition], *shards), (_CLEANING_MS, _BLOCKS_PER_CLEANUP))
            [(num_read, keys)] = await link.run([reading])
            del shards[:num_read]
            await link.run([_build_update(tag, partition, keys, ())])
        names = (_INVENTORIES[partition], _SHARDED[partition], prefix + b"packed")
        [has_placements] = await link.run([Script(_FORGET_SHARDS, names, (tag,))])
        if has_placements:
            unfinished.append(tag)
    if unfinished:
        for script in cleaning(partition, unfinished):
            await link.run([script])


def cleaning(partition: int, void: Collection[bytes]) -> Iterator[Script]:
    """Yield the Lua scripts that delete stale block locations from one partition of the Redis directory.

    ``void`` has the node IDs whose entries are stale, because the node has left or has reported its blocks afresh under a new ID.
    Run the scripts one at a time, to keep Redis responsive.
    """
    names = [b"%b:%d" % (HASH_TAGS[partition], bucket) for bucket in range(_BUCKETS)]
    for start in range(0, _BUCKETS, _BUCKETS_PER_CLEANUP):
        yield Script(_CLEAN, names[start : start + _BUCKETS_PER_CLEANUP], tuple(void))
    yield Script(_FORGET, (_INVENTORIES[partition],), tuple(void))


def _group_by_partition(keys: Sequence[BlockKey]) -> list[list[BlockKey]]:
    groups: list[list[BlockKey]] = [[] for _ in range(_PARTITIONS)]
    for key in keys:
        groups[key[15] & 15].append(key)
    return groups


def _build_update(tag: bytes, partition: int, removed: Sequence[BlockKey], stored: Sequence[BlockKey]) -> Script:
    keys = [*removed, *stored]
    prefix = _format_shard_prefix(tag, partition)
    names = [_INVENTORIES[partition], _MARKERS[partition], _SHARDED[partition], prefix + b"packed"]
    for key in keys:
        names.append(_find_bucket(key)[1])
        names.append(b"%b%d" % (prefix, key[14]))
    return Script(_REPORT, names, (tag, len(removed), _CLEANING_MS, b"".join(keys)))


def _format_shard_prefix(tag: bytes, partition: int) -> bytes:
    return b"%b:%b:" % (HASH_TAGS[partition], tag.hex().encode())


def _find_bucket(key: BlockKey) -> tuple[int, bytes]:
    """Return a block key's partition, and the name of the Redis hash (bucket) that holds its entry.

    Together they encode the key's last two bytes, so the hash field stores only the first 14.
    """
    partition = key[15] & 15
    return partition, b"%b:%d" % (HASH_TAGS[partition], key[14] << 4 | key[15] >> 4)
