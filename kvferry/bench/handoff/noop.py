"""Gives a sidecar one RDMA port on the core's no-op verbs provider.

Only the objects that pyverbs would create are replaced. Both ends run the handshake, rails and native code that they run with a
NIC, for the arena and for device memory.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from kvferry.config import PathPolicy
from kvferry.kvstore.daemon.pools import memory
from kvferry.native import _core
from kvferry.transfer.regions import Bytes
from kvferry.transfer.verbs import adapters, connection, served
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import Gid, GidKind, Limits, LinkLayer, Port
from kvferry.transfer.verbs.routes.search import RouteSearch
from kvferry.types import Path as DataPath
from kvferry.workers.device.pages import view_host_memory

_MTU = 4096
_MAX_SGES = 4
_LIMITS = Limits(sge=30, wr=1 << 15, cqe=1 << 22, reads=16, qp=1 << 17, cq=1 << 24, mr=1 << 24, memory_windows=1 << 24)
_GID = Gid(0, GidKind.ROCE_V2, IPv4Address("127.0.0.1"), "lo", IPv4Network("127.0.0.0/8"))


class NoopProvider:
    """Owns the queue pairs of one process. The two ends of a rail find each other through files in ``directory``."""

    policy = PathPolicy((DataPath.RDMA,))

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pairs: list[_core.NoopPair] = []

    @property
    def posted_bytes(self) -> int:
        """The payload that a NIC would have sent so far, including the page that tests each new rail."""
        return sum(pair.posted_bytes for pair in self._pairs)

    def install(self) -> None:
        """Make every pool that this process creates use the provider."""
        port = partial(Port, "noop", 1, "noop", LinkLayer.ETHERNET, False, "ACTIVE", _MTU, 50.0, None, (_GID,), ())
        vars(memory)["allowed_ports"] = lambda policy, sample, settings: (port(settings),)
        vars(memory)["WATCHER"] = SimpleNamespace(follow=lambda *_: None)  # The port is not in sysfs.
        setattr(RouteSearch, "advance", lambda _: None)  # noqa: B010 - the provider cannot run the test of a route
        vars(adapters)["Adapter"] = _Adapter
        vars(connection)["Queue"] = vars(served)["Queue"] = partial(_Queue, self)

    def open_pair(self, number: int, send_depth: int, mailbox: Bytes | None) -> _core.NoopPair:
        """Create one end of the rail whose initiator has the queue pair ``number``. Only the target has a ``mailbox``."""
        ring_path, fifo_path = (self._directory / f"{number}.{kind}" for kind in ("ring", "fifo"))
        with contextlib.suppress(FileExistsError):
            os.mkfifo(fifo_path)
        ring_path.touch()
        with ring_path.open("r+b", buffering=0) as ring, fifo_path.open("r+b", buffering=0) as fifo:
            pair = _core.NoopPair(ring.fileno(), fifo.fileno(), send_depth, _MAX_SGES, mailbox)
        self._pairs.append(pair)
        return pair


class _Region:
    pointer = 0

    def __init__(self, length: int) -> None:
        self.length = length
        self.lkey = self.rkey = secrets.randbits(32)

    def close(self) -> None:
        pass


class _Adapter:
    limits = _LIMITS
    mtu = _MTU
    lid = 0
    pkey_index = 0
    is_retired = False

    def __init__(self, port: Port) -> None:
        self.port = port

    def register(self, address: int, nbytes: int, *, readable: bool) -> _Region:
        return _Region(nbytes)

    def register_dma_buf(self, fd: int, offset: int, nbytes: int, *, writable: bool = False) -> _Region:
        return _Region(nbytes)

    def close(self) -> None:
        pass


class _Queue:
    """The target's end has no ``qp`` until it knows its peer and its mailbox."""

    def __init__(self, provider: NoopProvider, adapter: _Adapter, send_depth: int, receive_depth: int, link: str = "") -> None:
        self.capacity = connection.Capacity(send_depth, receive_depth, _MAX_SGES, connection.INLINE_BYTES)
        self._provider = provider
        self._port = adapter.port
        self._number = secrets.randbits(24)
        if receive_depth == 1:
            self.qp = provider.open_pair(self._number, send_depth, None)

    def address(self, gid: Gid) -> QueueAddress:
        return QueueAddress(self._number, 0, gid.raw, 0, _MTU, _LIMITS.reads, str(self._port), self._port.mbps)

    def connect(self, peer: QueueAddress, gid: Gid) -> None:
        self._number = peer.qp_number

    def let_write(self, memory: Any, address: int, nbytes: int) -> int:
        self.qp = self._provider.open_pair(self._number, self.capacity.sends, view_host_memory(address, (nbytes,)))
        return 0

    def close(self) -> None:
        pass
