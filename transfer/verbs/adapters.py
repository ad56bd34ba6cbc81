"""Selects the usable RDMA ports and keeps every local region registered on each of them."""

from __future__ import annotations

import contextlib
import errno
import logging
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import chain, zip_longest
from typing import Protocol

import numpy as np
import numpy.typing as npt

from kvferry.common.logs import shown
from kvferry.config import PathPolicy
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import ConfigError, KvferryError
from kvferry.transfer.verbs.address import MAX_ADDRESSES, PortAddress, PortGid, QueueAddress
from kvferry.transfer.verbs.binding import choose_binding
from kvferry.transfer.verbs.connection import Adapter, count_rails, sending_queue
from kvferry.transfer.verbs.device import Gid, IPAddress, LinkLayer, Port, discover
from kvferry.transfer.verbs.dmabuf_region import DmaBuf, Piece
from kvferry.transfer.verbs.efa import has_only_efa
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.gid import find_routes, rank_gids, require_supported
from kvferry.transfer.verbs.host_region import HostRegion, ShouldStop
from kvferry.transfer.verbs.inventory import Inventory
from kvferry.transfer.verbs.memories import DeviceMemory, HostMemory, PiecedMemory
from kvferry.transfer.verbs.numa import find_node_of_page
from kvferry.transfer.verbs.pieces import Range, plan_pieces
from kvferry.transfer.verbs.port_uses import PortUses
from kvferry.transfer.verbs.routes.peers import KnownPeers
from kvferry.transfer.verbs.selection import choose_inbound, list_expected_ports, select_ports, shuffle_key
from kvferry.transfer.verbs.steering import Steering
from kvferry.transfer.verbs.way import Registered, Way
from kvferry.types import Path

log = logging.getLogger(__name__)

_POOL = 0
_MAINTAIN_SECONDS = 0.05
"""How long the port watcher's thread registers or releases pieces of one pool before it looks for failed ports again."""

_Memory = HostMemory | PiecedMemory | DeviceMemory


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
            selected = [port for port in select_ports(discover(), settings) if not port.iwarp]
            ports = tuple(port for port in selected if port.active)
            if not ports:
                should_warn = policy.paths[0] is Path.RDMA or settings != DEFAULT_RDMA
                states = "; ".join(f"{port} is {port.state or 'in an unknown state'}" for port in selected)
                raise ConfigError(
                    "there is no RDMA device to use",
                    why=states or "no active RoCE or InfiniBand port was found",
                    hint="Run `kvferry doctor` to check devices and ports.",
                )
            if has_only_efa(ports):  # Installing the missing software would not help.
                require_supported(ports[0])
            choose_binding()
            return _probe_ports(ports, memory)
    except KvferryError as error:
        if policy.paths == (Path.RDMA,):
            raise
        if should_warn:
            instead = ", ".join(path.value for path in policy.paths if path is not Path.RDMA)
            log.warning("RDMA is unavailable, falling back: %s", shown(instead=instead, error=error))
        return ()


def has_ready_port(settings: RdmaSettings) -> bool:
    """Return whether an RDMA port that ``settings`` selects is active and has a GID. While a host boots, none may be yet."""
    for port in find_expected_ports(settings):
        if settings.devices.allows(port.device, port.number) and rank_gids(replace(port, settings=settings)):
            return True
    return False


def find_expected_ports(settings: RdmaSettings) -> list[Port]:
    """Return this host's ports that should carry transfers, whether or not they can be opened."""
    try:
        with translate_errors("cannot inspect the RDMA devices"):
            return list_expected_ports(discover(), settings)
    except KvferryError:
        return []  # The error is not logged here, because allowed_ports() runs the same device discovery and reports it.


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
                for offset, nbytes in plan_pieces([(0, len(memory))]):
                    mr = adapter.register(memory.ctypes.data + offset, nbytes, readable=False)
                    opened.enter_context(contextlib.closing(mr))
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


class _RailOwner(Protocol):
    def review_rails(self) -> None:
        """Disconnect the inbound queue pairs that a local port or address change has broken, and free disconnected ones."""


@dataclass(eq=False)
class _Opened:
    """An open RDMA device, its memory registrations by region ID, and the number of threads that need it to stay open."""

    adapter: Adapter
    regions: dict[int, Registered] = field(default_factory=dict)
    num_users: int = 0

    def list_host_regions(self) -> list[HostRegion]:
        return [each.mr for each in tuple(self.regions.values()) if isinstance(each.mr, HostRegion)]

    def release(self, should_stop: ShouldStop) -> bool:
        """Deregister the replaced pieces that no transfer uses any more. Return False if it has stopped early."""
        return all(region.release(should_stop) for region in self.list_host_regions())


class Adapters:
    """The open RDMA devices of a KV pool, one :class:`Adapter` per port. Thread-safe.

    The set of ports is fixed unless a ``PortWatcher`` updates it as the host's ports change. A port that is down stays open,
    because registering the pool's memory again takes seconds to minutes.

    Attributes:
        uses: Per-port traffic and failure counters, which outgoing links update.
        steering: Which ports links should prefer or avoid. To share this between pools, assign it before any link connects.
        peers: Which RDMA routes to other sidecars are known to work.
        ports: The ports that are open and active now.
        on_change: Called with ``ports`` after they have changed.
        request_scan: Asks the ``PortWatcher`` to read the host's ports again.
        is_following: Whether a ``PortWatcher`` updates this object, so that ports can appear later.
    """

    def __init__(self, ports: Sequence[Port]) -> None:
        self.uses = PortUses(ports)
        self.steering = Steering()
        self.peers = KnownPeers()
        self.ports = tuple(ports)
        self.on_change: Callable[[Sequence[Port]], None] = lambda _: None
        self.request_scan: Callable[[], None] = lambda: None
        self.is_following = False
        self.is_closed = False
        self._lock = threading.Condition()
        # Serializes slow operations: opening or closing devices and registering memory. Take it before _lock.
        self._changing = threading.Lock()
        # Held while a region is extended, which leaves _changing free until the new pieces are ready. Take it first.
        self._extending = threading.Lock()
        self._opened: list[_Opened] = []
        self._joining: list[_Opened] = []  # These ports have appeared later, and do not have all pieces yet.
        self._retired: list[_Opened] = []
        self._memories: dict[int, _Memory] = {}
        self._numa_node: int | None = None  # The NUMA node that holds the KV pool.
        self._inventory = Inventory(DEFAULT_RDMA)
        self._owners: weakref.WeakSet[_RailOwner] = weakref.WeakSet()
        try:
            for port in ports:
                self._opened.append(_Opened(Adapter(port)))
        except BaseException:
            self.close()
            raise

    def __len__(self) -> int:
        return len(self.ports)

    def register(self, region: int, memory: npt.NDArray[np.uint8], *, is_sparse: bool = False) -> None:
        """Register ``memory`` on every device. Raises MemoryUnavailableError at the locked-memory limit.

        If it ``is_sparse``, none of it is registered until :meth:`extend`.
        """
        address = memory.ctypes.data
        whole = [(0, len(memory))]
        has_pieces = is_sparse or len(plan_pieces(whole)) > 1
        host = PiecedMemory(address, len(memory)) if has_pieces else HostMemory(address, len(memory))
        with self._changing:
            self._add_region(region, host, {each: host.register(each.adapter) for each in self._opened})
            self._locate_pool()
        if has_pieces and not is_sparse:
            try:
                self.extend(region, whole)
            except KvferryError:
                self.deregister(region)
                raise

    def extend(self, region: int, ranges: Sequence[Range]) -> None:
        """Register more (offset, size) ranges of a sparse region on every device, or on none if this raises KvferryError.

        Transfers, handshakes and port changes go on meanwhile.
        """
        with self._extending:
            memory = self._memories.get(region)
            if not isinstance(memory, PiecedMemory):
                raise ConfigError(f"cannot extend region {region}", why="it is closed, or is not sparse")
            if any(offset < 0 or not 0 <= nbytes <= memory.nbytes - offset for offset, nbytes in ranges):
                raise ValueError(f"a range lies outside the region's {memory.nbytes} bytes")
            try:
                self._replace_pieces(region, memory, plan_pieces([*memory.pieces, *ranges]))
            except BaseException:
                with self._changing:
                    self._publish_pieces(region, memory)
                raise
            finally:
                self._call_in_parallel(self._opened, lambda opened: opened.release(lambda: self.is_closed))

    def _replace_pieces(self, region: int, memory: PiecedMemory, pieces: Sequence[Range]) -> None:
        def prepare(opened: _Opened) -> None:
            opened.release(lambda: self.is_closed)  # Pieces that transfers held until now count against the locked-memory limit.
            try:
                opened.regions[region].mr.prepare(pieces, lambda: self.is_closed)
            except KvferryError as error:
                failures[opened] = error

        failures: dict[_Opened, KvferryError] = {}
        prepared: list[_Opened] = []
        while True:
            with self._changing:
                if self.is_closed:
                    raise ConfigError(f"cannot extend region {region}", why="RDMA devices are being closed")
                self._raise_unless_removed(failures)
                remaining = [each for each in self._opened if each not in prepared]  # A port may have joined meanwhile.
                if not remaining:
                    memory.pieces = pieces
                    self._publish_pieces(region, memory)
                    self._locate_pool()
                    return
            self._call_in_parallel(remaining, prepare)
            prepared += remaining

    def _raise_unless_removed(self, failures: dict[_Opened, KvferryError]) -> None:
        """Raise the error of the first device that is still there. One that has been removed must not end a store's growth."""
        for opened, error in failures.items():
            if self.is_following and opened in self._opened and self._refresh(opened):
                self._publish([opened.adapter.port])
            if opened in self._opened:
                raise error

    def _publish_pieces(self, region: int, memory: PiecedMemory) -> None:
        for each in self._opened:
            each.regions[region].mr.publish(memory.pieces)

    def _call_in_parallel(self, candidates: Sequence[_Opened], call: Callable[[_Opened], object]) -> None:
        """Call ``call`` with each device that is still in use, and keep those open. Each pins every page by itself."""
        with self._lock:
            devices = [each for each in candidates if each in self._opened]
            for each in devices:
                each.num_users += 1
        try:
            with (
                translate_errors("cannot register memory with the RDMA devices"),
                ThreadPoolExecutor(max(1, len(devices)), "kvferry-register") as threads,
            ):
                list(threads.map(call, devices))
        finally:
            with self._lock:
                for each in devices:
                    each.num_users -= 1
                self._lock.notify_all()

    def register_dma_buf(self, region: int, fd: int, offset: int, nbytes: int) -> None:
        """Register ``nbytes`` of GPU memory, at ``offset`` in the dma-buf ``fd``, on every RDMA device. Peers cannot write it."""
        self.register_dma_bufs(region, [DmaBuf(fd, offset, nbytes, False)], [(0, nbytes, 0, 0)])

    def register_dma_bufs(self, region: int, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]) -> None:
        """Register GPU memory on every RDMA device, and stop using the devices that refuse. Raises KvferryError if all do."""
        memory = DeviceMemory(buffers, pieces)
        found = {}
        failures = {}
        with self._changing:
            for each in self._opened:
                try:
                    found[each] = memory.register(each.adapter)
                except KvferryError as error:
                    failures[each] = error
            if failures and not found:
                memory.close()
                raise next(iter(failures.values()))
            for each, failure in failures.items():
                log.warning("skipping an RDMA port for device memory %s", shown(error=failure))
                self._retire(each)
            self._add_region(region, memory, found)
            self._publish()

    def deregister(self, region: int) -> None:
        """Deregister a memory region from every RDMA device."""
        with self._extending, self._changing:
            with self._lock:
                memory = self._memories.pop(region, None)
                registrations = [each.regions.pop(region, None) for each in (*self._opened, *self._joining, *self._retired)]
            for registered in filter(None, registrations):
                registered.mr.close()
            if memory is not None:
                memory.close()

    def list_addresses(self, peer: IPAddress | None = None) -> tuple[PortAddress, ...]:
        """Return the local ports and GIDs that queue pairs can use. Above MAX_ADDRESSES, each port keeps only its best GIDs."""
        by_port = []
        for each in self._opened:
            port = each.adapter.port
            is_infiniband = port.link_layer is LinkLayer.INFINIBAND
            if port.active:
                by_port.append(
                    [PortAddress(str(port), gid.raw, is_infiniband, each.adapter.mtu) for gid in rank_gids(port, peer)]
                )
        interleaved = chain.from_iterable(zip_longest(*by_port))
        return tuple(filter(None, interleaved))[:MAX_ADDRESSES]

    def explain(self) -> str:
        """Return why ports of this host are not in use. It is empty if all are, or if the host has never had one."""
        return self._inventory.explain(self.ports)

    def subscribe(self, owner: _RailOwner) -> None:
        """Register the owner of inbound queue pairs, so that it is prompted to close those that have broken.

        ``owner.review_rails()`` is called after each port change and every few seconds. Only a weak reference to it is kept.
        """
        with self._lock:
            self._owners.add(owner)

    def avoid(self, ports: Collection[str], peer: str = "") -> None:
        """Set the local ports to use only as a last resort toward the node ``peer``, or by default toward every peer.

        Outgoing links move their queue pairs off these ports without losing a write, and move them back once a port is no longer
        listed. Existing inbound queue pairs stay, but new ones prefer other ports.
        """
        self.steering.avoid(ports, peer)

    def toward(
        self, peer: IPAddress, choose: Callable[[Ways], tuple[Port, Gid]] = _choose_first, seed: str = ""
    ) -> contextlib.AbstractContextManager[Way]:
        """Return a context manager that yields the local device and GID from which to connect to the host ``peer``.

        The callback ``choose`` selects one of the candidates, which are sorted by speed, then by load, then by whether they are
        on the pool's NUMA node. ``seed`` breaks ties. Connect inside the context, which keeps the devices open. Raises
        ConfigError if no port can reach the peer.
        """
        loads = count_rails()

        def order(route: tuple[Port, Gid]) -> tuple[float, ...]:
            port, _ = route
            return -port.gbps, loads[str(port)], port.numa_node != self._numa_node, shuffle_key(seed, port)

        ports = self.require_ports()
        ways = [(port, gids[0]) for port in ports if (gids := rank_gids(port, peer))]
        return self._use(*choose(sorted(ways or find_routes(ports, peer), key=order)))

    def accept(self, peer: QueueAddress, node: str) -> contextlib.AbstractContextManager[Way]:
        """Choose the local port and GID for an incoming queue pair from ``node``. Return a context manager that yields them.

        A peer that retries should get another local port, in case the last one was unreachable. The choice therefore depends on
        how many failed attempts the peer reports.
        """
        ports = self.require_ports()
        gpu = self.steering.gpu
        avoided = self.steering.get_avoided(node)
        return self._use(*choose_inbound(ports, peer, f"{node} {peer.port}", count_rails(), gpu, avoided))

    def use(self, address: PortGid) -> contextlib.AbstractContextManager[Way]:
        """Return a context manager that yields the local device and GID at ``address``, and keeps that device open meanwhile.

        Raises ConfigError if the port or the GID is no longer available.
        """
        for port in self.ports:
            if str(port) == address.port:
                for gid in rank_gids(port):
                    if gid.raw == address.gid:
                        return self._use(port, gid)
        raise ConfigError(f"{address} is no longer available")

    def require_ports(self) -> tuple[Port, ...]:
        """Return ``ports``, or raise ConfigError with the reason why there are none."""
        if ports := self.ports:
            return ports
        why = "RDMA devices are being closed" if self.is_closed else self.explain() or "there is no RDMA device"
        raise ConfigError("no RDMA port is usable", why=why, hint="Run `kvferry doctor` to check devices and ports.")

    def close(self) -> None:
        """Close the devices and release their registrations. Close all links that use them first."""
        self.is_closed = True
        # Wake the thread that watches the RDMA ports, so that it can exit if no other block pool still needs it.
        self.request_scan()
        # The devices are closed after the locks are released, because unpinning a store must not hold up that thread.
        with contextlib.ExitStack() as cleanup, self._changing, self._lock:
            closing = [*self._opened, *self._joining, *self._retired]
            self._opened = []
            self._joining = []
            self._retired = []
            self.ports = ()
            self._lock.wait_for(lambda: not any(each.num_users for each in closing))
            while self._memories:
                cleanup.callback(self._memories.popitem()[1].close)
            for each in closing:
                cleanup.callback(each.adapter.close)

    # --- Methods that PortWatcher calls when the host's RDMA ports change ---

    def follow(self, settings: RdmaSettings, peers: KnownPeers, request_scan: Callable[[], None]) -> None:
        self.is_following = True
        self._inventory = Inventory(settings)
        self.peers = peers
        self.request_scan = request_scan

    def update(self, discovered: Sequence[Port], *, logs_changes: bool = True) -> None:
        """Update the state of the open RDMA ports from ``discovered``, the result of a new sysfs scan.

        Ports that have newly appeared are opened later, by :meth:`maintain`.
        """
        with self._changing:
            self._inventory.update(discovered)
            changed = [each for each in self._opened if self._refresh(each)]
            for each in changed:
                if logs_changes and not each.adapter.is_retired:
                    level = logging.INFO if each.adapter.port.active else logging.WARNING
                    log.log(level, "RDMA port changed %s", _describe(each.adapter))
            if changed:
                self._publish([each.adapter.port for each in changed])

    def maintain(self, now: float) -> None:
        """Close the devices of lost ports once their queue pairs have ended, and open the active ports that are not open yet.

        Registering or releasing a large pool takes many calls. Each one that leaves work requests the next.
        """
        deadline = time.monotonic() + _MAINTAIN_SECONDS

        def should_stop() -> bool:
            if time.monotonic() < deadline:
                return False
            self.request_scan()
            return True

        with self._changing:
            for each in self._joining:
                if self._inventory.find(each.adapter.port) is None:
                    self._retire(each)
            if self._opened or self._retired:
                self._review_rails()
                self._close_retired(should_stop)
            for each in self._opened:
                if not each.release(should_stop):
                    break
        for port in self._inventory.list_due(self.ports, now):
            with self._changing:
                if self.is_closed or not self._try_open(port, now, should_stop):
                    break

    def _refresh(self, opened: _Opened) -> bool:
        """Query an open port's state again, or stop using the port if its device is gone. Return whether anything has changed."""
        adapter = opened.adapter
        old = adapter.port
        before = old, adapter.mtu, adapter.lid, adapter.pkey_index
        port = self._inventory.find(old)
        try:
            if port is None:
                raise ConfigError("the device was removed, or is no longer selected")
            adapter.refresh(port)
        except KvferryError as error:
            log.warning("RDMA port lost %s", shown(port=old, error=error))
            self._inventory.record_loss(port or old)
            self._retire(opened)
            return True
        return before != (port, adapter.mtu, adapter.lid, adapter.pkey_index)

    def _check_removal(self, opened: _Opened) -> None:
        """After a device error, stop using the port at once if its device is gone, so that a retry takes another port."""
        # Skip the check if the lock is taken. close() holds it while waiting for this thread, so blocking could deadlock.
        if self.is_following and self._changing.acquire(blocking=False):
            try:
                if opened in self._opened and self._refresh(opened):
                    self._publish([opened.adapter.port])
            finally:
                self._changing.release()
        self.request_scan()

    def _try_open(self, port: Port, now: float, should_stop: ShouldStop) -> bool:
        """Open ``port``, or go on registering memory on it. Return False if that has stopped early."""
        opened = next((each for each in self._joining if self._inventory.find(each.adapter.port) == port), None)
        try:
            with translate_errors(f"{port} cannot be set up"):
                if opened is None:
                    require_supported(port)
                    opened = _Opened(Adapter(port))
                    self._joining = [*self._joining, opened]
                    sending_queue(opened.adapter).close()
                elif opened.adapter.port != port:
                    opened.adapter.refresh(port)
                if not self._catch_up(opened, should_stop):
                    return False
        except KvferryError as error:
            if self._inventory.record_failure(port, f"{error.what}: {error.why}", now):
                log.warning("cannot use an RDMA port yet %s", shown(error=error))
            if opened is not None:
                self._retire(opened)
                self._close_retired(should_stop)
            return True
        self._inventory.record_success(port)
        self._joining = [each for each in self._joining if each is not opened]
        with self._lock:
            self._opened = [*self._opened, opened]
        log.info("RDMA port opened %s", _describe(opened.adapter))
        self._publish([port])
        self._locate_pool()
        return True

    def _catch_up(self, opened: _Opened, should_stop: ShouldStop) -> bool:
        """Register on a new port what the others have. Return False if that has stopped early."""
        for region, memory in self._memories.items():
            if region not in opened.regions:
                opened.regions[region] = memory.register(opened.adapter)
            if isinstance(memory, PiecedMemory):
                host: HostRegion = opened.regions[region].mr
                if not host.prepare(memory.pieces, should_stop):
                    return False
                host.publish(memory.pieces)
        return True

    def _retire(self, opened: _Opened) -> None:
        opened.adapter.is_retired = True
        with self._lock:
            self._opened = [each for each in self._opened if each is not opened]
            self._joining = [each for each in self._joining if each is not opened]
            self._retired.append(opened)

    def _close_retired(self, should_stop: ShouldStop) -> None:
        with self._lock:
            unused = [each for each in self._retired if not (each.num_users or each.adapter.queues)]
        for each in unused:
            for region in each.list_host_regions():
                region.publish(())
            if not each.release(should_stop):
                return
            with self._lock:
                self._retired.remove(each)
            try:
                each.adapter.close()
            except KvferryError as error:
                log.warning("cannot release a lost RDMA port %s", shown(error=error))

    def _publish(self, changed: Sequence[Port] = ()) -> None:
        self.ports = tuple(each.adapter.port for each in self._opened if each.adapter.port.active)
        for port in changed:
            self.uses.add(port)
            self.peers.forget_failures(str(port))
        self.on_change(self.ports)
        self.steering.notify()
        self._review_rails()

    def _review_rails(self) -> None:
        with self._lock:
            owners = list(self._owners)
        for owner in owners:
            owner.review_rails()

    def _add_region(self, region: int, memory: _Memory, registrations: dict[_Opened, Registered]) -> None:
        with self._lock:
            self._memories[region] = memory
            for opened, registered in registrations.items():
                opened.regions[region] = registered

    def _locate_pool(self) -> None:
        pool = self._memories.get(_POOL)
        # The pool's NUMA node matters only for choosing among several ports.
        if self._numa_node is not None or len(self._opened) < 2:
            return
        if isinstance(pool, HostMemory):
            self._numa_node = find_node_of_page(pool.address)
        elif isinstance(pool, PiecedMemory) and pool.pieces:
            first_offset, _ = pool.pieces[0]
            self._numa_node = find_node_of_page(pool.address + first_offset)

    @contextlib.contextmanager
    def _use(self, port: Port, gid: Gid) -> Iterator[Way]:
        with self._lock:
            opened = next((each for each in self._opened if str(each.adapter.port) == str(port)), None)
            if opened is None:
                raise ConfigError("RDMA devices are being closed" if self.is_closed else f"{port} is no longer available")
            adapter = opened.adapter
            regions = [opened.regions.get(region) for region in range(max(self._memories, default=-1) + 1)]
            is_only_layer = all(other.link_layer is port.link_layer for other in (*self.ports, *self._inventory.selected))
            way = Way(adapter, gid, regions, is_only_layer, adapter.mtu, adapter.lid, adapter.pkey_index)
            opened.num_users += 1
        try:
            yield way
        except KvferryError as error:
            if getattr(error.__cause__, "error_code", None) in (errno.EIO, errno.ENODEV):
                self._check_removal(opened)
            raise
        finally:
            with self._lock:
                opened.num_users -= 1
                self._lock.notify_all()


def _describe(adapter: Adapter) -> object:
    port = adapter.port
    gids = ",".join(str(gid.address) for gid in rank_gids(port))
    return shown(port=port, state=port.state, mtu=adapter.mtu, gids=gids or "none")
