"""A sidecar with one transfer pool per rank, over the simulated networks."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path as FilePath
from types import SimpleNamespace
from unittest import mock

import numpy as np

from kvferry.config import PathPolicy
from kvferry.errors import PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.proto.codec import api
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.engine import Engine
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import Incarnation, NodeAddress, NodeId, Path
from tests.sim.checked_store import CheckedStore
from tests.sim.data_net import Checks, DataPort, SimTransport, run_link
from tests.sim.handoff.plan import Direct
from tests.sim.loop import Process, SimClock

_ARENA_BYTES = 1 << 16


class _Port(DataPort):
    """Checks each access to the arena against what its rank holds, for as long as the rank uses that arena."""

    def __init__(self, world, process, identity, memory, rank):
        super().__init__(world.data, process, identity, memory)
        self.rank = rank
        self.is_closed = False
        self._ports = world.ports
        self._ports.append(self)

    def close(self):
        self.is_closed = True
        for window in self._windows.values():
            window.closed = True
            for write in window.landing:
                write.broken = True
        super().close()
        for port in self._ports:
            for link in [link for link in port.links if link.target is self]:
                link.cut()

    def require_held(self, write):
        self.rank.require_access(self.memory, self.find_blocks(write.batch.remote_offsets, write), is_write=True)

    def require_held_to_read(self, write):
        if not self.is_closed:
            self.rank.require_access(self.memory, self.find_blocks(write.batch.local_offsets, write), is_write=False)


class Sidecar:
    """One incarnation of an engine's sidecar."""

    def __init__(self, world, spec):
        self.process = Process(f"{spec.name}/sidecar", world.loop)
        self.data_port = SimpleNamespace(services={}, advertised=spec.name)
        self.arenas = [np.zeros(_ARENA_BYTES, np.uint8) for _ in range(spec.num_ranks)]
        self.pools = []
        self.spec = spec
        self._world = world
        self._clock = SimClock(world.loop)
        self._random = world.make_random(f"sidecar {spec.name} {len(world.loop.processes)}")
        self.process.start(self._run())

    def list_leaks(self):
        counts = {}
        for number, pool in enumerate(self.pools):
            channel = self.connector._ranks[number].channel
            store = pool.state.generation.store
            counts[f"offers in pool {number}"] = not channel.exchange.offers.is_empty
            counts[f"fills in pool {number}"] = not channel.exchange.fills.is_empty
            counts[f"held loads in pool {number}"] = channel.exchange.holds
            export = self._world.exports.get(pool.state.session)
            counts[f"device grants in pool {number}"] = export and export.windows
            counts[f"pushes in pool {number}"] = pool.pushes.num_in_flight
            counts[f"holds in pool {number}"] = store.counts().free != store.layout.blocks
            counts[f"expected windows in pool {number}"] = pool.state.generation.receiver.expected
            counts[f"bytes in flight in pool {number}"] = pool.state.generation.engine._credit.used
        counts["calls to peers"] = any(peer.calls for peer in self.connector._peers._peers.values())
        counts["calls from peers"] = any(caller._calls for caller in self.connector._callers._callers)
        return [f"{self.process.name} has {what}" for what, count in counts.items() if count]

    async def _run(self):
        spec = self.spec
        control = self._world.control
        self.connector = ConnectorService(Channels(self._clock, 100.0), self.data_port, spec.name)
        control.listen(self.process, f"{spec.name}:1", [self.connector.inbound_handlers()])
        for number in range(spec.num_ranks):
            name = f"{spec.name}.{number}"
            address = NodeAddress(NodeId(name), Incarnation(f"{self._random.getrandbits(64):016x}"))
            endpoint = DataEndpoint(spec.host, f"{name}/data.sock", f"{name}:2")
            create = partial(self._create_generation, number, GrantNumbers(self._random))
            self.pools.append(BasePool(address, endpoint, _ARENA_BYTES, self._clock, create))
            control.listen(self.process, f"unix:{name}", [[(api.ATTACH, partial(self._attach, number))]])
        await asyncio.gather(*(pool.holds.sweep() for pool in self.pools))

    async def _attach(self, number, worker, _):
        pool = self.pools[number]
        pool.require_vacant()
        await self.connector.register(self._world.engines[self.spec.name].ranks[number].info, pool, FilePath("rank"))
        session, attached = await pool.attach(worker)
        if self.spec.direct is not Direct.OFF:
            self._export_device(pool, session)
        try:
            yield attached
            await session.over
        finally:
            pool.detach(session)

    def _export_device(self, pool, session):
        rank = pool.state.generation.receiver.rank
        port = _Port(self._world, self.process, Identity(pool.address, rank.layout, session.worker.fingerprint), rank.cache, rank)
        transport = SimTransport(self._world.data, Path.TCP, port)
        if self.spec.direct is Direct.BROKEN:
            transport.connect = mock.Mock(side_effect=PeerUnavailableError("no NIC can read the device"))
        session.device_engine = self._create_engine(port, {Path.TCP: transport}, None)
        session.on_end(session.device_engine.close)

    def _create_engine(self, port, transports, checks):
        address = port.identity.address
        layout = port.identity.layout
        run = partial(run_link, self.process)
        return Engine(address, layout, transports, PathPolicy.AUTO, self.spec.host, self._clock, self._random, run, checks)

    def _create_generation(self, number, numbers, layout, fingerprint, on_settled):
        world = self._world
        pool = self.pools[number]
        arena = self.arenas[number]
        clock = self._clock
        rank = world.engines[self.spec.name].ranks[number]
        port = world.data.ports[pool.endpoint.tcp] = _Port(
            world, self.process, Identity(pool.address, layout, fingerprint), arena, rank
        )
        checks = Checks(world.data, self.process, layout, arena)
        store = CheckedStore(layout, fingerprint, numbers, clock, port, 0, on_settled, world.plan.verify, checks)
        store.port, port.store = port, store

        def receive(request, draft=None, original=store.receive):
            grant = original(request, draft)
            port.requests[grant.grant, grant.epoch] = request.request
            return grant

        store.receive = receive
        store.expect_window = port.expect_window
        transports = {path: SimTransport(world.data, path, port) for path in (Path.SHM, Path.TCP)}
        return PoolGeneration(port, store, self._create_engine(port, transports, checks), port)
