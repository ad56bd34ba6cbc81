"""The protocol of device.sock, over which a worker lends its device memory to the sidecar for GPUDirect.

The worker sends :data:`REQUEST` with a dma-buf descriptor. The sidecar responds with :data:`ACCEPTED` or the reason for its
refusal, and keeps the memory registered until the connection closes. A worker that exits therefore frees its device memory.
"""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack
from pathlib import Path

__all__ = ["ACCEPTED", "MAX_RESPONSE_BYTES", "REQUEST", "SOCKET_NAME", "export_to_sidecar"]

SOCKET_NAME = "device.sock"
REQUEST = struct.Struct("<QQI")
"""The session number, the KV cache's offset in the dma-buf, and its number of blocks. Its layout is otherwise the pool's."""
ACCEPTED = b"\0"
MAX_RESPONSE_BYTES = 2048

_REGISTER_SECONDS = 30.0


def export_to_sidecar(socket_dir: Path, session: int, fd: int, offset: int, num_blocks: int) -> socket.socket:
    """Have the sidecar register a dma-buf, and return the connection to keep open. Raises OSError with the reason otherwise."""
    with ExitStack() as stack:
        connection = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        connection.settimeout(_REGISTER_SECONDS)
        connection.connect(str(socket_dir / SOCKET_NAME))
        socket.send_fds(connection, [REQUEST.pack(session, offset, num_blocks)], [fd])
        response = connection.recv(MAX_RESPONSE_BYTES)
        if response != ACCEPTED:
            raise ConnectionRefusedError(response.decode(errors="replace") or "the sidecar closed the connection")
        stack.pop_all()
    return connection
