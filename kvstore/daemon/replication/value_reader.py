"""Reads a batch of values from peers' memory, with one directory lookup, and with two calls and one transfer for each peer.

The restorer reads what this leaves out, one value at a time: values on a disk, stale copies, and those of older peers.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Sequence
from itertools import chain, count, pairwise

from kvferry.common.logs import shown
from kvferry.control import OpenGrant, ReadBlocks
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication.copying import name_copy
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.progress import MAX_READ_SECONDS, Patience, request_blocks
from kvferry.kvstore.value_batches import FindValues
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import decode_owner

log = logging.getLogger(__name__)

# One transfer has at most this size, which bounds what a failure loses. With 16 MiB, the fixed cost of each transfer makes reads
# through shared memory about 40% slower. The restorer reads larger values.
_MAX_BYTES = 64 << 20


class ValueReader:
    """Fills a pool's misses of values from its peers. Event loop only."""

    def __init__(self, node: CachePool, peers: PeerReader, channels: Channels) -> None:
        self._node = node
        self._peers = peers
        self._channels = channels
        self._numbers = count(1)

    async def bring(self, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> list[BlockKey]:
        """Cache up to ``max_blocks`` of values from the peer that has the most of them. Return the heads that no peer has."""
        holders = await self._peers.find_holders(heads)
        if holders is None:
            return []
        if holders:
            peer, held = holders[0]
            try:
                await self._read(peer, held, namespace, max_blocks)
            except DeadlineExceededError as error:
                self._peers.note_timeout(peer, held, error)
            except KvferryError as error:
                if isinstance(error, PeerUnavailableError):
                    self._node.reads.failed(error.reason)
                # The restorer tries next, and decides whether the peer has failed.
                log.debug("cannot read a batch of values: %s", shown(peer=peer.address, error=error))
        listed = set(chain.from_iterable(held for _, held in holders))
        return [head for head in heads if head not in listed]

    async def _read(self, peer: NodeInfo, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> None:
        node = self._node
        store = node.generation.store
        layout = store.layout
        is_current = await node.gate.require_source(peer, namespace)
        wanted = FindValues(tuple(heads), namespace, min(max_blocks, _MAX_BYTES // layout.block_bytes))
        channel = self._channels.to(peer.control)
        keys = await rpc.call(channel, api.FIND_VALUES, wanted, Patience.CLIENT.compute_timeout(), str(peer.address))
        chains = _split_chains(keys, set(heads))
        if not chains or not node.serves(store):
            return
        request = name_copy("values", node, next(self._numbers))
        owner = decode_owner(request)
        seconds = MAX_READ_SECONDS
        grant = node.open_grant(OpenGrant(request, len(keys) * layout.block_tokens, (), seconds, namespace), counts=False)
        try:
            ticket = Ticket(grant, node.address, node.endpoint, layout, store.fingerprint)
            reading = ReadBlocks(ticket, keys, namespace=namespace, heads=tuple(keys[start] for start in chains))
            response, blocks = await request_blocks(node, channel, str(peer.address), reading, seconds, Patience.CLIENT)
            if response.report is None:
                return
            node.reads.complete(response.report.path, len(blocks))
            # A put or another read may have stored some of the values meanwhile.
            stored = {key for key, block in zip(keys, store.find(keys), strict=True) if block is not None}
            chains = {start: each for start, each in chains.items() if stored.isdisjoint(each)}
            arrived = [keys[start] for start in chains]
            store.ask(lambda pool, _: pool.count_value_misses(arrived))
            store.seal_chains(owner, chains)
            store.copied_at.put(blocks, node.clock.now())
        finally:
            store.release(owner, wanted=True)
        node.gate.check_arrivals(arrived, namespace, is_source_current=is_current)


def _split_chains(keys: Sequence[BlockKey], heads: Container[BlockKey]) -> dict[int, Sequence[BlockKey]]:
    """Return the keys of each value, by the index of its head in ``keys``."""
    starts = [index for index, key in enumerate(keys) if key in heads]
    return {start: keys[start:end] for start, end in pairwise((*starts, len(keys)))}
