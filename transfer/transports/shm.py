"""Shared-memory transport for peers on the same host.

Commands go through a shared ring, and the target copies the data. The handshake passes the ring and
the initiator's regions as file descriptors. A region without a descriptor is read with process_vm_readv, if permitted.
"""

from __future__ import annotations

import secrets
import socket
import struct

from kvferry.errors import ProtocolError, Stage, Where
from kvferry.handoff import DataEndpoint
from kvferry.transfer import native
from kvferry.transfer.protocol.sockets import close_all
from kvferry.transfer.protocol.wire import Hello, RegionKind
from kvferry.transfer.send.connect import dial, greet, placed
from kvferry.transfer.transports.native_link import NativeLink, NativeTransport
from kvferry.types import NodeAddress, Path

__all__ = ["ShmTransport", "peer_process"]

_CREDENTIALS = struct.Struct("3i")
_SLOW_PATH_REASONS = {
    RegionKind.MEMFD: "",
    RegionKind.FILE: "pages read through a file",
    RegionKind.PROCESS: "pages read by process_vm_readv",
}


class ShmTransport(NativeTransport):
    path = Path.SHM

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> NativeLink:
        advertised = self._regions.told(Path.SHM)
        hello = Hello(self._identity, Path.SHM, secrets.token_hex(8), 0, advertised)
        with dial(endpoint, target, Path.SHM, seconds) as sock:
            ring = native.create_ring()
            try:
                greet(sock, hello, [*ring, *self._regions.descriptors()], target, seconds)
                raw_link = self._regions.endpoint.connect_shm(sock.fileno(), *ring)
            except ProtocolError as error:
                raise placed(error, Where(stage=Stage.CONNECT, peer=str(target), path=Path.SHM)) from None
            finally:
                close_all(ring)
        reasons = sorted({_SLOW_PATH_REASONS[region.kind] for region in advertised if region.size})
        link = NativeLink(raw_link, ", ".join(filter(None, reasons)))
        self._links.add(link)
        return link


def peer_process(sock: socket.socket) -> int:
    """Return the PID of a Unix socket's peer, from SO_PEERCRED."""
    pid, _, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return int(pid)
