"""Daemons, workers, routers and the directory as processes of a simulation: the product's own code, put together anew.

What is replaced: gRPC's channels, the data port, the engine, and the descriptors by which a worker maps its daemon's memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from pathlib import Path as FilePath
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import numpy as np
import numpy.typing as npt

from kvferry.common.metrics import Metrics
from kvferry.config import PathPolicy, Placement
from kvferry.control import Attached
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks import store as store_module
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication import peers as demand
from kvferry.kvstore.daemon.replication import peers as shares_module
from kvferry.kvstore.daemon.replication.drain import Drain
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.kvstore.daemon.rpc.services import PoolServices
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.daemon.transfers import doorbell as bells_module
from kvferry.kvstore.daemon.transfers.doorbell import DoorbellReader
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.pool import idle
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.cluster import Cluster
from kvferry.router.main import DirectoryService
from kvferry.transfer import engine as engine_module
from kvferry.transfer.engine import Engine
from kvferry.transfer.native import Doorbell
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.send import scheduler
from kvferry.types import GrantId, Incarnation, NodeAddress, NodeId, Path, Role, Verify
from kvferry.workers import attachment as attachment_module
from kvferry.workers.attachment import Attachment, keep_attached
from kvferry.workers.reference.service import WorkerService
from tests.sim.channels import ChannelNet
from tests.sim.checked_store import CheckedStore, WatchedGrants, WatchedPool
from tests.sim.control_net import ControlNet
from tests.sim.data_net import (
    MOST_BYTES_OF_LINK,
    MOST_BYTES_ON_WAY,
    Checks,
    DataNet,
    DataPort,
    SimTransport,
    run_link,
)
from tests.sim.engine import SimEngine
from tests.sim.loop import Life, Process, SimClock, SimLoop
from tests.sim.model import KvMemory

DIRECTORY = "directory"
MODEL = "hashes"
_IDLE_SECONDS = 100.0
_RESTART_SECONDS = 1.0

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class Place:
    """One node: what its daemon and its worker are started with."""

    name: str
    role: Role
    layout: Layout
    fingerprint: Fingerprint
    machine: str
    paths: PathPolicy
    verify: Verify = Verify.FULL


class _Bell(Doorbell):
    """A doorbell whose ringing is heard by whoever simulates the drainer's thread."""

    heard: asyncio.Event

    def ring(self, *announcement: int) -> bool:
        rung = super().ring(*announcement)
        self.heard.set()
        return rung

    def wake(self) -> None:
        self.heard.set()


class Host:
    """One machine of the cluster with its daemon and its worker, each started again and again as a new process."""

    def __init__(
        self,
        place: Place,
        loop: SimLoop,
        control: ControlNet,
        channels: ChannelNet,
        data: DataNet,
        chance: Random,
        clock: SimClock,
    ) -> None:
        self.place = place
        self.daemon: Process | None = None
        self.worker: Process | None = None
        self.node: CachePool | None = None
        self.bells: list[DoorbellReader] = []
        self._loop = loop
        self._control = control
        self._channels = channels
        self._data = data
        self._chance = chance
        self._clock = clock
        self._memory = np.zeros(0, np.uint8)
        self._numbers: GrantNumbers | None = None
        self._heard: dict[int, asyncio.Event] = {}  # by the descriptor of the ring's event

    def start_daemon(self) -> None:
        """Unless it runs."""
        if self.daemon is not None and self.daemon.life is not Life.DEAD:
            return
        self.daemon = Process(f"{self.place.name}/daemon", self._loop)
        _ = self.daemon.start(self._run_daemon(self.daemon))

    def start_worker(self) -> None:
        """Unless it runs."""
        if self.worker is not None and self.worker.life is not Life.DEAD:
            return
        self.worker = Process(f"{self.place.name}/worker", self._loop)
        _ = self.worker.start(self._run_worker(self.worker))

    def attach_memory(self, attached: Attached) -> tuple[Any, Doorbell]:
        """As ``workers.attachment.attach_memory``."""
        assert self.node is not None
        ring = self.node.doorbell()
        if ring is None or ring[0] != attached.attachment or self.node.address != attached.address:
            raise PeerUnavailableError("the attachment is another by now")
        bell = _Bell(*ring[1])
        bell.heard = self._heard[ring[1][1]]
        return _Mapped(self._memory), bell

    async def _run_daemon(self, process: Process) -> None:
        place = self.place
        self._memory = np.zeros(place.layout.pool_bytes, np.uint8)
        address = NodeAddress(NodeId(place.name), Incarnation(f"{self._chance.getrandbits(64):016x}"))
        endpoint = DataEndpoint(place.machine, f"{place.name}/data.sock", f"{place.name}:data")
        numbers = self._numbers = GrantNumbers(cast("Random", _Repeated(self._chance, self._numbers)))

        def new_generation(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
            ended: set[GrantId] = set()

            def told(grant: GrantId) -> None:
                failure = store._ledger.failures.get(grant)
                request = next((request for (number, _), request in port.requests.items() if number == grant), "nobody yet")
                how = f"failed: {failure.reason.value}" if failure else "is complete"
                self._control.log(f"blocks of {request} are free" if grant in ended else f"grant of {request} {how}")
                ended.add(grant)
                settled(grant)

            port = DataPort(self._data, process, Identity(address, layout, fingerprint), self._memory)
            checks = Checks(self._data, process, layout, self._memory)
            store = CheckedStore(layout, fingerprint, numbers, self._clock, port, 0, told, place.verify, checks)
            store.port, port.store = port, store
            self._data.ports[endpoint.tcp] = port
            ways = {path: SimTransport(self._data, path, port) for path in (Path.SHM, Path.TCP)}
            engine = Engine(
                address, layout, ways, place.paths, place.machine, self._clock, self._chance, partial(run_link, process), checks
            )
            regions = SimpleNamespace(memory=lambda _: port.memory, rails=port.rails, close=port.close)
            return PoolGeneration(cast("Regions", regions), store, engine, cast("Receiver", port))

        node = self.node = CachePool(
            address, endpoint, place.layout.pool_bytes, self._clock, new_generation, lambda bells: self._listen(process, bells)
        )
        node.control = f"{place.name}:control"
        directory = GrpcDirectory(DIRECTORY)
        channels = Channels(self._clock, _IDLE_SECONDS)
        port = SimpleNamespace(services={}, advertised=endpoint.tcp)
        self._channels.listen(process, port)
        stalls = mock.Mock(**{"find_error.return_value": None})  # It would ask the kernel.
        connector = ConnectorService(
            channels, port, address.incarnation, None, stalls, lambda _, *pull: services.serve_pull(*pull)
        )
        services = PoolServices(node, directory, self._chance, connector.send_pull)
        drain = Drain(node, services.migration, self._clock)
        self._control.listen(process, node.control, [services.build_daemon_handlers(drain), connector.inbound_handlers()])
        self._control.listen(process, f"unix:{place.name}/control.sock", [services.build_attachment_handlers()])
        async with asyncio.TaskGroup() as group:
            group.create_task(services.run())
            group.create_task(drain.run())
            await node.drained.wait()
            await services.leave()
            self._control.log("has left")
            process.kill()

    def _listen(self, process: Process, bells: DoorbellReader) -> None:
        """The thread that hears the worker's doorbell."""
        assert bells.descriptors is not None
        heard = self._heard[bells.descriptors[1]] = asyncio.Event()
        cast("_Bell", bells._doorbell).heard = heard
        self.bells.append(bells)

        async def turn() -> None:
            while not bells.over:
                heard.clear()
                bells.turn(0.0)
                await _either(heard, bells.patience())

        _ = process.start(turn())

    async def _run_worker(self, process: Process) -> None:
        place = self.place
        service = WorkerService(place.role)
        target = f"{place.name}:worker"
        self._control.listen(process, target, [service.handlers()])
        info = WorkerInfo(place.role, target, MODEL, "/nowhere", 64, place.layout, place.fingerprint)
        engines: list[SimEngine] = []

        async def attached(attachment: Attachment) -> None:
            memory = KvMemory(attachment.attached.layout, attachment.arena.array)
            pace = 0.02 * self._chance.random()
            engines.append(SimEngine(attachment, memory, place.fingerprint, self._chance, pace))
            service.attach(cast("Any", engines[-1]), attachment)

        async def detached(error: PeerUnavailableError) -> None:
            service.detach()
            engines[-1].fail_all(error)

        try:
            await keep_attached(FilePath(place.name), info, attached, detached)
        except KvferryError as error:
            self._control.log(f"{process.name} ends: {error}")
            self._loop.call_later(_RESTART_SECONDS, self._restart_worker, process, context=Context())

    def _restart_worker(self, ended: Process) -> None:
        """As whoever supervises it would."""
        if ended is self.worker and ended.life is not Life.DEAD:
            ended.kill()
            self.start_worker()


@dataclass(frozen=True, slots=True)
class _Mapped:
    array: Bytes


@dataclass(frozen=True, slots=True)
class _Repeated:
    """By bad luck a restarted daemon gives grants the numbers that its predecessor gave last. Their epochs are others."""

    chance: Random
    before: GrantNumbers | None

    def getrandbits(self, bits: int) -> int:
        if bits <= 32 or self.before is None:
            return self.chance.getrandbits(bits)
        return max(0, self.before._grant - self.chance.randint(0, 3))


async def run_directory(process: Process, control: ControlNet, directory: EmbeddedDirectory) -> None:
    control.listen(process, DIRECTORY, [DirectoryService(directory).handlers()])


async def run_router(clock: SimClock, placement: Placement, ready: Callable[[ReferenceBackend], None]) -> None:
    cluster = Cluster(GrpcDirectory(DIRECTORY), Channels(clock, _IDLE_SECONDS), clock, Metrics())
    backend = ReferenceBackend(cluster, placement)
    ready(backend)
    await cluster.run(backend)


@contextmanager
def seams(control: ControlNet, channels: ChannelNet, hosts: dict[str, Host], chance: Random) -> Iterator[None]:
    """Put the simulation in the place of what would leave it."""

    def attach_memory(socket_dir: FilePath, attached: Attached, timeout: float) -> tuple[Any, Doorbell]:
        return hosts[str(socket_dir)].attach_memory(attached)

    with ExitStack() as stack:
        for target, name, replacement in (
            (rpc, "connect", control.connect),
            *channels.list_patches(),
            (attachment_module, "attach_memory", attach_memory),
            (bells_module, "Doorbell", _Bell),
            (store_module, "BlockPool", WatchedPool),
            (store_module, "GrantTable", WatchedGrants),
            (
                CostModel,
                "computing",
                lambda _: 1.0,
            ),  # prompts are short here: what can be read is, and by several where that can be
            (shares_module, "_EXTRA_PEER_SECONDS", 0.0),
            (demand, "_MIN_READS", 1),  # and few
            (idle, "IDLE_SECONDS", 1.0),  # so that copies find something to take the place of
            (engine_module, "_MAX_BYTES_IN_FLIGHT", MOST_BYTES_ON_WAY),
            (scheduler, "_MAX_BYTES_IN_FLIGHT", MOST_BYTES_OF_LINK),
        ):
            stack.enter_context(mock.patch.object(target, name, replacement))
        stack.enter_context(mock.patch("secrets.token_hex", lambda size: f"{chance.getrandbits(8 * size):0{2 * size}x}"))
        yield


async def _either(signal: asyncio.Event, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            await signal.wait()
    except TimeoutError:
        return
