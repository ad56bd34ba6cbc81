"""Serves ReadBlocks, FindValues and TakeOver, the RPCs by which sidecars up to release 0.7 exchange blocks, as pulls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass

from kvferry.control import BlocksRead, ReadBlocks, TakeOver
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.handoff.pulls import StorePull
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.peers import can_use
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Fetcher
from kvferry.kvstore.value_batches import FindValues
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc


@dataclass(frozen=True, slots=True)
class ReleasedPulls:
    """The released RPCs of one pool."""

    state: PoolState
    server: ReadServer
    fetcher: Fetcher
    puller: Puller

    def list_handlers(self) -> rpc.Handlers:
        return [(api.READ_BLOCKS, self._read_blocks), (api.FIND_VALUES, self._find_values), (api.TAKE_OVER, self._take_over)]

    async def _read_blocks(self, request: ReadBlocks, call: rpc.Call) -> BlocksRead:
        pull = StorePull(
            rpc.get_timeout(call),
            request.keys,
            request.namespace,
            request.heads,
            is_background=request.background,
            saved_seconds=request.saved_seconds,
            idle_seconds=request.idle_seconds,
        )
        answer = await self.server.serve(pull, request.ticket)
        return BlocksRead(answer.num_found, answer.report)

    async def _find_values(self, request: FindValues, call: rpc.Call) -> tuple[BlockKey, ...]:
        pull = StorePull(rpc.get_timeout(call), (), request.namespace, request.heads, request.max_blocks)
        return (await self.server.serve(pull, None)).keys

    async def _take_over(self, request: TakeOver, _: rpc.Call) -> AsyncIterator[Ticket]:
        """Yield the ticket with which a draining peer writes the blocks that this pool lacks, and return once they are cached.

        A block's content cannot be verified against its key, and here the caller supplies it. So the directory must list the
        caller as draining, with the same model and block size.
        """
        ours = self.state.worker

        def is_leaving(info: NodeInfo) -> bool:
            return info.draining and info.worker is not None and can_use(ours, info.worker)

        source = await self.fetcher.find_source(request.source, is_leaving)
        if source is None:
            raise PeerUnavailableError(
                f"{self.state.address} rejected the migration from {request.source}",
                where=Where(stage=Stage.GRANT, peer=str(self.state.address)),
                why="the directory does not list it as draining with the same model and block size",
            )
        keys, is_current = await self.fetcher.admit(source, request.keys, request.stamp, request.namespace)
        seconds = request.timeout_seconds
        reservation = self.puller.reserve(request.request, keys, seconds, request.namespace, is_source_current=is_current)
        with closing(reservation):
            yield reservation.ticket
            await self.puller.adopt(reservation)
            reservation.seal_prefix()
