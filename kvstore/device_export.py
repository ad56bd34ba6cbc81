"""The protocol of device.sock, over which a worker lends its device memory to the sidecar for GPUDirect.

To lend a cache for sending and receiving::

    worker                                  sidecar
    Description                         →
                                        ←   ACCEPTED with a pidfd of the sidecar
    the dma-bufs, MAX_FDS per message   →
                                        ←   ACCEPTED
    shuts down its side, or exits       →
                                        ←   RELEASED, once its queue pairs and registrations are gone

The sidecar also releases the memory when the worker's session ends. It refuses by sending the reason in place of ACCEPTED.

To lend one dma-buf for sending only, the worker sends :data:`REQUEST` with its descriptor and gets one response.
"""

from __future__ import annotations

import os
import select
import socket
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import accumulate
from pathlib import Path

import msgspec

from kvferry.layout import Layout

SOCKET_NAME = "device.sock"
REQUEST = struct.Struct("<QQI")
"""The message with which a worker lets the sidecar send from one dma-buf.

Its fields are the worker's session number, the KV cache's offset in the dma-buf, and the cache's number of blocks. Apart from
that number, the cache has the layout of the sidecar's pool.
"""
ACCEPTED = b"\0"
RELEASED = b"\1"
MAX_RESPONSE_BYTES = 2048
MAX_DESCRIPTION_BYTES = 192 << 10
MAX_FDS = 253
"""Linux's limit of descriptors per message, SCM_MAX_FD."""

# The limit on the separate memory ranges of a KV cache that peers may write. Their RDMA keys must fit in one message.
_MAX_WRITABLE_PIECES = 2048
_MAX_ADDRESS = 1 << 62
_RESPONSE_SECONDS = 30.0
# The timeout for the sidecar's RDMA registration of a KV cache. It is long, because every RDMA port maps the whole cache.
_REGISTER_SECONDS = 120.0
_OLD_REFUSAL = "the dma-buf request is malformed"
_TOO_OLD = "the sidecar is too old to receive into device memory; upgrade it to this engine's version of kvferry"


class Description(msgspec.Struct, frozen=True):
    """Tells the sidecar where a worker's KV cache lies in several dma-bufs.

    Peers may write all but the last dma-buf, which holds known bytes for testing a transfer path. The sidecar addresses the cache
    as one contiguous pool. A *piece* is a byte range of that pool that lies in one dma-buf.

    Attributes:
        layout: The pool's layout as JSON.
        buffers: The offset and size of the cache's memory in each dma-buf.
        pieces: (offset in the pool, size, index of the buffer, offset in the buffer), in ascending order.
        view: Which view (set of KV cache groups) of the engine's cache this describes. Each view is sent on its own connection.
    """

    session: int
    layout: str
    buffers: list[tuple[int, int]]
    pieces: list[tuple[int, int, int, int]]
    view: int = 0

    def check(self) -> Layout:
        """Validate this description of a KV cache, and return the cache's layout.

        Raises ValueError unless the byte ranges in ``pieces`` cover the cache without gaps or overlaps and lie within their
        dma-bufs.
        """
        layout = Layout.from_json(self.layout)
        buffers = self.buffers
        pieces = self.pieces
        if not all(offset >= 0 and 0 < nbytes <= _MAX_ADDRESS - offset for offset, nbytes in buffers):
            raise ValueError("a dma-buf is empty or has an invalid offset")
        for _, nbytes, index, start in pieces:
            if not (0 <= index < len(buffers) and start >= 0 and 0 < nbytes <= buffers[index][1] - start):
                raise ValueError("a piece of the KV cache is outside its dma-buf")
        edges = [0, *accumulate(nbytes for _, nbytes, _, _ in pieces)]
        if not pieces or edges != [*(offset for offset, _, _, _ in pieces), layout.pool_bytes]:
            raise ValueError(f"the pieces of the KV cache do not tile its {layout.pool_bytes} bytes")
        if (count := sum(index < len(buffers) - 1 for _, _, index, _ in pieces)) > _MAX_WRITABLE_PIECES:
            raise ValueError(f"the KV cache has {count} separate pieces, and at most {_MAX_WRITABLE_PIECES} are supported")
        return layout


def read_description(message: bytes) -> Description:
    """Decode a worker's description of its KV cache. Raises ValueError if the message is malformed."""
    try:
        return msgspec.msgpack.decode(message, type=Description)
    except msgspec.DecodeError as error:
        raise ValueError(f"cannot read the description of the KV cache: {error}") from None


class Loan:
    """Lets the sidecar register a worker's GPU KV cache for RDMA, until the worker recalls it.

    ``fds`` are the cache's dma-buf descriptors, which the caller must still close.

    Raises:
        OSError: The sidecar refuses, does not respond, or is too old.
    """

    def __init__(self, socket_dir: Path, description: Description, fds: Sequence[int]) -> None:
        with ExitStack() as stack:
            try:
                self._connection = connection = stack.enter_context(_connect(socket_dir))
            except FileNotFoundError as error:
                raise ConnectionRefusedError(
                    f"{socket_dir / SOCKET_NAME} is missing: the sidecar has stopped, or {_TOO_OLD}"
                ) from error
            connection.send(msgspec.msgpack.encode(description))
            response, pidfds, _, _ = socket.recv_fds(connection, MAX_RESPONSE_BYTES, 1)
            for fd in pidfds:
                os.set_inheritable(fd, False)
                stack.callback(os.close, fd)
            if response.startswith(_OLD_REFUSAL.encode()):
                raise ConnectionRefusedError(_TOO_OLD)
            _require_accepted(response)
            if not pidfds:
                raise OSError("cannot receive a descriptor from the sidecar; raise the limit of open files")
            (self._pidfd,) = pidfds
            # If the sidecar has refused and closed the connection, the next read returns its reason.
            with suppress(ConnectionError):
                for first in range(0, len(fds), MAX_FDS):
                    socket.send_fds(connection, [ACCEPTED], fds[first : first + MAX_FDS])
            connection.settimeout(_REGISTER_SECONDS)
            _require_accepted(_receive(connection))
            connection.settimeout(None)
            self._resources = stack.pop_all()

    def recall(self) -> None:
        """Ask the sidecar to deregister the worker's GPU memory from its NICs, without waiting until it has."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)

    def wait(self) -> None:
        """Block until the sidecar's NICs can no longer access the memory. A frozen sidecar must first resume or die.

        This returns when the sidecar confirms that it has deregistered the memory. If the connection closes without that
        confirmation, it waits on a pidfd for the sidecar's process to exit. The kernel closes a killed process's files in no
        particular order, so its RDMA queue pairs may still accept writes after its socket has closed. The pidfd becomes readable
        only once all files are closed.
        """
        if _receive(self._connection) != RELEASED:
            exit_poll = select.poll()
            exit_poll.register(self._pidfd, select.POLLIN)
            exit_poll.poll()

    def close(self) -> None:
        self._resources.close()


def export_to_sidecar(socket_dir: Path, session: int, fd: int, offset: int, num_blocks: int) -> socket.socket:
    """Let the sidecar send KV from a dma-buf, and return a connection that must stay open for as long as it may do so.

    Raises OSError with the reason if the sidecar refuses.
    """
    with ExitStack() as stack:
        connection = stack.enter_context(_connect(socket_dir))
        socket.send_fds(connection, [REQUEST.pack(session, offset, num_blocks)], [fd])
        _require_accepted(_receive(connection))
        stack.pop_all()
    return connection


def _connect(socket_dir: Path) -> socket.socket:
    with ExitStack() as stack:
        connection = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        connection.settimeout(_RESPONSE_SECONDS)
        connection.connect(str(socket_dir / SOCKET_NAME))
        stack.pop_all()
    return connection


def _receive(connection: socket.socket) -> bytes:
    try:
        return connection.recv(MAX_RESPONSE_BYTES)
    # The sidecar closed the socket with messages unread. Its last response is still queued, so read again.
    except ConnectionResetError:
        return connection.recv(MAX_RESPONSE_BYTES)


def _require_accepted(response: bytes) -> None:
    if response != ACCEPTED:
        raise ConnectionRefusedError(response.decode(errors="replace") or "the sidecar closed the connection")
