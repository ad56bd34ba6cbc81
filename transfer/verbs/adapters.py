"""Selects the usable RDMA ports and keeps every local region registered on each of them."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.config import PathPolicy
from kvferry.errors import ConfigError, KvferryError
from kvferry.logs import shown
from kvferry.transfer.native.verbs import require_core
from kvferry.transfer.verbs.binding import load
from kvferry.transfer.verbs.connection import Adapter, sending_queue
from kvferry.transfer.verbs.device import Gid, IPAddress, Port, discover, node_of_memory
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.gid import ports_toward
from kvferry.transfer.verbs.port_uses import PortUses
from kvferry.types import Path

__all__ = ["Adapters", "Registered", "Way", "Ways", "allowed_ports"]

log = logging.getLogger(__name__)

_POOL = 0


@dataclass(frozen=True, slots=True)
class Registered:
    """A local region's registration on one device.

    Attributes:
        mr: The pyverbs memory region.
        address: Virtual address of the first byte.
        readable: Whether peers may read the region with RDMA READ.
    """

    mr: Any
    address: int
    readable: bool


@dataclass(frozen=True, slots=True)
class Way:
    """A route to a peer: the local adapter, the source GID, and the adapter's registrations.

    ``regions`` is indexed by region ID and holds None for a deregistered region.
    """

    adapter: Adapter
    gid: Gid
    regions: list[Registered | None]


def allowed_ports(policy: PathPolicy, memory: npt.NDArray[np.uint8]) -> tuple[Port, ...]:
    """Return the RDMA ports that ``policy`` allows and that pass a probe, which includes registering all of ``memory``.

    If RDMA is unusable for any reason and the policy allows another path, the result is empty. The cause is logged as a warning
    if the policy prefers RDMA or the host may have an active port.

    Raises:
        KvferryError: RDMA is unusable and the policy allows no other path.
    """
    if Path.RDMA not in policy.paths:
        return ()
    should_warn = True
    try:
        with translate_errors("cannot set up RDMA"):
            ports = tuple(port for port in discover() if port.active and not port.iwarp)
            if not ports:
                should_warn = policy.paths[0] is Path.RDMA
                raise ConfigError(
                    "there is no RDMA device to use",
                    why="no active RoCE or InfiniBand port was found",
                    hint="Run `kvferry doctor` to check devices and ports.",
                )
            require_core()
            load()
            return _probe_ports(ports, memory)
    except KvferryError as error:
        if policy.paths == (Path.RDMA,):
            raise
        if should_warn:
            instead = ", ".join(path.value for path in policy.paths if path is not Path.RDMA)
            log.warning("RDMA is unavailable, falling back %s", shown(instead=instead, error=error))
        return ()


def _probe_ports(ports: Sequence[Port], memory: npt.NDArray[np.uint8]) -> tuple[Port, ...]:
    """Return the ports that can create a queue pair and register ``memory``, and log a warning for each other port.

    All registrations are held until the end because the locked-memory limit applies to their sum. If no port is usable, the
    first port's error is raised.
    """
    usable = []
    failures = []
    with contextlib.ExitStack() as opened:
        for port in ports:
            try:
                adapter = opened.enter_context(contextlib.closing(Adapter(port)))
                sending_queue(adapter).close()
                opened.enter_context(contextlib.closing(adapter.register(memory.ctypes.data, len(memory), readable=False)))
            except KvferryError as error:
                failures.append(error)
            else:
                usable.append(port)
    if not usable:
        raise failures[0]
    for failure in failures:
        log.warning("skipping an unusable RDMA port %s", shown(error=failure))
    return tuple(usable)


Ways = Sequence[tuple[Port, Gid]]
"""The (port, source GID) pairs that can reach a peer, best first."""


def _choose_first(ways: Ways) -> tuple[Port, Gid]:
    return ways[0]


class Adapters:
    """The open adapters of a process, one per port. Thread-safe.

    Attributes:
        uses: Per-port counters, which outgoing links update.
    """

    def __init__(self, ports: Sequence[Port]) -> None:
        self.uses = PortUses(ports)
        self._lock = threading.Condition()
        self._num_connecting = 0
        self._opened: dict[Port, Adapter] = {}
        self._regions: dict[int, dict[Port, Registered]] = {}
        self._numa_node: int | None = None  # The node that holds the KV pool.
        try:
            for port in ports:
                self._opened[port] = Adapter(port)
        except BaseException:
            self.close()
            raise

    def __len__(self) -> int:
        return len(self._opened)

    @property
    def ports(self) -> tuple[Port, ...]:
        return tuple(self._opened)

    def register(self, region: int, memory: npt.NDArray[np.uint8], *, readable: bool) -> None:
        """Register ``memory`` on every device. Raises MemoryUnavailableError at the locked-memory limit."""
        address = memory.ctypes.data
        found = {
            port: Registered(adapter.register(address, len(memory), readable=readable), address, readable)
            for port, adapter in self._opened.items()
        }
        if region == _POOL and len(found) > 1:  # NUMA locality matters only when there is a choice of ports.
            with translate_errors("cannot find the NUMA node of the KV pool"):
                self._numa_node = node_of_memory(address)
        with self._lock:
            self._regions[region] = found

    def register_dma_buf(self, region: int, fd: int, offset: int, nbytes: int) -> None:
        """Register part of a dma-buf on every device, at the address ``offset``. Raises KvferryError if one refuses."""
        found = {
            port: Registered(each.register_dma_buf(fd, offset, nbytes), offset, False) for port, each in self._opened.items()
        }
        with self._lock:
            self._regions[region] = found

    def deregister(self, region: int) -> None:
        """Deregister a region from every device. A peer that reads it afterwards loses its rail."""
        with self._lock:
            registrations = self._regions.pop(region, {})
        for registered in registrations.values():
            registered.mr.close()

    @contextlib.contextmanager
    def toward(self, peer: IPAddress, choose: Callable[[Ways], tuple[Port, Gid]] = _choose_first) -> Iterator[Way]:
        """Yield the route to ``peer`` that ``choose`` selects; by default the best one, preferring the pool's NUMA node.

        Connect inside the context, which keeps the devices open. Raises ConfigError if no port can reach the peer.
        """
        port, gid = choose(ports_toward(list(self._opened), peer, self._numa_node))
        with self._lock:
            if port not in self._opened:
                raise ConfigError("RDMA devices are being closed")
            regions = [self._regions.get(region, {}).get(port) for region in range(max(self._regions, default=-1) + 1)]
            way = Way(self._opened[port], gid, regions)
            self._num_connecting += 1
        try:
            yield way
        finally:
            with self._lock:
                self._num_connecting -= 1
                self._lock.notify_all()

    def close(self) -> None:
        """Close the devices and release their registrations. Close all links that use them first."""
        with self._lock:
            opened, self._opened = self._opened, {}
            self._lock.wait_for(lambda: not self._num_connecting)
        for adapter in opened.values():
            adapter.close()
