"""Finds the batches of a prompt that SGLang's HiCache has stored. To a store, each is a prefix with no link to the one before."""

from __future__ import annotations

from kvferry.keys import NAMED_SALT, BlockKey
from kvferry.proto.codec import api
from kvferry.router.admin.control.fleet import Fleet, Pool
from kvferry.stored import LocateBlocks, LocatedBlocks


async def find_earlier_batches(fleet: Fleet, pool: Pool, located: LocatedBlocks, key: str) -> tuple[BlockKey, ...]:
    """Return the last key of each batch of ``located`` before the one that ends at the hex ``key``, in order."""
    salts = (pool.status.key_salt, *pool.status.client_salts) if pool.status else ()
    if not any(each.startswith(NAMED_SALT) for each in salts):
        return ()
    end = next((index + 1 for index, each in enumerate(located.keys) if each.hex() == key), 0)
    ends: list[BlockKey] = []
    while end > 0:
        last = located.keys[end - 1]
        chain = (await fleet.call(pool, api.LOCATE_BLOCKS, LocateBlocks(key=last.hex()))).keys
        if not chain:
            break
        ends.append(last)
        end -= len(chain)
    return tuple(reversed(ends[1:]))
