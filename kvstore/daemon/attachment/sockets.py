"""A pool's private socket directory, and the sockets in it that pass descriptors between the sidecar and its worker."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import socket
import stat
import struct
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from kvferry.common.supervisor import restarting
from kvferry.errors import ConfigError, ProtocolError
from kvferry.kvstore import device_export
from kvferry.kvstore.arena import Arena, send_arena
from kvferry.kvstore.daemon.attachment.device_loan import serve_loan
from kvferry.kvstore.daemon.blocks.mappings import Mappings
from kvferry.kvstore.daemon.handoff.data_port import DataPort, wait_readable
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.memory import PoolMemory
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.progress import PROGRESS_FILE
from kvferry.transfer.exchange import channel
from kvferry.transfer.exchange.marks import Marks

_MAX_PATH_BYTES = 107  # Linux's limit for a Unix socket path, in bytes.
_PRIVATE = 0o700

log = logging.getLogger(__name__)

_PEER_CREDENTIALS = struct.Struct("3i")  # SO_PEERCRED returns the peer's pid, uid and gid.
_SEND_SECONDS = 1.0
_HELLO_SECONDS = 5.0
_PAUSE_SECONDS = 0.2


class SocketDir:
    """A locked socket directory. Because of the lock, any socket found on opening is stale.

    Attributes:
        control: The gRPC socket for the worker.
        memory: The socket that passes the pool's shared memory (the arena) to the worker.
        device: The socket on which the worker passes device memory for GPUDirect.
        data: The data-plane socket for peers on this host.
        offers: The socket on which an engine rank connects to exchange hand-off control messages with the sidecar.
        engine: The socket on which an engine rank serves hand-off requests. The engine creates and removes it.
    """

    def __init__(self, path: Path) -> None:
        """Open the directory. Raises ConfigError if it is unusable or another sidecar has locked it."""
        self.path = path.absolute()
        self.control = self.path / "control.sock"
        self.memory = self.path / "memory.sock"
        self.device = self.path / device_export.SOCKET_NAME
        self.data = self.path / "data.sock"
        self.offers = self.path / channel.SOCKET_NAME
        self.engine = self.path / "engine.sock"
        self._require_short_names()
        try:
            self.path.mkdir(mode=_PRIVATE, parents=True, exist_ok=True)
            self._lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            hint = "Choose another --socket-dir that the sidecar's user owns or can create."
            raise ConfigError(f"--socket-dir {path} cannot be used", why=error.strerror or str(error), hint=hint) from error
        try:
            self._require_private()
            self._take_lock()
            self._remove_sockets()
        except ConfigError:
            os.close(self._lock)
            raise

    def close(self) -> None:
        """Remove the sockets and release the lock."""
        self._remove_sockets()
        (self.path / PROGRESS_FILE).unlink(missing_ok=True)
        os.close(self._lock)

    def _require_short_names(self) -> None:
        length = len(os.fsencode(self.control))
        if length > _MAX_PATH_BYTES:
            raise ConfigError(
                f"--socket-dir {self.path} is too long",
                why=f"{self.control} has {length} bytes, but a Unix socket path can have at most {_MAX_PATH_BYTES}",
                hint="Choose a shorter directory.",
            )

    def _require_private(self) -> None:
        status = os.fstat(self._lock)
        if status.st_uid != os.getuid() or status.st_mode & 0o077:
            raise ConfigError(
                f"--socket-dir {self.path} is accessible to other users",
                why=f"its mode is {stat.S_IMODE(status.st_mode):04o} and its owner is user {status.st_uid}",
                hint=f"Choose another --socket-dir, or make the sidecar's user its owner and run: chmod 700 {self.path}",
            )

    def _take_lock(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(
                f"another sidecar is running in {self.path}", hint="Stop it, or choose another --socket-dir."
            ) from error

    def _remove_sockets(self) -> None:
        for path in (self.control, self.memory, self.device, self.data, self.offers):
            if path.is_socket():
                path.unlink()
            elif path.exists():
                raise ConfigError(
                    f"cannot create the socket {path}", why="another kind of file exists there", hint="Move it elsewhere."
                )


class _Listener:
    """A listening Unix socket that serves one connection at a time by default.

    It listens as soon as it is constructed, so early clients wait in the backlog until serving starts.
    """

    def __init__(self, path: Path, kind: socket.SocketKind) -> None:
        self._name = path.name
        self._socket = socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK)
        self._socket.bind(str(path))
        self._socket.listen(socket.SOMAXCONN)

    def close(self) -> None:
        self._socket.close()

    @restarting("the engine's sockets")
    async def _accept_all(self, serve: Callable[[socket.socket], Awaitable[None]], *, is_concurrent: bool = False) -> None:
        async def handle(client: socket.socket) -> None:
            try:
                with client:
                    await serve(client)
            except Exception as error:  # noqa: BLE001 - no worker may end the sidecar
                await self._pause(error)

        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    client, _ = await asyncio.get_running_loop().sock_accept(self._socket)
                except OSError as error:
                    await self._pause(error)
                    continue
                if is_concurrent:
                    tasks.create_task(handle(client))
                else:
                    await handle(client)

    async def _pause(self, error: Exception) -> None:
        log.warning("a connection to %s failed: %s", self._name, error)
        await asyncio.sleep(_PAUSE_SECONDS)


class MemorySocket(_Listener):
    """Serves memory.sock, which passes a worker the file descriptor of the pool's shared memory.

    Only processes of the sidecar's own user and of root are served.
    """

    def __init__(self, path: Path, arena: Arena) -> None:
        super().__init__(path, socket.SOCK_STREAM)
        self.arena = arena

    async def run(self, state: PoolState, mappings: Mappings | None = None) -> None:
        """Serve connections until cancelled. They are closed without a response while no worker is attached."""
        await self._accept_all(partial(self._respond, state, mappings))

    async def _respond(self, state: PoolState, mappings: Mappings | None, client: socket.socket) -> None:
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
        # Accept root as well as the sidecar's own user, because the engines' container images run as root.
        if uid not in (os.getuid(), 0):
            log.warning("refused the arena to process %d of user %d; run the engine as this user or as root", pid, uid)
            return
        session = state.session_or_none
        if session is None:
            log.info("process %d requested the arena while no worker was attached", pid)
            return
        client.settimeout(_SEND_SECONDS)
        with mappings.open(self.arena) if mappings else nullcontext(self.arena.fd) as fd:
            try:
                # Sending on the event loop is safe, because this 24-byte message never blocks on a new socket.
                send_arena(client, self.arena, session.number, fd)
            except OSError as error:
                log.info("process %d disconnected before receiving the arena: %s", pid, error)


class DeviceSocket(_Listener):
    """Serves device.sock, on which the attached worker lends its device memory for GPUDirect."""

    def __init__(self, path: Path, node: BasePool, memory: PoolMemory, data_port: DataPort) -> None:
        super().__init__(path, socket.SOCK_SEQPACKET)
        self._serve = partial(serve_loan, node, memory, data_port, turns=WeakValueDictionary())

    async def run(self) -> None:
        """Serve connections until cancelled."""
        await self._accept_all(self._serve, is_concurrent=True)


class OfferSocket(_Listener):
    """Serves offers.sock, to which an engine rank connects to exchange hand-off control messages with the sidecar."""

    def __init__(self, path: Path, pool: BasePool) -> None:
        super().__init__(path, socket.SOCK_STREAM)
        self._pool = pool

    async def run(self, serve: Callable[[BasePool, socket.socket, Marks, int], None]) -> None:
        """Accept connections from engine ranks until cancelled.

        The callback ``serve`` takes ownership of each socket, and of a shared-memory file that the rank sends over it. In that
        file, the rank marks KV that the sidecar must no longer send to peers.
        """
        await self._accept_all(partial(self._greet, serve))

    async def _greet(self, serve: Callable[[BasePool, socket.socket, Marks, int], None], client: socket.socket) -> None:
        async with asyncio.timeout(_HELLO_SECONDS):
            await wait_readable(client)
        hello, fd = channel.read_hello(client)
        with ExitStack() as on_failure:
            on_failure.callback(os.close, fd)
            if hello.attachment != self._pool.state.session.number:
                raise ProtocolError("the channel does not belong to the attached worker")
            serve(self._pool, on_failure.enter_context(client.dup()), Marks(fd), hello.max_staged)
            on_failure.pop_all()
