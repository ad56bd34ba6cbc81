"""Reads a batch of values from a peer's memory, with one directory lookup and one transfer.

The reader must reserve blocks before the source can send, but only the source knows the values' sizes. Most clients store values
of one size. So once two batches have had such values, the reader reserves blocks for that size, and needs one round trip.
Otherwise, or if its guess is wrong, the source's first answer only lists the keys, and a second pull brings them.

The restorer reads what this leaves out, one value at a time: values on a disk, and stale copies.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain

from msgspec.structs import replace

from kvferry.common.logs import shown
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError, ProtocolError
from kvferry.keys import KEY_BYTES, BlockKey, Namespace
from kvferry.kvstore.daemon.handoff.pulls import PART_KEYS, PullAnswer, StorePull
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.progress import Patience
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS, ReadCounters
from kvferry.node import NodeInfo

log = logging.getLogger(__name__)

# One transfer has at most this size, which bounds what a failure loses. With 16 MiB, the fixed cost of each transfer makes reads
# through shared memory about 40% slower. The restorer reads larger values.
_MAX_BYTES = 64 << 20


@dataclass(eq=False, kw_only=True)
class ValueReader:
    """Fills a pool's misses of values from its peers. Event loop only."""

    peers: PeerReader
    puller: Puller
    state: PoolState
    gate: Gate
    reads: ReadCounters

    def __post_init__(self) -> None:
        # The number of blocks for each value in the last two batches, or 0 if that was not a whole number.
        self._sizes = 0, 0
        # The heads of each batch that is being read, by the future that signals its end.
        self._in_flight: dict[asyncio.Future[None], set[BlockKey]] = {}

    async def bring(self, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> list[BlockKey]:
        """Cache up to ``max_blocks`` of values from the peer that has the most of them. Return the heads that no peer has."""
        holders = await self.peers.find_holders(heads)
        if holders:
            peer, held = holders[0]
            try:
                await self._read_once(peer, held, namespace, max_blocks)
            except DeadlineExceededError as error:
                self.peers.note_failure(peer, held, error)
            except KvferryError as error:
                if isinstance(error, PeerUnavailableError):
                    self.reads.failed(error.reason)
                # The restorer tries next, and decides whether the peer has failed.
                log.debug("cannot read a batch of values: %s", shown(peer=peer.address, error=error))
        listed = set(chain.from_iterable(held for _, held in holders))
        return [head for head in heads if head not in listed]

    async def _read_once(self, peer: NodeInfo, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> None:
        """Read the values that no other batch has brought or is bringing. If there are none, wait for one of those batches."""
        others = {done: theirs for done, theirs in self._in_flight.items() if not theirs.isdisjoint(heads)}
        coming = set(chain.from_iterable(others.values()))
        blocks = self.state.generation.store.find(heads)
        wanted = [head for head, block in zip(heads, blocks, strict=True) if block is None and head not in coming]
        if wanted:
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._in_flight[done] = set(wanted)
            try:
                await self._read(peer, wanted, namespace, max_blocks)
            finally:
                del self._in_flight[done]
                done.set_result(None)
        elif others:
            await asyncio.wait(others, return_when=asyncio.FIRST_COMPLETED)

    async def _read(self, peer: NodeInfo, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> None:
        store = self.state.generation.store
        is_current = await self.gate.require_source(peer, namespace)
        max_blocks = min(max_blocks, _MAX_BYTES // store.layout.block_bytes, PART_KEYS)
        idle_seconds = Patience.CLIENT.compute_timeout()
        pull = StorePull(MAX_READ_SECONDS, (), namespace, tuple(heads), max_blocks, idle_seconds=idle_seconds)
        size = self._sizes[0]
        if size == self._sizes[1] and 0 < size <= max_blocks:
            answer = await self._pull(peer, pull, min(len(heads), max_blocks // size) * size, is_current=is_current)
        else:
            answer = await self.puller.ask(peer.control, pull, Patience.CLIENT)
        found = tuple(filter(set(heads).__contains__, answer.keys))
        if not found:
            return
        size, remainder = divmod(len(answer.keys), len(found))
        self._sizes = self._sizes[1], 0 if remainder else size
        if answer.report is None and len(answer.keys) <= max_blocks and self.state.serves(store):
            await self._pull(peer, replace(pull, keys=answer.keys, heads=found), len(answer.keys), is_current=is_current)

    async def _pull(self, peer: NodeInfo, pull: StorePull, num_blocks: int, *, is_current: bool) -> PullAnswer:
        """Cache the values of ``pull`` if those that the peer has take exactly ``num_blocks``."""
        name = self.puller.name("values")
        reservation = self.puller.reserve(
            name, (), pull.seconds, pull.namespace, is_source_current=is_current, num_blocks=num_blocks
        )
        with closing(reservation):
            answer = await self.puller.fill(reservation, peer.control, pull, Patience.CLIENT)
            if answer.report is not None:
                keys = pull.keys or answer.keys
                if len(keys) != num_blocks or set(map(len, keys)) != {KEY_BYTES}:
                    raise ProtocolError(f"{peer.address} has sent invalid keys", why=f"{num_blocks} block keys were expected")
                reservation.seal_values(keys, set(pull.heads), self.state.clock.now())
        return answer
