"""Serves memory.sock, which passes the arena and doorbell descriptors to processes of the daemon's own user and of root."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
from collections.abc import Callable
from pathlib import Path

from kvferry.kvstore.arena import Arena, send_arena

__all__ = ["AttachedDoorbell", "MemorySocket"]

log = logging.getLogger(__name__)

_PEER_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
_SEND_SECONDS = 1.0
_PAUSE_SECONDS = 1.0


AttachedDoorbell = Callable[[], tuple[int, tuple[int, int]] | None]
"""Returns the session number and its doorbell's descriptors, or None if no worker is attached."""


class MemorySocket:
    """The listening socket. Connections queue from construction on, and :meth:`run` serves them."""

    def __init__(self, path: Path, arena: Arena) -> None:
        self.arena = arena
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._listener.bind(str(path))
        self._listener.listen()

    async def run(self, doorbell: AttachedDoorbell) -> None:
        """Serve connections until cancelled. They are closed without a response while no worker is attached."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(self._listener)
            except OSError as error:
                log.warning("cannot accept on the memory socket, retrying: %s", error)
                await asyncio.sleep(_PAUSE_SECONDS)
                continue
            with client:
                self._respond(client, doorbell)

    def close(self) -> None:
        self._listener.close()

    def _respond(self, client: socket.socket, doorbell: AttachedDoorbell) -> None:
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
        if uid not in (os.getuid(), 0):  # Engine images run as root.
            log.warning("refused the arena to process %d of user %d; run the engine as this user or as root", pid, uid)
            return
        attached = doorbell()
        if attached is None:
            log.info("process %d requested the arena while no worker was attached", pid)
            return
        client.settimeout(_SEND_SECONDS)
        try:
            send_arena(client, self.arena, *attached)  # 24 bytes never block on a new socket.
        except OSError as error:
            log.info("process %d disconnected before receiving the arena: %s", pid, error)
