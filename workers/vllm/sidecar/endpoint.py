"""Registers one vLLM rank with its sidecar, and remembers the pools and the address that it got."""

from __future__ import annotations

import logging
from pathlib import Path

from kvferry.control import OpenRank
from kvferry.workers.session.endpoint import RankEndpoint, Services

log = logging.getLogger(__name__)


class ConnectorEndpoint(RankEndpoint):
    """A vLLM rank's registration with its sidecar. Run its coroutines on the rank's event loop.

    Attributes:
        address: The HOST:PORT at which peers reach this rank. Empty until it is known.
        pool_dir: The socket directory of the sidecar's block pool for this rank's hand-offs, once it is known.
        store_dir: The socket directory of the rank's store pool, if its sidecar has one.
        is_store_shared: Whether the sidecar has granted the rank's request to share one store pool with other ranks.
    """

    def __init__(self, rank: OpenRank, services: Services) -> None:
        super().__init__(rank, services)
        self.address = ""
        self.pool_dir: Path | None = None
        self.store_dir: Path | None = None
        self.is_store_shared = False

    async def open_pools(self, socket_dir: Path) -> Path:
        """Register this rank with the sidecar, and return the socket directory of the block pool for its KV hand-offs."""
        pools = await self.register(socket_dir)
        self.is_store_shared = pools.is_store_shared
        self.store_dir = socket_dir / pools.store if pools.store else None
        self.address = pools.connector
        if not self.address:
            log.warning("no decode instance can fetch this engine's KV, because its sidecar's --listen is not HOST:PORT")
        self.pool_dir = socket_dir / pools.transfer
        return self.pool_dir
