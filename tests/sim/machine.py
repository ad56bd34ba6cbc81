"""The hosts under the cluster's processes: the store simulation's machine, with hand-offs and with networks that fail.

Every access of a transfer to a pool is checked against who holds the blocks (I1, I5), and every link against its bounds (I9).
"""

from __future__ import annotations

import mmap
import os
import secrets
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from weakref import WeakKeyDictionary

import msgspec
import numpy as np
from aiohttp import web_app

from kvferry.errors import KvferryError
from kvferry.kvstore import arena as arenas
from kvferry.kvstore.daemon import sidecar
from kvferry.kvstore.daemon.blocks import store as store_module
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.links.ahead import connect_ahead
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication import peers, read_server
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import idle
from kvferry.proto.codec import activity
from kvferry.transfer import engine as engine_module
from kvferry.transfer.engine import Engine
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import Hello
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.send import scheduler
from kvferry.types import Path as DataPath
from kvferry.workers.client import operations
from kvferry.workers.client.handoff import transfer
from kvferry.workers.device import copier
from kvferry.workers.handoff import link, memory
from kvferry.workers.session import endpoint
from tests.sim import data_net
from tests.sim.channels import ChannelNet
from tests.sim.checked_store import CheckedStore, WatchedGrants, WatchedPool
from tests.sim.control_net import TICK, ControlNet
from tests.sim.data_net import Checks, ClosingPort, DataNet, SimLink, Violation, run_link
from tests.sim.faults import NONE
from tests.sim.handoff.ranks import _CheckedSlots
from tests.sim.handoff.sockets import Socket
from tests.sim.loop import Life, current
from tests.sim.store import plan as store_plan
from tests.sim.store.machine import Machine, _Transport
from tests.sim.store.network import Network
from tests.support import linux

DIRECTORY = "directory:1"

# The bytes that may be on their way. A hand-off's block has 512.
_MAX_BYTES_OF_POOL = 500
_MAX_BYTES_OF_LINK = 1100


class _Network(Network):
    """Routes calls to a sidecar's pools, and has the faults of a plain ``ControlNet``."""

    parted = ControlNet.parted
    loses = ControlNet.loses


class _Port(ClosingPort):
    """``require_slots`` checks an access to a staging pool against the worker's leases. A store has none."""

    def __init__(self, net, identity, arena, on_arrival, require_slots):
        super().__init__(net, current(), identity, arena)
        self._on_arrival = on_arrival
        self._require_slots = require_slots
        self._owners = {}

    def open_window(self, window, epoch, *arguments):
        entry = self.store._grants._entries[window]
        self.requests[window, epoch] = entry.grant.request
        self._owners[window, epoch] = entry.owner
        super().open_window(window, epoch, *arguments)

    def begin(self, write):
        if not self._windows[write.batch.scope.grant].writers:
            self._on_arrival(self.requests[write.batch.scope], write.link.path, is_handoff=bool(self._require_slots))
        super().begin(write)

    def require_held(self, write):
        blocks = self.find_blocks(write.batch.remote_offsets, write)
        self._require_owned(blocks, [self._owners[write.batch.scope]], f"{self.requests[write.batch.scope]} writes to")
        if self._require_slots:
            self._require_slots(blocks, is_receive=True)

    def require_held_to_read(self, write):
        blocks = self.find_blocks(write.batch.local_offsets, write)
        if self._require_slots:
            self._require_slots(blocks, is_receive=False)
        else:
            self._require_owned(blocks, self.store._pool.owners(), "a peer's copy is read from")

    def _require_owned(self, blocks, owners, what):
        for owner in owners:
            blocks = blocks - set(self.store._pool.blocks_of(owner))
        if blocks:
            raise Violation(f"{what} blocks {sorted(blocks)} of {self.process.name}, which it does not hold")


class _Memory:
    """Stands in for ``PoolMemory``. It has no RDMA port and no NUMA node, and the machine closes its arenas."""

    growth = None
    ports = ()
    adapters = SimpleNamespace(explain=str)

    def __init__(self, nbytes):
        self._allocate(nbytes)

    def place(self, _):
        return False

    def grow(self, nbytes):
        return self._allocate(nbytes) if nbytes > self.arena.size else self.arena.size

    def shrink(self):
        return self._allocate(mmap.PAGESIZE)

    def close(self):
        pass

    def _allocate(self, nbytes):
        fd = linux.memfd_create("arena")
        os.ftruncate(fd, nbytes)
        self.arena = arenas.Arena(fd, nbytes, arenas.ArenaKind.MEMFD)
        return nbytes


class _CopyThread(Executor):
    """Runs its tasks in order, each a moment later."""

    def __init__(self, loop, random, *_):
        self._loop = loop
        self._random = random
        self._free_at = 0.0

    def submit(self, work, /, *arguments, **named):
        self._free_at = max(self._free_at, self._loop.time()) + TICK + self._random.random() * 0.002
        self._loop.call_at(self._free_at, partial(work, *arguments, **named))


class _Copier(copier.Copier):
    """Has no threads that pin memory. About half of its uploads count as too large for the caller's thread."""

    def __init__(self, random, device):
        super().__init__(device)
        self._random = random

    def start_pinning(self, *_):
        pass

    def _is_pinned(self, _):
        return True

    def _can_queue(self, copy, after):
        return super()._can_queue(copy, after) and self._random.random() < 0.5


class ClusterMachine(Machine):
    """``hosts`` has each ``Host`` by the name of its sidecar. ``on_arrival`` is called when a transfer begins to write."""

    def __init__(self, seed, loop, make_random, root, on_arrival):
        plan = store_plan.draw_plan(seed)
        plan = replace(plan, features=frozenset({"peer"}))
        super().__init__(plan, loop, make_random("machine"), root)
        self.net = _Network(loop.true, make_random("control"))
        self.data = DataNet(loop.true, make_random("data"), NONE, self.net.latency, self.net.parted, self.net.at)
        self.hosts = {}
        self._channels = ChannelNet(self.net)
        self._on_arrival = on_arrival
        self._marks = []

    def close(self):
        for marks in self._marks:
            marks.close()
        web_app._cached_build_middleware.cache_clear()  # It would keep the run's processes and their arenas.

    def _list_patches(self):
        random = self._random
        rank_sockets = SimpleNamespace(
            socket=self._create_rank_socket, send_fds=self._send_hello, AF_UNIX=0, SOCK_STREAM=0, SOCK_NONBLOCK=0
        )
        return [
            *super()._list_patches(),
            (sidecar, "open_directory", GrpcDirectory),
            (sidecar, "connect_ahead", connect_ahead),
            (sidecar, "OfferSocket", self._open_offer_socket),
            (link, "socket", rank_sockets),
            (link, "Marks", self._open_marks),
            (endpoint, "allow_sidecar", lambda _: None),
            (operations, "go_first", lambda: None),
            (transfer, "Copier", partial(_Copier, random)),
            (copier, "ThreadPoolExecutor", partial(_CopyThread, self._loop, random)),
            (secrets, "randbits", random.getrandbits),
            (secrets, "token_bytes", lambda size=None: random.randbytes(size or 32)),
            (secrets, "token_hex", lambda size=None: secrets.token_bytes(size).hex()),
            # These would keep a run alive after its end.
            (operations, "_serving", set()),
            (activity, "_activities", WeakKeyDictionary()),
            # These check what they are used for.
            (memory, "SlotTable", _CheckedSlots),
            (store_module, "BlockPool", WatchedPool),
            (store_module, "GrantTable", WatchedGrants),
            (SimLink, "_require_bounded", SimLink._require_bounded),
            # Pages are tiny here, and prompts are short and few. They must still reach the bounds, and be worth copying.
            (engine_module, "_MAX_BYTES_IN_FLIGHT", _MAX_BYTES_OF_POOL),
            (data_net, "MOST_BYTES_ON_WAY", _MAX_BYTES_OF_POOL),
            (scheduler, "_MAX_BYTES_IN_FLIGHT", _MAX_BYTES_OF_LINK),
            (data_net, "MOST_BYTES_OF_LINK", _MAX_BYTES_OF_LINK),
            (CostModel, "computing", lambda _: 1.0),
            (peers, "_EXTRA_PEER_SECONDS", 0.0),
            (peers, "_MIN_READS", 1),
            (idle, "IDLE_SECONDS", 1.0),
            (read_server, "MAX_READ_SECONDS", 20.0),  # A run must outlast a lease.
        ]

    def _allocate(self, config, nbytes, *_, **__):
        pool_memory = _Memory(nbytes)
        pool_memory.open_generation = lambda *arguments: self._open_generation(config, pool_memory.arena, *arguments)
        return pool_memory

    def _open_generation(self, config, arena, node, layout, fingerprint, settled):
        process = current()
        array = np.asarray(arena.array)
        require_slots = None
        if node.state.worker.gives_blocks:
            require_slots = partial(self.hosts[process.name].require_slots, node.address, node.state.session.number)
        port = _Port(self.data, Identity(node.address, layout, fingerprint), array, self._on_arrival, require_slots)
        self.data.ports[node.address.node] = port
        checks = Checks(self.data, process, layout, array)
        policy = policy_of(config.eviction, layout.blocks, config.ttl, layout.block_tokens)
        numbers = GrantNumbers(Random(self._random.random()))
        store = CheckedStore(layout, fingerprint, numbers, node.clock, port, 0, settled, config.verify, checks, policy)
        store.port = port
        port.store = store
        paths = {path: _Transport(self.data, path, port) for path in (DataPath.SHM, DataPath.TCP)}
        start = partial(run_link, process)
        engine = Engine(node.address, layout, paths, config.path, node.endpoint.host, node.clock, self._random, start, checks)
        return PoolGeneration(SimpleNamespace(memory=lambda _: array, rails=tuple), store, engine, port)

    async def _create_server(self, services, *_, **__):
        server = await super()._create_server(services)
        bind_unix = server.bind

        def bind(address):
            if address.startswith("unix:"):
                return bind_unix(address)
            for route in ("", "#store0"):
                self.net.listen(current(), address + route, services)
            return address

        server.bind = bind
        return server

    def _open_offer_socket(self, path, pool):
        async def run(serve):
            self._listeners[str(path)] = current(), partial(_greet, pool, serve)

        return SimpleNamespace(run=run, close=lambda: None)

    def _create_rank_socket(self, *_):
        sock = Socket(self.net, current(), is_local=True)

        def connect(path):
            sock.listener = self._listeners[path]
            if sock.listener[0].life is Life.DEAD:
                raise ConnectionRefusedError

        sock.connect = connect
        return sock

    def _send_hello(self, sock, frames, fds):
        process, greet = sock.listener
        hello = msgspec.msgpack.decode(frames[0][4:], type=Hello)
        self.net.at(self.net.loop.time(), process, greet, sock.pair(process), hello, self._open_marks(os.dup(fds[0])))

    def _open_marks(self, fd=None):
        self._marks.append(Marks(fd))
        return self._marks[-1]


def _greet(pool, serve, sock, hello, marks):
    with suppress(KvferryError):
        if pool.state.session.number == hello.attachment:
            serve(pool, sock, marks, hello.max_staged)
            return
    sock.close()
