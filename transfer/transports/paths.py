"""Create the transports that are available to this process."""

from __future__ import annotations

import logging

from kvferry.clock import Clock
from kvferry.errors import InternalError
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Transport
from kvferry.transfer.transports.shm import ShmTransport
from kvferry.transfer.transports.tcp import TcpOptions, TcpTransport
from kvferry.transfer.transports.verbs import RdmaTransport
from kvferry.types import Path

log = logging.getLogger(__name__)

_POOL_REGION = 0


def transports(
    identity: Identity,
    regions: Regions,
    clock: Clock,
    tcp: TcpOptions = TcpOptions(),  # noqa: B008 (immutable)
) -> dict[Path, Transport]:
    """Return the transports for shared memory, TCP and, if it is available, RDMA.

    ``regions`` holds the registered memory, and must outlive the transports. Its region 0 must be the KV pool that
    ``identity.layout`` describes.
    """
    registered = regions.told(Path.TCP)
    if not registered or registered[_POOL_REGION].size < identity.layout.pool_bytes:
        raise InternalError("the pool is not registered", why=f"its layout needs {identity.layout.pool_bytes} bytes")
    available: dict[Path, Transport] = {
        Path.SHM: ShmTransport(identity, regions),
        Path.TCP: TcpTransport(identity, regions, tcp, clock),
    }
    if regions.adapters or regions.adapters.is_following:
        available[Path.RDMA] = RdmaTransport(identity, regions, tcp.streams, clock)
    return available
