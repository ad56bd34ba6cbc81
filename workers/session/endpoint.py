"""Registers a rank with its sidecar, and serves the sidecar's calls to that rank."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import grpc.aio

from kvferry.clock import SystemClock
from kvferry.control import OpenRank, RankPools
from kvferry.kvstore.socket_paths import allow_sidecar
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.workers.attachment import request_pool

Q = TypeVar("Q")
A = TypeVar("A")
Services = Sequence[rpc.Handlers]

# A gRPC channel to a peer is closed after this long without use, which is longer than any hand-off may last.
_IDLE_SECONDS = 7200.0


class RankEndpoint:
    """One rank's gRPC endpoint: serves the RPCs in ``services`` to its sidecar, and calls other sidecars. Event loop only."""

    def __init__(self, rank: OpenRank, services: Services) -> None:
        self._rank = rank
        self._services = services
        self._servers: dict[str, grpc.aio.Server] = {}
        self._peers = Channels(SystemClock(), _IDLE_SECONDS)

    async def register(self, socket_dir: Path) -> RankPools:
        """Have the sidecar create this rank's memory pools, and start the gRPC server that answers the sidecar."""
        pools = await request_pool(socket_dir, api.OPEN_RANK, self._rank)
        socket = socket_dir / pools.transfer / "engine.sock"
        await self._listen(f"unix:{socket}")
        allow_sidecar(socket)
        return pools

    async def call(self, address: str, method: rpc.Rpc[Q, A], request: Q, seconds: float) -> A:
        """Call another engine's sidecar at HOST:PORT."""
        await self._peers.close_idle(())
        use_local_credentials(PeerRole.SIDECAR, may_be_alone=True)
        return await rpc.call(self._peers.to(address), method, request, seconds, f"engine at {address}")

    async def close(self, seconds: float = 0.0) -> None:
        """Close all connections, after giving incoming calls ``seconds`` to end. The rank can register again."""
        peers = self._peers
        self._peers = Channels(SystemClock(), _IDLE_SECONDS)
        await peers.close()
        for server in self._servers.values():
            await rpc.stop(server, seconds)

    async def _listen(self, address: str) -> None:
        """Serve on ``address``, replacing an earlier server whose socket may have been deleted."""
        if (previous := self._servers.pop(address, None)) is not None:
            await rpc.stop(previous, 0)
        server = self._servers[address] = await rpc.new_server(self._services, is_local=True)
        rpc.bind(server, address)
        await server.start()
