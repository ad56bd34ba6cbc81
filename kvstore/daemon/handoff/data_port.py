"""The sidecar's TCP data port, which passes each connection to the pool that its handshake names."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from kvferry.common import open_files
from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.listen_errors import explain_listen_failure
from kvferry.common.listeners import open_listener
from kvferry.common.supervisor import restarting
from kvferry.errors import KvferryError, Reason
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.node import Port, Refusal
from kvferry.transfer.protocol.sockets import FRAME_SECONDS, parse_host_port
from kvferry.transfer.protocol.wire import HEAD_BYTES, PATH_TEST, Hello, StartTls, decode, decode_head

log = logging.getLogger(__name__)

_MAX_PENDING = 1024
_RETRY_SECONDS = 0.05

_Service = Callable[[socket.socket, Callable[[Reason | Refusal], None]], None]
"""A handler for a data-port connection. It is called with the accepted socket, and a callback for reporting a refusal."""


class DataPort:
    """A bound TCP socket. ``listen`` is its actual HOST:PORT, and ``advertised`` is the address for peers."""

    def __init__(self, listen: str, advertise: str) -> None:
        """Start listening. Raises ConfigError if the address is invalid or in use."""
        try:
            host, port = parse_host_port(listen)
            self._socket = open_listener(host, port, _MAX_PENDING, prefers_ipv4=False)
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or str(error)
            raise explain_listen_failure(listen, "--data-listen", why) from error
        warn_if_local_name(host, "--data-listen")
        self._socket.setblocking(False)
        self.bound_host, port = self._socket.getsockname()[:2]
        # The connection handlers of targets other than pools, such as the link prober, by the name that a peer's handshake gives.
        self.services: dict[str, _Service] = {}
        self.listen = f"{listen.rpartition(':')[0]}:{port}"
        name, _, wanted = (advertise or listen).rpartition(":")
        self.advertised = f"{name}:{port if wanted == '0' else wanted}"

    @restarting("the data port")
    async def run(self, list_nodes: Callable[[], Sequence[BasePool]]) -> None:
        """Accept connections until cancelled. ``list_nodes`` returns the sidecar's pools, in order of creation."""
        pending: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                await wait_readable(self._socket)
                try:
                    sock, _ = self._socket.accept()
                except OSError as error:  # The connection was aborted, or no file descriptor is free.
                    log.warning("could not accept connection: %s", error)
                    await asyncio.sleep(_RETRY_SECONDS)
                    continue
                nodes = list_nodes()
                if open_files.is_reserved(sock.fileno() + open_files.count_control_connections()):
                    nodes[0].refusals.add(Port.DATA, Refusal.OPEN_FILES)
                    open_files.refuse(sock)
                elif len(nodes) == 1 and not self.services:
                    _deliver(sock, nodes[0])
                elif len(pending) >= _MAX_PENDING:
                    nodes[0].refusals.add(Port.DATA, Reason.OVERLOADED)
                    sock.close()
                else:
                    pending.add(task := group.create_task(_route(sock, nodes, self.services)))
                    task.add_done_callback(pending.discard)

    def close(self) -> None:
        self._socket.close()


async def _route(sock: socket.socket, nodes: Sequence[BasePool], services: Mapping[str, _Service]) -> None:
    """Peek at a connection's handshake, and pass the connection to the pool or service that it addresses.

    If there is no such target, the first pool that has been set up gets the connection, rejects it and counts the refusal.
    """
    with contextlib.ExitStack() as stack:
        stack.enter_context(sock)
        try:
            async with asyncio.timeout(FRAME_SECONDS):
                await wait_readable(sock)
                # A health check or port scan closes the connection without sending anything.
                if not sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                    return
                head = await _peek(sock, HEAD_BYTES)
                if PATH_TEST.startswith(head):
                    return
                kind, length = decode_head(head)
                frame = decode(kind, (await _peek(sock, HEAD_BYTES + length))[HEAD_BYTES:])
        except KvferryError:
            frame = None
        except OSError:
            nodes[0].refusals.add(Port.DATA, Refusal.INCOMPLETE)
            return
        hello = frame if isinstance(frame, Hello | StartTls) else None
        if hello and hello.target in services:
            services[hello.target](sock, partial(nodes[0].refusals.add, Port.DATA))
        else:
            fallback = next((node for node in nodes if node.state.generation_or_none is not None), nodes[0])
            _deliver(sock, next((node for node in nodes if hello and hello.target == node.address.node), fallback))
        stack.pop_all()


def _deliver(sock: socket.socket, node: BasePool) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(sock)
        if (generation := node.state.generation_or_none) is not None:
            generation.receiver.serve(sock)
            stack.pop_all()


async def _peek(sock: socket.socket, nbytes: int) -> bytes:
    """Return the first ``nbytes`` of the stream without consuming them."""
    await wait_readable(sock)
    while len(data := sock.recv(nbytes, socket.MSG_PEEK | socket.MSG_DONTWAIT)) < nbytes:
        if not data:
            raise ConnectionResetError
        await asyncio.sleep(_RETRY_SECONDS)  # Peeked bytes keep the socket readable, so poll for the rest.
    return data


async def wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)
