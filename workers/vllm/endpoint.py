"""Carries one rank's ConnectorService calls, normally through its sidecar.

The rank listens on TCP and calls peers itself only if ``listen`` is set or its sidecar cannot relay, as in version 0.1.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

import grpc.aio

from kvferry import security
from kvferry.clock import SystemClock
from kvferry.control import OpenRank, RankPools
from kvferry.errors import ConfigError, ProtocolError
from kvferry.kvstore.socket_paths import allow_sidecar, resolve_socket_dir
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.workers.attachment import request_pool
from kvferry.workers.vllm.settings import Settings

__all__ = ["ConnectorEndpoint", "localize_listen"]

Q = TypeVar("Q")
A = TypeVar("A")

# Idle time after which a peer's channel is closed. It is longer than any call.
_IDLE_SECONDS = 600.0


class ConnectorEndpoint:
    """Serves ``services`` and calls peers. Run its coroutines on the transfer agent's event loop.

    Attributes:
        address: The HOST:PORT at which peers reach this rank. Empty until it is known.
        is_direct: Whether that is the rank's own listener.
        pool_dir: The socket directory of the rank's transfer pool, once it is known.
        store_dir: The socket directory of the rank's store pool, if its sidecar has one.
    """

    def __init__(
        self, settings: Settings, rank: OpenRank, services: Sequence[Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]]
    ) -> None:
        self.address = ""
        self.is_direct = False
        self.pool_dir: Path | None = None
        self.store_dir: Path | None = None
        self._settings = settings
        self._rank = rank
        self._services = services
        self._servers: dict[str, grpc.aio.Server] = {}
        self._peers = Channels(SystemClock(), _IDLE_SECONDS)
        self._sidecar = f"unix:{settings.socket_dir and resolve_socket_dir(settings.socket_dir)}/control.sock"

    async def start(self) -> None:
        """Open the TCP listener if the settings need one. Raises ConfigError if its address or certificate is unusable."""
        security.configure(self._settings.mtls_dir, security.PeerRole.SIDECAR)
        if self._settings.socket_dir is None or self._settings.has_listener:
            await self._listen_directly()

    async def open_pools(self, socket_dir: Path) -> Path:
        """Register this rank with the sidecar, and return the socket directory of its transfer pool."""
        try:
            pools = await request_pool(socket_dir, api.OPEN_RANK, self._rank)
        except ProtocolError as error:
            if self._rank.local_rank:
                hint = "Upgrade it, or run one daemon per rank and put {rank} in socket_dir."
                raise ConfigError(f"the daemon at {socket_dir} serves only one rank", why=error.why, hint=hint) from error
            pools = RankPools("", "", "")
        else:
            engine_socket = socket_dir / pools.transfer / "engine.sock"
            await self._listen(f"unix:{engine_socket}")
            allow_sidecar(engine_socket)
        self.store_dir = socket_dir / pools.store if pools.store else None
        if not self.is_direct:
            self.address = pools.connector
            if not pools.connector:
                await self._listen_directly()
        self.pool_dir = socket_dir / pools.transfer
        return self.pool_dir

    async def call(self, address: str, method: rpc.Rpc[Q, A], request: Q, seconds: float, *, has_sidecar: bool) -> A:
        """Call a prefill instance. Without a sidecar the call is direct, so that the peer can still be told to release its KV."""
        await self._peers.close_idle(())
        target = rpc.with_route(self._sidecar, address) if has_sidecar and not self.is_direct else address
        return await rpc.call(self._peers.to(target), method, request, seconds, f"engine at {address}")

    async def close(self) -> None:
        await self._peers.close()
        for server in self._servers.values():
            await server.stop(0)

    async def _listen_directly(self) -> None:
        self.address, self.is_direct = await self._listen(self._settings.listen), True

    async def _listen(self, address: str) -> str:
        """Serve on ``address``, replacing an earlier server whose socket may have been deleted. Return the bound target."""
        if (previous := self._servers.pop(address, None)) is not None:
            await previous.stop(0)
        server = self._servers[address] = await rpc.new_server(self._services, is_local=address.startswith("unix:"))
        target = rpc.bind(server, address)
        await server.start()
        return target


def localize_listen(listen: str, *, is_first: bool) -> str:
    """Return the ``listen`` address for this host, because all hosts of an engine may share one configuration.

    If a rank other than the first cannot bind the configured host, it uses the address by which vLLM knows its own.
    """
    host, _, port = listen.rpartition(":")
    if is_first or not port.isdecimal() or _can_bind(host.strip("[]")):
        return listen
    from vllm.utils.network_utils import get_ip, join_host_port

    return str(join_host_port(get_ip(), int(port)))


def _can_bind(host: str) -> bool:
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True
