"""The reader's half of a pull, which is how every cached block gets from one sidecar to another.

The reader reserves the blocks that it lacks, lets the source write them, and caches them under the same keys. The transfer is an
ordinary hand-off and has the same safety guarantees.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, MutableMapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count, pairwise
from typing import TypeAlias

from kvferry.errors import OverloadedError
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, StorePull
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.progress import Patience, require_progress
from kvferry.kvstore.daemon.tiers.costs import Backlog, ReadCounters
from kvferry.kvstore.daemon.transfers.incoming import IncomingTransfers
from kvferry.node import NodeInfo
from kvferry.types import OwnerId, RequestId, decode_owner

SendPull: TypeAlias = Callable[[str, StorePull, Ticket | None], Awaitable[PullAnswer]]
"""Sends a pull to the pool at ``HOST:PORT#POOL`` on the hand-off channel. It returns None if that channel cannot carry it."""

_RETRY_SECONDS = 0.1


@dataclass(slots=True, eq=False)
class Reservation:
    """The blocks into which a peer writes, and the ``ticket`` that lets it.

    Do not await anything between sealing and closing it. Sealed values can be read, and only closing evicts the stale ones.

    Attributes:
        keys: The keys of the blocks if they are part of a prefix. Those of values are known only from the source's answer.
        is_source_current: Whether this sidecar and the peer have synchronized their deletion records. Otherwise a received value
            is dropped if it is too old to rule out a deletion.
    """

    state: PoolState
    gate: Gate
    store: Store
    ticket: Ticket
    keys: Sequence[BlockKey]
    namespace: Namespace
    is_source_current: bool
    _heads: Sequence[BlockKey] = ()

    @property
    def num_missing(self) -> int:
        """The number of blocks that the peer must send, which follow those that were cached already."""
        grant = self.ticket.grant
        return len(grant.blocks) - grant.cached_tokens // self.store.layout.block_tokens

    @property
    def _owner(self) -> OwnerId:
        return decode_owner(self.ticket.grant.request)

    def seal_prefix(self, after: BlockKey | None = None) -> bool:
        """Cache the received blocks, which follow the key ``after``. Return False if the worker has left and taken them along."""
        blocks = self.ticket.grant.blocks
        if self.store.blocks_of(self._owner) != blocks:
            return False
        first = len(blocks) - self.num_missing
        self.store.seal_copies(self._owner, blocks[first:], self.keys[first:], after)
        if not first and self.store.find(self.keys[:1]) == blocks[:1] and self.gate.read_version(self.keys[0]) is not None:
            self._heads = self.keys[:1]
        return True

    def seal_values(self, keys: Sequence[BlockKey], heads: Container[BlockKey], now: float) -> None:
        """Cache the received values, whose blocks have ``keys``. Each begins with one of ``heads``."""
        store = self.store
        chains = _split_chains(keys, heads)
        # A put or another read may have stored some of the values meanwhile.
        stored = {key for key, block in zip(keys, store.find(keys), strict=True) if block is not None}
        if stored:
            chains = {start: each for start, each in chains.items() if stored.isdisjoint(each)}
        arrived = [keys[start] for start in chains]
        store.ask(lambda pool, _: pool.count_value_misses(arrived))
        store.seal_chains(self._owner, chains)
        store.copied_at.put(self.ticket.grant.blocks, now)
        self._heads = arrived

    def close(self) -> None:
        """Release the blocks, or revoke the ticket if they have not arrived. Evict the received values that may be stale."""
        self.store.release(self._owner, wanted=True)
        if self._heads and self.store is self.state.store_or_none:
            self.gate.check_arrivals(self._heads, self.namespace, is_source_current=self.is_source_current)


@dataclass(eq=False, kw_only=True)
class Puller:
    """Pulls blocks from other sidecars into one pool. Event loop only.

    A *target* is the ``HOST:PORT#POOL`` of a source. The methods that call one raise KvferryError if it fails, and
    DeadlineExceededError if it takes too long or makes no progress.

    Attributes:
        describe: Returns the pool's directory entry.
    """

    send_pull: SendPull
    describe: Callable[[], NodeInfo]
    state: PoolState
    holds: Holds
    gate: Gate
    incoming: IncomingTransfers
    lookups: Lookups
    reads: ReadCounters
    backlogs: MutableMapping[str, Backlog]

    def __post_init__(self) -> None:
        self._numbers = count(1)

    def name(self, kind: str) -> RequestId:
        """Return a unique request ID. It includes the pool's name, because all pools of a sidecar share one incarnation."""
        pool = self._info.control.partition("#")[2]
        return RequestId(f"{kind}-{self._info.address.incarnation}{pool}-{next(self._numbers)}")

    def reserve(
        self,
        name: RequestId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace,
        *,
        is_source_current: bool,
        num_blocks: int = 0,
    ) -> Reservation:
        """Allocate the blocks of ``keys`` that the pool lacks, or else ``num_blocks`` for values, and let a peer write them.

        Raises the errors of :meth:`Holds.open_grant`, such as OutOfBlocksError if the pool has no room.
        """
        store = self.state.generation.store
        tokens = (len(keys) or num_blocks) * store.layout.block_tokens
        grant = self.holds.open_grant(name, tokens, keys, seconds, namespace)
        if keys:
            self.lookups.note_write(namespace)
        ticket = Ticket(grant, self._info.address, self._info.endpoint, store.layout, store.fingerprint)
        return Reservation(self.state, self.gate, store, ticket, keys, namespace, is_source_current)

    async def ask(self, target: str, pull: StorePull, patience: Patience) -> PullAnswer:
        """Return what a source has of the blocks that ``pull`` names, without receiving any."""
        async with require_progress(target, pull.seconds, patience, Backlog(), 0, 0, lambda: 0):
            return await self._request(target, pull, None, patience)

    async def fill(self, reservation: Reservation, target: str, pull: StorePull, patience: Patience) -> PullAnswer:
        """Have a source write the missing blocks of ``reservation``. They have arrived if the answer has a report."""
        grant = reservation.ticket.grant
        store = reservation.store
        backlog = self.backlogs.setdefault(target, Backlog())
        block_bytes = store.layout.block_bytes
        num_blocks = reservation.num_missing
        count_missing = partial(store.count_missing, grant.grant)
        async with require_progress(target, pull.seconds, patience, backlog, num_blocks, block_bytes, count_missing):
            answer = await self._request(target, pull, reservation.ticket, patience)
            if answer.report is not None:
                await self.adopt(reservation)
                self.reads.complete(answer.report.path, num_blocks)
        return answer

    async def adopt(self, reservation: Reservation) -> None:
        """Wait until all blocks of ``reservation`` have arrived and have been verified."""
        grant = reservation.ticket.grant
        await self.incoming.await_grant(grant.grant, grant.epoch)

    async def copy(
        self, kind: str, target: str, keys: Sequence[BlockKey], seconds: float, namespace: Namespace, *, is_current: bool = False
    ) -> int | None:
        """Cache a whole prefix at background priority. Return how many blocks were missing, or None if the source lacks any."""
        with closing(self.reserve(self.name(kind), keys, seconds, namespace, is_source_current=is_current)) as reservation:
            if not reservation.num_missing:
                return 0
            patience = Patience.BACKGROUND
            pull = StorePull(seconds, tuple(keys), namespace, is_background=True, idle_seconds=patience.compute_timeout())
            answer = await self.fill(reservation, target, pull, patience)
            if answer.report is None:
                return None
            reservation.seal_prefix()
            return reservation.num_missing

    @cached_property
    def _info(self) -> NodeInfo:
        """The pool's addresses. They are known once the sidecar listens, which is after its first pool has been created."""
        return self.describe()

    async def _request(self, target: str, pull: StorePull, ticket: Ticket | None, patience: Patience) -> PullAnswer:
        while True:
            try:
                return await self.send_pull(target, pull, ticket)
            except OverloadedError:  # The peer has sent nothing, so the ticket is still valid.
                if patience is not Patience.CLIENT:
                    raise
                await asyncio.sleep(_RETRY_SECONDS)


def _split_chains(keys: Sequence[BlockKey], heads: Container[BlockKey]) -> dict[int, Sequence[BlockKey]]:
    """Return the keys of each value, by the index of its head in ``keys``."""
    starts = [index for index, key in enumerate(keys) if key in heads]
    return {start: keys[start:end] for start, end in pairwise((*starts, len(keys)))}
