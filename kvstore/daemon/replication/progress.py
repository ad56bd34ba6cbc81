"""Requests blocks from a peer, and waits for as long as they keep arriving.

Reads from one peer queue behind each other, so the progress of any of them counts for all.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from enum import IntEnum

import grpc.aio

from kvferry.control import BlocksRead, ReadBlocks
from kvferry.errors import DeadlineExceededError, OverloadedError, Stage, Where
from kvferry.handoff import Grant
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.tiers.costs import Backlog
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId

MAX_READ_SECONDS = 500.0
"""The deadline of a read that keeps making progress. It ends before the sidecar would close its gRPC channel as idle."""

_BASE_SECONDS = 0.5
# Only whole frames show as progress, and those that a link has in flight may all complete together.
_BYTES_IN_FLIGHT = 16 << 20
_SLOWEST_BYTES_PER_SECOND = 20e6
_POLL_SECONDS = 0.1


class Patience(IntEnum):
    """How long a read may go without progress, relative to one whose engine can compute the blocks instead."""

    ENGINE = 1
    CLIENT = 5
    BACKGROUND = 20

    def compute_timeout(self, nbytes: int = 0) -> float:
        """Return the seconds that a peer has to respond with ``nbytes``."""
        return self * (_BASE_SECONDS + nbytes / _SLOWEST_BYTES_PER_SECOND)


async def request_blocks(
    node: CachePool, channel: grpc.aio.Channel, peer: str, wanted: ReadBlocks, seconds: float, patience: Patience
) -> tuple[BlocksRead, tuple[BlockId, ...]]:
    """Return a peer's response and the blocks of the ticket, or no blocks if it has sent nothing.

    Raises DeadlineExceededError after ``seconds`` or once the peer makes no progress, and KvferryError if the transfer fails.
    """
    grant = wanted.ticket.grant
    wanted = replace(wanted, idle_seconds=patience.compute_timeout())
    async with _require_progress(node, peer, grant, patience):
        response = None
        while response is None:
            try:
                response = await rpc.call(channel, api.READ_BLOCKS, wanted, seconds, peer)
            except OverloadedError:  # The peer has sent nothing, so the ticket is still valid.
                if patience is not Patience.CLIENT:
                    raise
                await asyncio.sleep(_POLL_SECONDS)
        if response.report is None:
            return response, ()
        return response, await node.incoming.await_grant(grant.grant, grant.epoch)


@asynccontextmanager
async def _require_progress(node: CachePool, peer: str, grant: Grant, patience: Patience) -> AsyncIterator[None]:
    """Interrupt this context with DeadlineExceededError once nothing arrives from ``peer``."""
    loop = asyncio.get_running_loop()
    store = node.generation.store
    layout = store.layout
    nbytes = layout.blocks_for(grant.tokens - grant.cached_tokens) * layout.block_bytes
    max_unseen_bytes = max(_BYTES_IN_FLIGHT, layout.block_bytes)
    backlog = node.backlogs.setdefault(peer, Backlog())
    num_missing = store.count_missing(grant.grant)
    num_arrivals = backlog.num_arrivals
    idle_seconds = 0.0
    timer: asyncio.TimerHandle

    def note_arrivals() -> None:
        nonlocal num_missing
        before = num_missing
        num_missing = store.count_missing(grant.grant)
        backlog.num_arrivals += num_missing != before

    def poll() -> None:
        nonlocal timer, num_arrivals, idle_seconds
        note_arrivals()
        # Polls are counted instead of timed, so that a pause of this process is not blamed on the peer.
        idle_seconds = idle_seconds + _POLL_SECONDS if num_arrivals == backlog.num_arrivals else 0.0
        num_arrivals = backlog.num_arrivals
        if idle_seconds < patience.compute_timeout(min(backlog.nbytes, max_unseen_bytes)):
            timer = loop.call_later(_POLL_SECONDS, poll)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_later(_POLL_SECONDS, poll)
    backlog.nbytes += nbytes
    try:
        async with asyncio.timeout(None) as timeout:
            yield
        note_arrivals()
    except TimeoutError:
        where = Where(stage=Stage.HANDOFF, peer=peer)
        raise DeadlineExceededError(
            "the read has stalled", where=where, why=f"nothing arrived for {idle_seconds:.1f} s"
        ) from None
    finally:
        timer.cancel()
        backlog.nbytes -= nbytes
