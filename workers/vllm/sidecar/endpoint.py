"""Sends and serves one vLLM rank's RPCs for KV hand-offs. Normally the rank's sidecar relays them.

The rank listens on TCP and calls its peers itself only if the connector setting ``listen`` is set, or if the sidecar cannot relay
RPCs, as in kvferry 0.1.
"""

from __future__ import annotations

from pathlib import Path

from kvferry.control import OpenRank, RankPools
from kvferry.errors import ConfigError, ProtocolError
from kvferry.security.members import configure_member
from kvferry.workers.session.endpoint import RankEndpoint, Services
from kvferry.workers.vllm.settings import Settings

__all__ = ["ConnectorEndpoint"]


class ConnectorEndpoint(RankEndpoint):
    """Serves a rank's hand-off RPCs and calls its peers. Run its coroutines on the rank's event loop.

    Attributes:
        address: The HOST:PORT at which peers reach this rank. Empty until it is known.
        is_direct: Whether ``address`` is the rank's own TCP listener instead of its sidecar's.
        pool_dir: The socket directory of the sidecar's block pool for this rank's hand-offs, once it is known.
        store_dir: The socket directory of the rank's store pool, if its sidecar has one.
        is_store_shared: Whether the sidecar has granted the rank's request to share one store pool with other ranks.
    """

    def __init__(self, settings: Settings, rank: OpenRank, services: Services) -> None:
        super().__init__(rank, services)
        self.address = ""
        self.is_direct = False
        self.pool_dir: Path | None = None
        self.store_dir: Path | None = None
        self.is_store_shared = False
        self._settings = settings

    async def start(self) -> None:
        """Open the TCP listener if the settings need one. Raises ConfigError if its address or certificate is unusable."""
        await configure_member(self._settings.mtls_dir)
        if self._settings.socket_dir is None or self._settings.has_listener:
            await self._listen_directly()

    async def open_pools(self, socket_dir: Path) -> Path:
        """Register this rank with the sidecar, and return the socket directory of the block pool for its KV hand-offs."""
        try:
            pools = await self.register(socket_dir)
        except ProtocolError as error:
            if self._rank.local_rank:
                hint = "Upgrade it, or run one sidecar per rank and put {rank} in socket_dir."
                raise ConfigError(f"the sidecar at {socket_dir} serves only one rank", why=error.why, hint=hint) from error
            pools = RankPools("", "", "")
        self.is_store_shared = pools.is_store_shared
        self.store_dir = socket_dir / pools.store if pools.store else None
        if not self.is_direct:
            self.address = pools.connector
            if not pools.connector:
                await self._listen_directly()
        self.pool_dir = socket_dir / pools.transfer
        return self.pool_dir

    async def _listen_directly(self) -> None:
        self.address = await self._listen(self._settings.listen)
        self.is_direct = True
