"""Serves the RPCs with which engine ranks of earlier releases receive KV and call their peers.

A current rank uses its channel to the sidecar instead. The functions that take ``self`` were methods, and remain so by alias.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from kvferry._released.sidecar_methods import counting, is_quarantined, layers_in
from kvferry.control import Receive
from kvferry.errors import KvferryError, ProtocolError, StaleGrantError
from kvferry.handoff import Grant, Ticket
from kvferry.kvstore.daemon.handoff.peers import Peers
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.transfers.incoming import IncomingTransfers
from kvferry.proto.codec import api, rpc
from kvferry.types import Epoch, GrantId, decode_owner

_DEFAULT_SECONDS = 30.0


def list_transfer_handlers(node: BasePool) -> rpc.Handlers:
    return [
        (api.RECEIVE, partial(_receive, node)),
        (api.AWAIT_LAYERS, lambda request, _: follow_layers(node.incoming, request.grant, request.epoch)),
    ]


def list_relays(peers: Peers) -> rpc.Handlers:
    """Return the handlers that pass a rank's call on to the sidecar that its route names."""
    methods: list[rpc.Rpc[Any, Any]] = [api.HAND_OVER, api.PULL, api.DECLINE, api.RENEW, api.AWAIT_PROMPT]
    return [(method, partial(_relay, peers, method)) for method in methods]


async def await_quiescence(self: IncomingTransfers, grant: Grant) -> None:
    """Wait for an incoming transfer to complete. If it fails, raise its error only once no write can reach its blocks."""
    try:
        await self.await_grant(grant.grant, grant.epoch)
    except KvferryError:
        store = self.get_store()
        owner = decode_owner(grant.request)
        await self.wait_for(grant.grant, lambda: None if is_quarantined(store, owner) else True)
        raise


async def follow_layers(self: IncomingTransfers, grant: GrantId, epoch: Epoch) -> AsyncIterator[int]:
    """Yield how many leading layers of an incoming transfer have arrived, until all have or the transfer has ended."""
    store = self.get_store()
    known = 0

    def poll() -> int | None:
        layers = layers_in(store, grant, epoch)
        return layers if layers > known else None

    with counting(store, grant), contextlib.suppress(StaleGrantError):
        while (known := await self.wait_for(grant, poll)) < store.layout.layers:
            yield known


async def _receive(node: BasePool, request: Receive, _: rpc.Call) -> AsyncIterator[Ticket]:
    """Serve the streaming RPC with which an engine receives KV into blocks that it has allocated.

    The only message is a ticket, which gives the sender this sidecar's address and permission to write the blocks. The stream
    ends when all KV has arrived, or when the blocks can no longer be written.
    """
    grant = node.holds.receive(request)
    store = node.state.generation.store
    owner = decode_owner(request.request)
    try:
        yield Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)
        await await_quiescence(node.incoming, grant)
    except BaseException:
        store.release(owner)
        raise
    # The engine learns that its KV has arrived when this RPC stream ends, so end the stream first and release the sidecar's
    # reservation of the blocks afterwards. call_soon still runs the release before the engine's next RPC.
    asyncio.get_running_loop().call_soon(store.release, owner)


async def _relay(peers: Peers, method: rpc.Rpc[Any, Any], request: object, call: rpc.Call) -> object:
    if not call.route:
        raise ProtocolError(f"{method.method} cannot be relayed", why="the call has no route")
    return await peers.call_rpc(call.route, method, request, rpc.get_timeout(call, _DEFAULT_SECONDS))
