"""Selects the usable RDMA ports and keeps every local region registered on each of them."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.common.logs import shown
from kvferry.config import PathPolicy
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import ConfigError, KvferryError
from kvferry.transfer.native.verbs import require_core
from kvferry.transfer.verbs.binding import choose_binding
from kvferry.transfer.verbs.connection import Adapter, QueueAddress, count_rails, sending_queue
from kvferry.transfer.verbs.device import Gid, IPAddress, Port, discover, node_of_memory
from kvferry.transfer.verbs.dmabuf_region import DmaBuf, DmaBufRegion, Piece
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.gid import find_routes, require_supported
from kvferry.transfer.verbs.port_uses import PortUses
from kvferry.transfer.verbs.selection import choose_inbound, list_expected_ports, select_ports, shuffle_key
from kvferry.transfer.verbs.steering import Steering
from kvferry.types import Path

__all__ = ["Adapters", "Registered", "Way", "Ways", "allowed_ports", "find_expected_ports"]

log = logging.getLogger(__name__)

_POOL = 0


@dataclass(frozen=True, slots=True)
class Registered:
    """A local region's registration on one device.

    Attributes:
        mr: The pyverbs memory region, or a :class:`DmaBufRegion`.
        address: Virtual address of the first byte.
        readable: Whether peers may read the region with RDMA READ.
    """

    mr: Any
    address: int
    readable: bool


@dataclass(frozen=True, slots=True)
class Way:
    """A route to a peer: the local adapter, the source GID, and the adapter's registrations.

    ``regions`` is indexed by region ID and holds None for a deregistered region. ``is_only_layer`` is whether all open ports
    have the same link layer.
    """

    adapter: Adapter
    gid: Gid
    regions: list[Registered | None]
    is_only_layer: bool = False


def allowed_ports(policy: PathPolicy, memory: npt.NDArray[np.uint8], settings: RdmaSettings = DEFAULT_RDMA) -> tuple[Port, ...]:
    """Return the RDMA ports that ``policy`` and ``settings`` allow and that pass a probe, which registers all of ``memory``.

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
            ports = tuple(port for port in select_ports(discover(), settings) if port.active and not port.iwarp)
            if not ports:
                should_warn = policy.paths[0] is Path.RDMA or settings != DEFAULT_RDMA
                raise ConfigError(
                    "there is no RDMA device to use",
                    why="no active RoCE or InfiniBand port was found",
                    hint="Run `kvferry doctor` to check devices and ports.",
                )
            require_core()
            choose_binding()
            return _probe_ports(ports, memory)
    except KvferryError as error:
        if policy.paths == (Path.RDMA,):
            raise
        if should_warn:
            instead = ", ".join(path.value for path in policy.paths if path is not Path.RDMA)
            log.warning("RDMA is unavailable, falling back: %s", shown(instead=instead, error=error))
        return ()


def find_expected_ports(settings: RdmaSettings) -> list[Port]:
    """Return this host's ports that should carry transfers, whether or not they can be opened."""
    try:
        with translate_errors("cannot inspect the RDMA devices"):
            return list_expected_ports(discover(), settings)
    except KvferryError:
        return []  # allowed_ports reports it.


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
                require_supported(port)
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
        steering: The preferences that links follow. Replace it, before any link connects, to share them.
    """

    def __init__(self, ports: Sequence[Port]) -> None:
        self.uses = PortUses(ports)
        self.steering = Steering()
        self._lock = threading.Condition()
        self._num_connecting = 0
        self._opened: dict[Port, Adapter] = {}
        self._refused: set[Port] = set()  # They stay open, but get no more rails.
        self._regions: dict[int, dict[Port, Registered]] = {}
        self._numa_node: int | None = None  # The node that holds the KV pool.
        try:
            for port in ports:
                self._opened[port] = Adapter(port)
        except BaseException:
            self.close()
            raise

    def __len__(self) -> int:
        return len(self.ports)

    @property
    def ports(self) -> tuple[Port, ...]:
        return tuple(port for port in self._opened if port not in self._refused)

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
        """Like :meth:`register_dma_bufs`, for one dma-buf that peers cannot write."""
        self.register_dma_bufs(region, [DmaBuf(fd, offset, nbytes, False)], [(0, nbytes, 0, 0)])

    def register_dma_bufs(self, region: int, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]) -> None:
        """Register device memory on every device, and stop using those that refuse. Raises KvferryError if all do."""
        found, failures = {}, {}
        for port in self.ports:
            try:
                found[port] = Registered(DmaBufRegion(self._opened[port], buffers, pieces), 0, False)
            except KvferryError as error:
                failures[port] = error
        if failures and not found:
            raise next(iter(failures.values()))
        for failure in failures.values():
            log.warning("skipping an RDMA port for device memory %s", shown(error=failure))
        with self._lock:
            self._refused.update(failures)
            self._regions[region] = found

    def deregister(self, region: int) -> None:
        """Deregister a region from every device. A peer that reads it afterwards loses its rail."""
        with self._lock:
            registrations = self._regions.pop(region, {})
        for registered in registrations.values():
            registered.mr.close()

    def avoid(self, ports: Collection[str], peer: str = "") -> None:
        """Replace the named ports that are a last resort toward the node ``peer``, or by default toward every peer.

        Outgoing links move their rails without losing a write, and move back once a port is no longer listed. Incoming rails
        stay where they are, but new ones prefer other ports.
        """
        self.steering.avoid(ports, peer)

    def toward(
        self, peer: IPAddress, choose: Callable[[Ways], tuple[Port, Gid]] = _choose_first, seed: str = ""
    ) -> contextlib.AbstractContextManager[Way]:
        """Return a context with the route to the host ``peer`` that ``choose`` selects.

        ``choose`` gets the fastest ports first, then the least used, then those on the pool's NUMA node. ``seed`` breaks ties.
        Connect inside the context, which keeps the devices open. Raises ConfigError if no port can reach the peer.
        """
        loads = count_rails()

        def order(route: tuple[Port, Gid]) -> tuple[float, ...]:
            port, _ = route
            return -port.gbps, loads[str(port)], port.numa_node != self._numa_node, shuffle_key(seed, port)

        return self._use(*choose(sorted(find_routes(self.ports, peer), key=order)))

    def accept(self, peer: QueueAddress, node: str, attempt: str) -> contextlib.AbstractContextManager[Way]:
        """Like :meth:`toward`, for a rail from ``node``. ``attempt`` must differ between its handshakes."""
        gpu, avoided = self.steering.gpu, self.steering.get_avoided(node)
        if not peer.port:  # Version 0.1 does not report its failures, so only chance takes its retries to another port.
            return self._use(*choose_inbound(self.ports, peer, attempt, {}, None, avoided))
        return self._use(*choose_inbound(self.ports, peer, f"{node} {peer.port}", count_rails(), gpu, avoided))

    @contextlib.contextmanager
    def _use(self, port: Port, gid: Gid) -> Iterator[Way]:
        with self._lock:
            if port not in self._opened:
                raise ConfigError("RDMA devices are being closed")
            regions = [self._regions.get(region, {}).get(port) for region in range(max(self._regions, default=-1) + 1)]
            way = Way(self._opened[port], gid, regions, all(other.link_layer is port.link_layer for other in self.ports))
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
