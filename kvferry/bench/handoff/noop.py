"""Runs a sidecar's TCP links as RDMA links over the core's no-op verbs provider.

The handshake is that of TCP, because there are no queue pair addresses to exchange. From then on, each connection is the control
channel of a rail, and both ends run the native code that they run with a NIC.
"""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from typing import Any

import numpy as np

from kvferry.transfer import native
from kvferry.transfer.native import _core
from kvferry.transfer.regions import Bytes
from kvferry.transfer.verbs.connection import SEND_DEPTH
from kvferry.transfer.verbs.served import SLOT_BYTES

__all__ = ["NoopProvider"]

_NUM_SLOTS = 512
_MAX_SGES = 4
_KEY_POLICY = (False, 256, 2048)  # as for a large pool on a NIC with memory windows


class NoopProvider:
    """Owns the queue pairs of one process. The two ends of a rail find each other through files in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pairs: list[_core.NoopPair] = []

    @property
    def posted_bytes(self) -> int:
        """The payload that a NIC would have sent so far."""
        return sum(pair.posted_bytes for pair in self._pairs)

    def install(self) -> None:
        """Make every endpoint that this process creates use the provider."""
        _Endpoint.provider = self
        native.Endpoint = _Endpoint  # type: ignore[misc]

    def create_pair(self, sock_fd: int, mailbox: Bytes | None) -> _core.NoopPair:
        """Create one end of the rail whose TCP connection is ``sock_fd``. Only the target has a ``mailbox``."""
        with socket.socket(fileno=os.dup(sock_fd)) as sock:
            low, high = sorted((sock.getsockname()[1], sock.getpeername()[1]))
        ring_path, fifo_path = (self._directory / f"{low}-{high}.{kind}" for kind in ("ring", "fifo"))
        with contextlib.suppress(FileExistsError):
            os.mkfifo(fifo_path)
        ring_path.touch()
        with ring_path.open("r+b", buffering=0) as ring, fifo_path.open("r+b", buffering=0) as fifo:
            pair = _core.NoopPair(ring.fileno(), fifo.fileno(), SEND_DEPTH, _MAX_SGES, mailbox)
        self._pairs.append(pair)
        return pair


class _Endpoint(_core.Endpoint):
    provider: NoopProvider

    def connect_tcp(self, max_unacked: int = 0) -> Any:
        return _Link(self.provider, _core.connect_verbs(self))

    def serve_tcp(self, link: int, sock_fd: int) -> int:
        mailbox = np.zeros(_NUM_SLOTS * SLOT_BYTES, np.uint8)
        pair = self.provider.create_pair(sock_fd, mailbox)
        return _core.serve_verbs(self, link, sock_fd, pair, [pair], mailbox, _KEY_POLICY)[0]


class _Link:
    """An RDMA link that presents its rails as TCP streams."""

    def __init__(self, provider: NoopProvider, link: _core.VerbsLink) -> None:
        self._provider = provider
        self._link = link

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    @property
    def streams(self) -> int:
        return self._link.rails

    def add_stream(self, sock_fd: int) -> None:
        self._link.add_rail(sock_fd, self._provider.create_pair(sock_fd, None), [0], (0, 0, _NUM_SLOTS), [])

    def broken_streams(self) -> int:
        return len(self._link.gone_rails())
