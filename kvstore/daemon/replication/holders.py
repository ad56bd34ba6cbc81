"""Finds the peers that hold a prefix: the directory names them, and each says how far its match goes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from random import Random

from kvferry.control import Empty, FindBlocks
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, Replica
from kvferry.kvstore.directory.anchors import choose_lookup, find_last_anchor
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import NodeId, PoolCounts

_COUNT_SECONDS = 5.0
_MAX_ASKED = 8


async def locate_more(directory: Directory, keys: Sequence[BlockKey], num_stored: int, max_guesses: int) -> list[Replica]:
    """Return the nodes that may have more of the prefix ``keys`` than the caller's ``num_stored`` blocks.

    A sparse holder may have up to its next anchor, even if it promises no more than the caller has. Such holders are left out if
    there are more than ``max_guesses``, as for a common system prompt, because asking a few of them would rarely pay.
    """
    indices = choose_lookup(keys, num_stored)
    found = []
    guesses = []
    for replica in await directory.locate([keys[index] for index in indices]):
        num_found = min(replica.blocks, len(indices))
        length = indices[num_found - 1] + 1
        if length > num_stored:
            found.append(Replica(replica.address, length, replica.is_sparse))
        elif replica.is_sparse:
            guesses.append(Replica(replica.address, num_stored, is_sparse=True))
    return found + guesses if len(guesses) <= max_guesses else found


async def fetch_pool_counts(info: NodeInfo) -> PoolCounts:
    """Return the numbers of total, free and cached blocks in a peer's pool, or zeros if it does not respond."""
    with suppress(KvferryError):
        async with rpc.connect(info.control) as channel:
            return (await rpc.call(channel, api.GET_STATUS, Empty(), _COUNT_SECONDS, str(info.address))).pool
    return PoolCounts(0, 0, 0, 0)


async def sample_pools(nodes: Sequence[NodeInfo], random: Random) -> list[tuple[NodeInfo, PoolCounts]]:
    """Return a few of the ``nodes`` that could take a copy, each with the counts of its blocks."""
    sample = random.sample(nodes, min(len(nodes), _MAX_ASKED))
    return list(zip(sample, await asyncio.gather(*map(fetch_pool_counts, sample)), strict=True))


async def find_whole_holders(directory: Directory, keys: Sequence[BlockKey], listing: Sequence[NodeInfo]) -> set[NodeId]:
    """Return the nodes that have all of a prefix. Of those that might, a few are asked, and the rest are included."""
    replicas = await locate_more(directory, keys, 0, 0)
    min_length = (find_last_anchor(keys, len(keys)) or 0) + 1
    holders = {each.address.node for each in replicas if each.blocks >= (min_length if each.is_sparse else len(keys))}
    unsure = {each.address for each in replicas if each.address.node in holders and each.blocks < len(keys)}
    wanted = FindBlocks(tuple(keys), disk=True)

    async def check(peer: NodeInfo) -> None:
        async with rpc.connect(peer.control) as channel:
            try:
                if await rpc.call(channel, api.FIND_BLOCKS, wanted, _COUNT_SECONDS, str(peer.address)) < len(keys):
                    holders.discard(peer.address.node)
            except KvferryError:
                return  # It could not take a copy either.

    await asyncio.gather(*map(check, [peer for peer in listing if peer.address in unsure][:_MAX_ASKED]))
    return holders
