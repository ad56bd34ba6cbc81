"""Building blocks for copying cached blocks between nodes.

The source protects the blocks from eviction with a lease. The destination allocates those that it lacks, lets the source write
them, and caches them under the same keys. The transfer is an ordinary hand-off and has the same safety guarantees.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence

import grpc.aio

from kvferry.common.supervisor import restarting
from kvferry.control import BlocksRead, Empty, OpenGrant, ReadBlocks
from kvferry.errors import KvferryError, ProtocolError
from kvferry.handoff import Grant, Ticket
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication.progress import Patience, request_blocks
from kvferry.kvstore.pool import prompts
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import NodeAddress, OwnerId, PoolCounts, RequestId, decode_owner

__all__ = ["count_missing", "fetch_pool_counts", "lease_prefix", "read", "receiving", "store_received"]

_LEASE_SECONDS = 5.0
_STATUS_SECONDS = 5.0


def name_copy(kind: str, node: CachePool, number: int) -> RequestId:
    """Return a unique request ID for a copy between peers.

    It includes the pool's name, because all pools of a sidecar share the random ID of its process.
    """
    pool = node.control.partition("#")[2]
    return RequestId(f"{kind}-{node.address.incarnation}{pool}-{number}")


@contextlib.contextmanager
def lease_prefix(node: CachePool, owner: OwnerId, keys: Sequence[BlockKey], namespace: Namespace = NO_NAMESPACE) -> Iterator[int]:
    """Lease the cached prefix of ``keys`` for a remote read, and yield its length in blocks.

    If ``keys`` start in the middle of a prefix, the earlier blocks are leased too, and released last. The eviction policy then
    sees them as more recently used, and does not evict them before the later blocks, which are useless without them.
    """
    if not node.gate.clear(keys, namespace) or not node.gate.may_lend(keys[0]):
        yield 0
        return
    ancestors = node.last_generation.store.ask(lambda pool, _: prompts.keys_up_to(pool, keys[0]))[:-1]
    with contextlib.ExitStack() as held:
        if ancestors:
            held.enter_context(_leased(node, OwnerId(f"{owner}-before"), ancestors, namespace))
        yield held.enter_context(_leased(node, owner, keys, namespace))


@contextlib.contextmanager
def _leased(node: CachePool, owner: OwnerId, keys: Sequence[BlockKey], namespace: Namespace) -> Iterator[int]:
    pool = node.last_generation
    blocks = node.lease(owner, keys, _LEASE_SECONDS, namespace)
    renewal = asyncio.create_task(_renew_lease(pool.store, owner))
    try:
        yield len(blocks)
    finally:
        renewal.cancel()
        node.pushes.release(owner, pool)


@contextlib.contextmanager
def receiving(
    node: CachePool,
    request: RequestId,
    keys: Sequence[BlockKey],
    seconds: float,
    namespace: Namespace = NO_NAMESPACE,
    *,
    is_source_current: bool = False,
) -> Iterator[Ticket]:
    """Allocate the blocks of ``keys`` that this pool lacks, and yield the ticket that lets a peer write them.

    The blocks may hold a value that a client stored by key and has since deleted. Set ``is_source_current`` if this sidecar and
    the peer have synchronized their deletion records. Otherwise a received value is dropped if it is too old to rule out a
    deletion.

    Raises the errors of :meth:`CachePool.open_grant`, such as OutOfBlocksError if the pool has no room.
    """
    store = node.generation.store
    tokens = len(keys) * node.generation.store.layout.block_tokens
    grant = node.open_grant(OpenGrant(request, tokens, tuple(keys), seconds, namespace), counts=False)
    node.lookups.note_write(request, namespace)
    try:
        yield Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)
    finally:
        store.release(decode_owner(request), wanted=True)
        if keys and not grant.cached_tokens and store is node.store_or_none:
            node.gate.check_arrival(keys[0], grant.blocks[0], is_source_current=is_source_current)


async def store_received(node: CachePool, grant: Grant, keys: Sequence[BlockKey]) -> None:
    """Wait for an incoming transfer to complete, and cache its blocks under ``keys``. Raises its error if it fails."""
    blocks = await node.incoming.await_grant(grant.grant, grant.epoch)
    node.generation.store.seal_copies(decode_owner(grant.request), blocks, keys)


def count_missing(node: CachePool, ticket: Ticket) -> int:
    """Return how many blocks of the incoming transfer ``ticket`` are not cached here, so that the peer must send them."""
    return (ticket.grant.tokens - ticket.grant.cached_tokens) // node.generation.store.layout.block_tokens


async def read(
    node: CachePool, channel: grpc.aio.Channel, lender: NodeAddress | str, wanted: ReadBlocks, seconds: float
) -> BlocksRead:
    """Read blocks from the peer ``lender`` and cache them. Nothing is read if the peer has evicted any of them."""
    response, blocks = await request_blocks(node, channel, str(lender), wanted, seconds, Patience.BACKGROUND)
    if response.report is not None:
        node.generation.store.seal_copies(decode_owner(wanted.ticket.grant.request), blocks, wanted.keys)
        node.reads.complete(response.report.path, count_missing(node, wanted.ticket))
    return response


async def fetch_pool_counts(info: NodeInfo) -> PoolCounts:
    """Return the numbers of total, free and cached blocks in a peer's pool, or zeros if it does not respond."""
    with contextlib.suppress(KvferryError):
        async with rpc.connect(info.control) as channel:
            return (await rpc.call(channel, api.GET_STATUS, Empty(), _STATUS_SECONDS, str(info.address))).pool
    return PoolCounts(0, 0, 0, 0)


@restarting("lease renewal")
async def _renew_lease(store: Store, owner: OwnerId) -> None:
    """Keep renewing the lease that protects ``owner``'s blocks from eviction while a peer reads them, until cancelled.

    If this process stalls, the lease may expire during the read. That is safe, because the pool does not reuse an expired lease's
    blocks until the read has ended.
    """
    with contextlib.suppress(ProtocolError):
        while True:
            store.renew(owner, _LEASE_SECONDS)
            await asyncio.sleep(_LEASE_SECONDS / 3)
