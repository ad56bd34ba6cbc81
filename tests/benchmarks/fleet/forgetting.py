"""Measures the CPU time in which Redis forgets a store that has left."""

from __future__ import annotations

from contextlib import AsyncExitStack
from random import Random
from typing import cast

from kvferry.bench.router.engine import build_announcement
from kvferry.errors import InternalError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.directory import InventoryReport
from kvferry.kvstore.directory.redis_link import Script
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.types import NodeAddress, Role
from tests.benchmarks.fleet.deployment import TTL_SECONDS, Deployment

_NUM_FORGOTTEN_BLOCKS = 2000
_BLOCKS_PER_STORE = 62_500
_KEYS_PER_REPORT = 4096
# Saves waiting for the next periodic search for orphaned inventories.
_END_INTERVAL = "for _, key in ipairs(redis.call('KEYS', '*:cleaning')) do redis.call('DEL', key) end"


async def measure_forgetting(num_other_blocks: int) -> dict[str, float]:
    async with AsyncExitStack() as stack:
        deployment = Deployment(stack)
        await deployment.start_redis()
        directory = cast("RedisDirectory", deployment.directory)
        alone = await _forget_store(directory)
        empty = await _read_info(directory, "used_memory")
        for start in range(0, num_other_blocks, _BLOCKS_PER_STORE):
            await _add_store(directory, f"other-{start}", min(_BLOCKS_PER_STORE, num_other_blocks - start))
        num_bytes = await _read_info(directory, "used_memory") - empty
        return {
            "redis_bytes_per_block": num_bytes / num_other_blocks,
            "forget_alone_seconds": alone,
            "forget_seconds": await _forget_store(directory),
        }


async def _forget_store(directory: RedisDirectory) -> float:
    survivor = await _add_store(directory, "survivor", 1)
    num_keys = await directory.link.run([Script(_END_INTERVAL + " return redis.call('DBSIZE')", ())])
    await directory.withdraw(await _add_store(directory, "leaving", _NUM_FORGOTTEN_BLOCKS))
    await directory.link.run([Script(_END_INTERVAL, ())])
    before = await _read_info(directory, "used_cpu_user", "used_cpu_sys")
    for _ in range(2):  # The first report finds the orphan, and the second deletes it.
        await directory.report(InventoryReport(survivor))
    seconds = await _read_info(directory, "used_cpu_user", "used_cpu_sys") - before
    if await directory.link.run([Script(_END_INTERVAL + " return redis.call('DBSIZE')", ())]) != num_keys:
        raise InternalError("Redis did not forget the store")
    return seconds


async def _add_store(directory: RedisDirectory, name: str, num_blocks: int) -> NodeAddress:
    node = build_announcement(name, Role.STORE, "", "")
    await directory.announce(node, TTL_SECONDS)
    random = Random(name)
    for start in range(0, num_blocks, _KEYS_PER_REPORT):
        keys = tuple(BlockKey(random.randbytes(KEY_BYTES)) for _ in range(min(_KEYS_PER_REPORT, num_blocks - start)))
        await directory.report(InventoryReport(node.address, keys))
    return node.address


async def _read_info(directory: RedisDirectory, *names: str) -> float:
    """Return the sum of some fields of INFO."""
    [info] = await directory.link.run([Script("return redis.call('INFO')", ())])
    fields = dict(line.split(":", 1) for line in info.decode().splitlines() if ":" in line)
    return sum(float(fields[name]) for name in names)
