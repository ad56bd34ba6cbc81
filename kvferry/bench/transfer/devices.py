"""Selects the two local RDMA ports between which the benchmark transfers pages."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import socket
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from kvferry.config import PathPolicy
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.adapters import allowed_ports
from kvferry.transfer.verbs.device import Gid, GidKind, Port
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.types import Path


@dataclass(frozen=True, slots=True)
class RdmaPort:
    """An RDMA port and the source GID that it uses to reach the other port."""

    port: Port
    gid: Gid

    @property
    def host(self) -> str:
        """The local IP address for the TCP connections that set up this port's queue pairs."""
        return "127.0.0.1" if self.gid.kind is GidKind.INFINIBAND else str(self.gid.address)

    def listen(self) -> socket.socket:
        """Return a socket that listens on a free TCP port of :attr:`host`."""
        return socket.create_server((self.host, 0), family=socket.AF_INET6 if ":" in self.host else socket.AF_INET)


def find_ports(path: Path, names: Sequence[str], settings: RdmaSettings = DEFAULT_RDMA) -> tuple[RdmaPort, ...]:
    """Return the initiator's and the target's port for the rdma path, or () for other paths. Raises if RDMA is unavailable."""
    if path is not Path.RDMA:
        return ()
    probe = np.zeros(mmap.PAGESIZE, np.uint8)
    return choose_ports(allowed_ports(PathPolicy((path,)), probe, settings), names)


def choose_ports(ports: Sequence[Port], names: Sequence[str]) -> tuple[RdmaPort, RdmaPort]:
    """Choose the initiator's and the target's port.

    Uses the devices in ``names`` if given, otherwise two ports on one subnet, otherwise a single port in loopback.
    Faster ports come first.

    Raises:
        ConfigError: No suitable pair of ports exists.
    """
    if names:
        named = [next((port for port in ports if port.device == name), None) for name in names]
        if len(named) != 2:
            raise ConfigError(f"--devices needs two device names, got {','.join(names)}", hint="Write INITIATOR,TARGET.")
        pairs = [(a, b) for a, b in [named] if a and b]
    else:
        pairs = [*itertools.permutations(ports, 2), *((port, port) for port in ports)]
        pairs.sort(key=lambda pair: -min(port.gbps for port in pair))
    for one, other in pairs:
        ends = _match_gids(one, other)
        if ends is not None and (names or _share_subnet(*ends)):
            return ends
    raise ConfigError(
        f"the RDMA devices {' and '.join(names) or 'of this machine'} cannot reach each other",
        why=f"usable ports: {', '.join(map(str, ports)) or 'none'}",
        hint="Run `kvferry doctor` to list devices, ports and suggested fixes.",
    )


def _match_gids(one: Port, other: Port) -> tuple[RdmaPort, RdmaPort] | None:
    if one.link_layer is not other.link_layer:
        return None
    for gid in sorted(other.gids, key=lambda gid: not gid.is_local):
        if gid.kind is not GidKind.INFINIBAND and gid.address.is_link_local:
            continue  # Connecting to a link-local address would require an interface name.
        with contextlib.suppress(ConfigError):
            local_gid = choose_gid(one, gid.address)
            return RdmaPort(one, local_gid), RdmaPort(other, choose_gid(other, local_gid.address))
    return None


def _share_subnet(one: RdmaPort, other: RdmaPort) -> bool:
    return one.gid.kind is GidKind.INFINIBAND or other.gid.address in one.gid.network
