"""The verbs device that suites of all paths run over too, where this machine has one. `make test-rdma` finds one."""

from __future__ import annotations

from ipaddress import IPv4Address

from kvferry.transfer.verbs.device import Port, discover
from kvferry.types import Path

PORTS: tuple[Port, ...] = tuple(port for port in discover() if port.active and not port.iwarp)
_ADDRESSES = sorted(gid.address for port in PORTS for gid in port.gids if isinstance(gid.address, IPv4Address))

ADDRESS = str(_ADDRESSES[-1]) if _ADDRESSES else "127.0.0.1"
"""Of this machine; a port is reached by it."""

RDMA = (Path.RDMA,) if _ADDRESSES else ()

FAR_HOST = ""
"""NAMESPACE=ADDRESS: where the peers of transports by RDMA are, if not here. Set by ``--far-host``."""
