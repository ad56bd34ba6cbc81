"""An engine's sidecar, with a transfer pool for each rank and the store pools that they share, over the simulated networks."""

import asyncio
from functools import partial
from pathlib import Path as FilePath
from types import SimpleNamespace

import numpy as np

from kvferry.config import PathPolicy
from kvferry.control import RankPools
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.kvstore.daemon.rpc.services import PoolServices
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.eviction.adaptive import Adaptive
from kvferry.proto.codec import api
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.engine import Engine
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import Incarnation, NodeAddress, NodeId, Path
from tests.sim.data_net import ClosingPort, SimTransport, run_link
from tests.sim.loop import Process, SimClock


class Sidecar:
    """One incarnation. ``pools`` and ``arenas`` are by socket directory."""

    def __init__(self, world, spec):
        self.process = Process(f"{spec.name}/sidecar", world.loop)
        self.data_port = SimpleNamespace(services={}, advertised=spec.name)
        self.pools = {}
        self.arenas = {}
        self._spec = spec
        self._world = world
        self._clock = SimClock(world.loop)
        self._random = world.make_random(f"sidecar {spec.name} {len(world.loop.processes)}")
        self._channels = Channels(self._clock, 100.0)
        self.connector = ConnectorService(self._channels, self.data_port, spec.name)
        world.control.listen(self.process, f"{spec.name}:1", [self.connector.inbound_handlers()])
        handlers = [[(api.OPEN_RANK, self._open_rank)]]
        world.control.listen(self.process, f"unix:{spec.name}/control.sock", handlers)

    def list_leaks(self):
        counts = {}
        for rank in self.connector._ranks.values():
            if rank.takes_offers:
                counts[f"offers of rank {rank.info.rank}"] = not rank.channel.exchange.offers.is_empty
        for name, pool in self.pools.items():
            if (store := pool.state.store_or_none) is not None:
                counts[f"holds in {name}"] = store.ask(lambda blocks, _: blocks.owners())
        return [f"{self.process.name} has {what}" for what, count in counts.items() if count]

    async def _open_rank(self, request, _):
        transfer = f"rank{request.local_rank}"
        store = f"store{request.store_rank}" if self._spec.store_blocks and request.wants_store else ""
        pool = self._ensure_pool(BasePool, transfer)
        pool.require_vacant()
        if store:
            self._ensure_pool(CachePool, store)
        await self.connector.register(request, pool, FilePath("engine.sock"))
        return RankPools(transfer, store, f"{self._spec.name}:1", is_store_shared=bool(store))

    def _ensure_pool(self, kind, name):
        name = f"{self._spec.name}/{name}"
        if name not in self.pools:
            address = NodeAddress(NodeId(name.replace("/", ".")), Incarnation(f"{self._random.getrandbits(64):016x}"))
            endpoint = DataEndpoint(self._spec.name, f"{name}/data.sock", f"{name}:2")
            create = partial(self._create_generation, name, GrantNumbers(self._random))
            pool = self.pools[name] = kind(address, endpoint, 0, self._clock, create)
            services = PoolServices(pool, EmbeddedDirectory(self._clock), self._random, send_pull=None)
            handlers = dict(services.build_attachment_handlers())
            handlers[api.ATTACH] = partial(self._attach, name, handlers[api.ATTACH])
            self._world.control.listen(self.process, f"unix:{name}/control.sock", [list(handlers.items())])
            asyncio.get_running_loop().create_task(pool.holds.sweep())
        return self.pools[name]

    def _attach(self, name, attach, worker, call):
        """Size the arena for the first worker."""
        if name not in self.arenas:
            layout = worker.layout
            nbytes = layout.pool_bytes if worker.gives_blocks else layout.block_bytes * self._spec.store_blocks
            self.arenas[name] = np.empty(nbytes, np.uint8)
            self.pools[name].arena_bytes = nbytes
        return attach(worker, call)

    def _create_generation(self, name, numbers, layout, fingerprint, on_settled):
        net = self._world.data
        pool = self.pools[name]
        clock = self._clock
        identity = Identity(pool.address, layout, fingerprint)
        # The model finds the effects of a stray access, and the hand-off engine's own simulation checks each access.
        port = net.ports[pool.endpoint.tcp] = ClosingPort(net, self.process, identity, self.arenas[name])
        policy = Adaptive(layout.blocks) if self._world.plan.seed % 2 else None
        port.store = Store(layout, fingerprint, numbers, clock, port, 0, on_settled, policy=policy)
        transports = {Path.TCP: SimTransport(net, Path.TCP, port)}
        run = partial(run_link, self.process)
        engine = Engine(pool.address, layout, transports, PathPolicy.AUTO, self._spec.name, clock, self._random, run, None)
        regions = SimpleNamespace(memory=lambda _: port.memory)
        return PoolGeneration(regions, port.store, engine, port)
