"""The AttachmentService methods for clients that copy finished blocks into and out of a pool.

Unlike Acquire and Seal, they do not feed the cost model. A copy would look like a very fast prefill and disable peer reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from kvferry.control import Acquire, Acquired, Empty, Lease, ReadBlocks, Seal
from kvferry.kvstore.daemon.pools.node import Node
from kvferry.kvstore.daemon.replication.copying import count_missing, receiving, store_received
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import BlockId, RequestId, request_of

__all__ = ["ClientService"]

_MAX_PULL_SECONDS = 15.0  # Longer than a source allows for one read.


class ClientService:
    """Serves Lease, Reserve and Commit. Lease dials the source that its caller names, so serve it only on private sockets."""

    def __init__(self, node: Node, restorer: Restorer, channels: Channels) -> None:
        self._node = node
        self._restorer = restorer
        self._channels = channels

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [(api.LEASE, self.lease), (api.RESERVE, self.reserve), (api.COMMIT, self.commit)]

    async def lease(self, request: Lease, _: rpc.Call) -> tuple[BlockId, ...]:
        node = self._node
        node.require_allocator(engine=False)
        wanted = Acquire(request.owner, request.keys, len(request.keys), request.namespace)
        if request.source:
            await self._pull(request, _MAX_PULL_SECONDS)
        held = await self._restorer.acquire(wanted, hits_only=True)
        # The statistics are recorded after the response, while the client copies.
        asyncio.get_running_loop().call_soon(node.lookups.answered, request.owner, request.namespace, request.keys)
        return held.blocks

    async def reserve(self, request: Acquire, _: rpc.Call) -> Acquired:
        self._node.require_allocator(engine=False)
        self._node.links.salt = request.key_salt
        return self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)

    async def commit(self, request: Seal, _: rpc.Call) -> Empty:
        store = self._node.generation.store
        store.seal(request.owner, request.blocks, request.keys)
        # This runs after the response, while the client prepares its next call.
        asyncio.get_running_loop().call_soon(self._node.pushes.release, request.owner, self._node.generation)
        return Empty()

    async def _pull(self, request: Lease, seconds: float) -> None:
        """Read and cache the missing blocks, if the source has all of them."""
        node = self._node
        name = RequestId(f"pull-{request_of(request.owner)}")
        with receiving(node, name, request.keys, seconds, request.namespace) as ticket:
            if not (num_missing := count_missing(node, ticket)):
                return
            wanted = ReadBlocks(ticket, request.keys, background=True, namespace=request.namespace)
            await self._channels.close_idle(())
            response = await rpc.call(self._channels.to(request.source), api.READ_BLOCKS, wanted, seconds, request.source)
            if response.report is not None:
                await store_received(node, ticket.grant, request.keys)
                node.reads.complete(response.report.path, num_missing)
