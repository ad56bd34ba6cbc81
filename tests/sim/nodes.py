"""The processes of a simulated cluster. Sidecars, reference workers, routers and the directory are the product's own."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

from aiohttp import web

from kvferry.clock import SystemClock
from kvferry.common.options import parse
from kvferry.common.protocol.generation import ORDER_FIELD
from kvferry.config import DaemonConfig, PathPolicy, RouterConfig, WorkerConfig
from kvferry.errors import KvferryError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.router.app import Router
from kvferry.router.main import DirectoryService
from kvferry.types import Role, Verify
from kvferry.workers.device.slots import Purpose
from kvferry.workers.reference import main
from kvferry.workers.reference.server import Server
from tests.sim.cluster_loop import Listener, Program
from tests.sim.control_net import ControlNet
from tests.sim.data_net import Violation
from tests.sim.faults import NONE
from tests.sim.loop import Life, current
from tests.sim.machine import DIRECTORY
from tests.sim.model import MODEL, TOKEN_BYTES, HashModel, Letters

FINGERPRINTS = tuple(Fingerprint(MODEL, revision, "float16") for revision in "12")

_SIDECAR = parse(DaemonConfig, [f"--directory={DIRECTORY}"], {}, prog="daemon")
_WORKER = parse(WorkerConfig, ["--role=both", f"--model={MODEL}", "--socket-dir=unset"], {}, prog="worker")
_HTTP_PORT = 8000
_RESTART_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Place:
    """What a node's sidecar and worker are started with. Nodes on one ``machine`` can share memory."""

    name: str
    role: Role
    paths: PathPolicy = PathPolicy.AUTO
    machine: str = "here"
    store_tokens: int = 128
    block_tokens: int = 4
    chunk_tokens: int = 16
    max_sequences: int = 8
    fingerprint: Fingerprint = FINGERPRINTS[0]
    dtype: str = "float16"
    verify: Verify = Verify.FULL


class Service:
    """A program that is started again and again, each time as a new ``process``."""

    def __init__(self, world, name, clock):
        self.name = name
        self.process = None
        self._world = world
        self._clock = clock
        self._random = world.make_random(name)

    @property
    def is_running(self):
        return self.process is not None and self.process.life is Life.RUNNING

    def start(self):
        """Start the program, unless it has a process."""
        if self.process is None or self.process.life is Life.DEAD:
            self.process = Program(self.name, self._world.loop, *self._clock)
            self.process.service = self
            self.process.start(self._run())

    async def _run(self):
        raise NotImplementedError


class DirectoryNode(Service):
    async def _run(self):
        self.content = EmbeddedDirectory(SystemClock())
        self._world.machine.net.listen(self.process, DIRECTORY, [DirectoryService(self.content).handlers()])


class RouterNode(Service):
    """A router with its HTTP server. Its clients' connections have no faults, so that they see exactly what it does."""

    def __init__(self, world, name, clock, address, config: RouterConfig):
        super().__init__(world, name, clock)
        self.url = f"http://{address}:{_HTTP_PORT}"
        self.config = replace(config, host=address)
        self.router = None

    async def _run(self):
        router = self.router = Router(self.config, GrpcDirectory(DIRECTORY))
        router.cluster.rng.seed(self._random.random())
        runner = web.AppRunner(router.application, access_log=None, handler_cancellation=True)
        await runner.setup()
        net = ControlNet(self._world.loop.true, self._random, NONE, self._world.log)
        await web.SockSite(runner, Listener(net, self.config.host, _HTTP_PORT)).start()
        await router.cluster.run(router.backend)


class SidecarNode(Service):
    def __init__(self, world, place, clock):
        super().__init__(world, f"{place.name}.sidecar", clock)
        self.place = place
        self.socket_dir = world.machine.root / place.name
        self.socket_dir.mkdir()
        self.sidecar = None
        self.primary = None

    def list_pools(self):
        """Return the pools to which a worker has attached."""
        if self.process.life is Life.DEAD or self.primary is None:
            return []
        return [pool for pool in self.sidecar._nodes.values() if pool.state.generation_or_none]

    async def _run(self):
        place = self.place
        nbytes = place.store_tokens * TOKEN_BYTES
        config = replace(
            _SIDECAR,
            node=place.name,
            socket_dir=self.socket_dir,
            listen=f"{place.name}:{self._random.choice((1, 2))}",  # A restart may change the port.
            pool_bytes=nbytes,
            store_bytes=self._random.choice((0, nbytes)),  # Both give a store of that size.
            path=place.paths,
            verify=place.verify,
        )
        self.primary = None
        async with AsyncExitStack() as stack:
            self.sidecar = Sidecar(config, stack)
            self.sidecar._host = place.machine
            async with self.sidecar.running() as self.primary:
                await self.primary.drained.wait()
            self._world.log("has left")
            self._world.machine.net.at(self._world.loop.true.time(), None, current().kill)
            await asyncio.Future()


class WorkerNode(Service):
    """``instance`` is None until the current process serves."""

    def __init__(self, world, place, clock, address, socket_dir):
        super().__init__(world, f"{place.name}.worker", clock)
        self.place = place
        self.instance = None
        self._config = replace(
            _WORKER,
            role=place.role,
            socket_dir=socket_dir,
            listen=f"{address}:{_HTTP_PORT}",
            block_tokens=place.block_tokens,
            chunk_tokens=place.chunk_tokens,
            max_sequences=place.max_sequences,
        )

    async def _run(self):
        world = self._world
        self.instance = None
        layer_seconds = 0.02 * self._random.random()
        model = HashModel(
            self.place.fingerprint, self.place.dtype, lambda: world.loop.pause(layer_seconds * self._random.random())
        )
        process = current()
        try:
            await main._serve_until_signal(self._config, model, Path("/nowhere"))
        except KvferryError as error:
            world.log(f"exits: {error}")
        except asyncio.CancelledError:
            world.log("exits")
        # Its supervisor starts it again.
        now = world.loop.true.time()
        world.machine.net.at(now, None, process.kill)
        world.machine.net.at(now + _RESTART_SECONDS, None, world.restart, self)

    def create_server(self, instance, text, context):
        self.instance = instance
        server = Server(instance, text, context)

        def create_application(**options):
            application = server.create_application(**options)
            application.middlewares.insert(0, self._log_request)
            return application

        return SimpleNamespace(create_application=create_application, leave=server.leave)

    @web.middleware
    async def _log_request(self, request, handler):
        if not (order := json.loads(await request.read() or "{}").get(ORDER_FIELD)):
            return await handler(request)
        name = request.headers["x-request-id"]
        self._world.request_names[order["id"]] = name
        self._world.num_computations[name] += not order["source"]
        if not order["is_prefill"]:
            self._world.decoders[name] = self._world.hosts[self.place.name]
        task = f"{'prefill' if order['is_prefill'] else 'decode'} of {order['attempt']}"
        self._world.log(f"{task} begins" + (f" after {len(order['output'])} tokens" if order["output"] else ""))
        try:
            response = await handler(request)
        except asyncio.CancelledError:
            self._world.log(f"{task} is aborted")
            raise
        self._world.log(f"{task} ends with HTTP {response.status}")
        return response


class Host:
    """A sidecar and its worker, which share a clock."""

    def __init__(self, world, place, clock, address):
        self.place = place
        self.sidecar = SidecarNode(world, place, clock)
        self.worker = WorkerNode(world, place, clock, address, self.sidecar.socket_dir)
        world.machine.hosts[self.sidecar.name] = self

    @property
    def is_attached(self):
        """Whether the worker uses both pools of the sidecar that runs now."""
        pools = [pool for pool in self.sidecar.list_pools() if pool.state.session_or_none]
        instance = self.worker.instance
        if not (self.worker.is_running and self.sidecar.is_running and instance and len(pools) == 2):
            return False
        return instance.cache.is_attached and instance._store.attachment is not None

    def require_slots(self, address, session_number, slots, *, is_receive):
        """Check that a transfer accesses only staging slots that are leased for it, while the worker uses that pool."""
        if self.worker.instance is None or self.worker.process.life is Life.DEAD:
            return
        session = self.worker.instance.cache._session
        attached = session.attachment and session.attachment.attached
        if not attached or (attached.address, attached.attachment) != (address, session_number):
            return
        purposes = [session.memory.slots.purposes.get(slot) for slot in slots]
        if any(purpose is None or (purpose is Purpose.RECEIVE) != is_receive for purpose in purposes):
            Violation(f"a transfer accesses slots of {self.worker.name} that are not leased for it")

    def list_leaks(self):
        """Return what requests have left in the worker and in the sidecar."""
        found = {}
        if instance := self.worker.instance:
            scheduler = instance.engine.scheduler
            session = instance.cache._session
            found["sequences"] = scheduler.num_admitted or scheduler.waiting or scheduler.running or scheduler.usage
            found["hand-offs"] = session.handoffs or session.engine.sender.offers or session._expected
            found["staging slots"] = session.memory.slots.purposes
        for pool in self.sidecar.list_pools():
            generation = pool.state.generation
            name = pool.address.node
            owners = [each.owner for each in generation.store.holdings()]
            found[f"blocks of {owners} in {name}"] = owners
            found[f"bytes on their way from {name}"] = generation.engine._credit.used
            found[f"pushes in {name}"] = pool.pushes.num_in_flight
            found[f"windows in {name}"] = generation.receiver._windows or generation.receiver.expected
        for rank in self.sidecar.sidecar._connector._ranks.values():
            if rank.takes_offers:
                found["offers"] = not rank.channel.exchange.offers.is_empty
                found["fills"] = not rank.channel.exchange.fills.is_empty
        return [f"{self.place.name} has {what}" for what, left in found.items() if left]


def list_worker_patches(net):
    """Return the replacements that give ``kvferry worker`` a tokenizer and a simulated listener."""

    def listen(address):
        host, _, port = address.partition(":")
        return Listener(net, host, int(port))

    def create_server(*arguments):
        return current().service.create_server(*arguments)

    return [
        (main, "tokenizer", SimpleNamespace(load=lambda _: Letters())),
        (main, "get_credentials", lambda: None),
        (main, "_listen", listen),
        (main, "Server", create_server),
    ]
