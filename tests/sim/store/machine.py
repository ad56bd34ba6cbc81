"""The operating system and network under real sidecars and clients: sockets, shared memory and clocks.

The sidecar's parts that the store does not use are replaced by stubs. Arenas and their descriptors are real.
"""

from __future__ import annotations

import atexit
import fcntl
import os
import secrets
import socket
import struct
import sys
import time
from concurrent import futures
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace

import numpy as np

from kvferry.kvstore import arena as arenas
from kvferry.kvstore.daemon import sidecar, threads
from kvferry.kvstore.daemon.attachment import sockets
from kvferry.kvstore.daemon.blocks import slots
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache import members
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.daemon.membership.announcer import Announcer, Reporter
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.tiers import disk, disk_blocks, disk_threads, object_uploads, restorer
from kvferry.kvstore.disk import stripes
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.objects import bucket, cooldown, scan, sweep
from kvferry.proto.codec import framed, rpc
from kvferry.transfer.engine import Engine
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import Path as DataPath
from kvferry.workers import attachment
from kvferry.workers.client import operations
from kvferry.workers.client.sidecar import jobs
from kvferry.workers.client.store import blocks as store
from kvferry.workers.session import holds
from tests.sim.channels import ChannelNet
from tests.sim.control_net import TICK
from tests.sim.data_net import DataNet, DataPort, SimLink, SimTransport, run_link
from tests.sim.faults import NONE
from tests.sim.loop import Life, current
from tests.sim.store.bucket import ObjectStore
from tests.sim.store.drives import FileSystem
from tests.sim.store.growing import Growing
from tests.sim.store.network import Network, RemoteDirectory
from tests.sim.store.plan import BLOCK_BYTES, EPOCH_SECONDS, LOG_CAPACITY
from tests.support import linux

MAX_RETRY_SECONDS = 2.0
POLL_SECONDS = 0.5
_UNLOCK_ALL = struct.pack("hhqqi4x", fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0)


class _Stub:
    """Accepts every call that a sidecar makes to a part that is left out."""

    advertised = bound_host = tcp_rails = ""
    descriptors = None

    def __init__(self, *_, **__):
        self.memories = []

    def __getattr__(self, name):
        return lambda *_, **__: []

    def find_error(self, _):
        return None

    def list_stalled(self):
        return ()

    async def run(self, *_):
        pass


class _AsyncStub(_Stub):
    async def close(self):
        pass


class _Pipe:
    """One end of a Unix stream socket, as an asyncio transport."""

    def __init__(self, net, process, protocol):
        self._net = net
        self._process = process
        self._protocol = protocol
        self._is_closed = False
        self._last = 0.0
        self.other = None
        process.at_end(self.abort)
        protocol.connection_made(self)

    def is_closing(self):
        return self._is_closed

    def write(self, data):
        self.other.deliver(self.other.receive, data)

    def abort(self):
        if not self._is_closed:
            self._is_closed = True
            self._net.at(self._net.loop.time(), self._process, self._protocol.connection_lost, None)
            self.other.deliver(self.other.abort)

    def deliver(self, callback, *arguments):
        self._last = max(self._last + TICK, self._net.loop.time() + self._net.latency())
        self._net.at(self._last, self._process, callback, *arguments)

    def receive(self, data):
        if not self._is_closed:
            self._protocol.get_buffer(0)[: len(data)] = data
            self._protocol.buffer_updated(len(data))


class _BlockingSocket:
    """The socket of a simulated thread, as the protocol of a ``_Pipe``."""

    def __init__(self, loop):
        self._loop = loop
        self._buffer = bytearray(1 << 16)
        self._received = b""
        self._is_lost = False
        self._seconds = None
        self._wake = lambda: None

    def connection_made(self, pipe):
        self._pipe = pipe

    def connection_lost(self, _):
        self._is_lost = True
        self._wake()

    def get_buffer(self, _):
        return self._buffer

    def buffer_updated(self, nbytes):
        self._received += self._buffer[:nbytes]
        self._wake()

    def setsockopt(self, _level, _option, timeout):
        seconds, microseconds = struct.unpack("ll", timeout)
        self._seconds = seconds + microseconds / 1e6

    def sendall(self, data, _):
        if self._pipe.is_closing():
            raise BrokenPipeError
        self._pipe.write(data)

    def recv(self, _):
        def register(wake):
            self._wake = wake
            self._loop.call_later(self._seconds, wake)

        if not self._received and not self._is_lost:
            self._loop.block(register)
        if not self._received and not self._is_lost:
            raise BlockingIOError
        received = self._received
        self._received = b""
        return received

    def shutdown(self, _):
        self._pipe.abort()

    def close(self):
        self._pipe.abort()


class _Transport(SimTransport):
    """Finds a pool by its node name, because the pools of a sidecar have one data address."""

    def connect(self, endpoint, target, seconds):
        return super().connect(replace(endpoint, tcp=target.node), target, seconds)


class Machine:
    """What all processes of a run share. ``stores`` lists every pool generation with its process."""

    def __init__(self, plan, loop, random, root):
        self.net = Network(loop, random)
        self.files = FileSystem(root, loop, random, plan.io_seconds)
        self.bucket = ObjectStore(loop, random, plan.seed)
        self.directory = RemoteDirectory(self.net)
        self.growing = Growing(plan, loop)
        self.stores = []
        self.pool_arenas = []  # with their processes
        self.root = root
        self._plan = plan
        self._loop = loop
        self._random = random
        self._data = DataNet(loop, random, NONE, self.net.latency, self.net.parted, self.net.at)
        self._channels = ChannelNet(self.net)
        self._listeners = {}  # the process and handler of each Unix socket other than gRPC's
        self._arenas = []

    @contextmanager
    def installed(self):
        patches = [each for each in self._list_patches() if hasattr(*each[:2])]  # A release has fewer constants.
        originals = [(target, name, vars(target)[name]) for target, name, _ in patches]
        for patch in patches:
            setattr(*patch)
        try:
            yield
        finally:
            for original in originals:
                setattr(*original)
            self.files.close()
            for arena in self._arenas:
                arena.close()

    def _list_patches(self):
        loop = self._loop
        random = self._random
        plan = self._plan
        threading = self._loop.make_threading()
        unused = ("FabricMonitor", "Exporter", "LinkService", "StallWatch", "DeviceSocket", "OfferSocket")
        return [
            *self.files.list_patches(),
            *self.growing.list_patches(),
            *self._channels.list_patches(),
            *_list_released_patches(),
            *_list_batch_patches(plan),
            *(_list_log_patches() if "floods" in plan.features else ()),
            *((sidecar, name, _Stub) for name in unused),
            *((module, "threading", threading) for module in (threads, disk_threads, disk_blocks)),
            (threads, "PeerExecutor", lambda *_, **__: threads.OwnThreads()),
            (sidecar, "Prober", _AsyncStub),
            (sidecar, "DataPort", self._open_data_port),
            (sidecar, "SocketDir", _name_sockets),
            (sidecar, "PoolMemory", self._allocate),
            (sidecar, "MemorySocket", self._open_memory_socket),
            (sidecar, "serve_framed", self._serve_framed),
            (sidecar, "open_directory", lambda *_, **__: self.directory),
            (sidecar, "connect_ahead", _Stub().run),
            (sidecar, "_warn_if_store_cannot_fit", lambda _: None),
            (sys.modules.get("kvferry.kvstore.daemon.attachment.opener", sidecar), "find_nodes", lambda *_, **__: ()),
            (sidecar, "find_expected_ports", lambda _: ()),
            (sidecar, "SystemRandom", lambda: random),
            (SimLink, "_require_bounded", lambda *_: None),
            (arenas, "socket", SimpleNamespace(**{**vars(socket), "socket": self._connect_memory})),
            (arenas, "Arena", partial(self._map, arenas.Arena)),
            (framed.FramedChannel, "try_connect", self._connect_framed),
            (framed, "_open_socket", self._open_blocking),
            (sys.modules.get("kvferry.workers.client.store.blocking_calls"), "sleep", lambda _: loop.pause(0.2)),
            (rpc, "connect", self.net.connect),
            (rpc, "new_server", self._create_server),
            (rpc, "bind", lambda server, address, *_, **__: server.bind(address)),
            (rpc, "stop", lambda server, _: server.stop()),
            (bucket, "obstore", self.bucket),
            (bucket, "_open", lambda _: None),
            (scan, "MAX_FAILURES", (1, 128)[plan.seed // 4 % 2]),
            (sweep, "_MIN_READS", (0, 64)[plan.seed // 8 % 2]),
            (bucket, "Random", lambda: random),
            (disk_threads, "SimpleQueue", loop.make_queue),
            (futures, "wait", loop.wait_for_futures),
            (time, "monotonic", loop.time),
            (time, "time", lambda: self._read_wall_clock() / 1e9),
            (time, "time_ns", self._read_wall_clock),
            (jobs, "Future", loop.make_future),
            (secrets, "token_bytes", random.randbytes),
            (secrets, "token_hex", lambda size: random.randbytes(size).hex()),
            (atexit, "register", lambda _: None),
            (operations.BaseClient, "__del__", lambda _: None),  # A process that was killed closes nothing.
            (jobs, "_start_loop", lambda _: loop),
            (operations, "FORK_GUARD", _Stub()),
            (stripes, "CHUNK_SLOTS", plan.index_chunk_slots),
            (disk_blocks, "_EVENTS_PER_STEP", (512, 512, 3)[plan.seed % 3]),
            (slots, "BATCH_BYTES", plan.batch_blocks * BLOCK_BYTES),
            (store, "_MAX_INLINE_BYTES", 0 if "threads" in plan.features else 1 << 30),
            *((part, "run", _Stub.run) for part in (Announcer, Reporter, Replicator) if "peer" not in plan.features),
            (restorer, "_MAX_AT_ONCE", 1 if "queued_restores" in plan.features else 16),  # A run has few calls at once.
            # Recovering sooner makes a run shorter.
            (announcer, "CHECK_SECONDS", MAX_RETRY_SECONDS),
            (cooldown, "_MAX_SECONDS", MAX_RETRY_SECONDS),
            # Polling less often saves most of a run's CPU time.
            (disk, "_POLL_SECONDS", POLL_SECONDS),
            (disk, "_BUSY_POLL_SECONDS", POLL_SECONDS / 2),
            (disk, "_MAX_RETRY_SECONDS", MAX_RETRY_SECONDS),
            (object_uploads, "_POLL_SECONDS", POLL_SECONDS),
            (attachment, "_RETRY_SECONDS", POLL_SECONDS),
            (store, "_RETRY_SECONDS", POLL_SECONDS),
            (restorer, "_RETRY_SECONDS", 0.2),
            (members, "_POLL_SECONDS", POLL_SECONDS),
            (holds, "_RETRY_SECONDS", 0.2),
        ]

    def _read_wall_clock(self):
        """Return the time of day on the current process's host, in nanoseconds."""
        skew_seconds = getattr(current(), "skew_seconds", 0.0)
        return EPOCH_SECONDS * 10**9 + round((self._loop.time() + skew_seconds) * 1e9)

    def _open_data_port(self, *_):
        port = _Stub()
        port.advertised = f"{current().name}:data"
        port.services = {}
        self._channels.listen(current(), port)
        return port

    def _map(self, kind, fd, size, backing):
        """Map an arena. When a process dies, the kernel drops the locks of its descriptors."""
        arena = kind(fd, size, backing)
        arena.touch = lambda: None
        self._arenas.append(arena)
        if backing is arenas.ArenaKind.ATTACHED:
            current().at_end(lambda: arena.fd < 0 or fcntl.fcntl(arena.fd, fcntl.F_OFD_SETLK, _UNLOCK_ALL))
        return arena

    def _allocate(self, config, nbytes, *_, is_sparse=False, **__):
        fd = linux.memfd_create("arena")
        process = current()
        sparse_bytes = self.growing.choose_size(nbytes) if is_sparse else None
        os.ftruncate(fd, sparse_bytes or nbytes)
        arena = arenas.Arena(fd, sparse_bytes or nbytes, arenas.ArenaKind.MEMFD)
        growth = self.growing.create_growth(config, arena, nbytes) if sparse_bytes else None
        self.pool_arenas.append((process, arena))

        def open_generation(node, layout, fingerprint, settled):
            port = DataPort(self._data, process, Identity(node.address, layout, fingerprint), np.asarray(arena.array))
            policy = policy_of(config.eviction, layout.blocks, config.ttl, layout.block_tokens)
            quotas = {quota.namespace: quota.blocks(layout) for quota in config.quota}
            numbers = GrantNumbers(Random(self._random.random()))
            clock = node.clock
            options = {"policy": policy, "quotas": quotas, "num_usable": growth and growth.num_usable}
            port.store = Store(layout, fingerprint, numbers, clock, port, 0, settled, **options)
            self.stores.append((process, port.store))
            self.growing.watch(arena, port.store)
            self._data.ports[node.address.node] = port
            paths = {path: _Transport(self._data, path, port) for path in (DataPath.SHM, DataPath.TCP)}
            start = partial(run_link, process)
            engine = Engine(node.address, layout, paths, config.path, node.endpoint.host, clock, self._random, start)
            regions = SimpleNamespace(memory=lambda _: arena.array, rails=tuple)
            return PoolGeneration(regions, port.store, engine, port)

        adapters = SimpleNamespace(explain=str)
        memory = SimpleNamespace(arena=arena, open_generation=open_generation, ports=(), adapters=adapters, close=lambda: None)
        memory.growth = growth
        return memory

    def _open_memory_socket(self, path, *arguments):
        machine = self

        class Listener(sockets._Listener):
            def __init__(self, *_):
                self._socket = _Stub()

            async def _accept_all(self, serve):
                machine._listeners[str(path)] = current(), serve

        return type("MemorySocket", (sockets.MemorySocket, Listener), {})(path, *arguments)

    @contextmanager
    def _connect_memory(self, *_):
        """Yield a client socket whose ``connect`` returns once the sidecar has responded."""
        ours, theirs = socket.socketpair()

        def connect(path):
            process, serve = self._listeners[path]

            def register(wake):
                process.start(serve(theirs)).add_done_callback(wake, context=process.context.copy())
                process.at_end(wake)

            self._loop.pause(self.net.latency())
            if process.life is not Life.DEAD:
                self._loop.block(register)
            theirs.close()

        with ours, theirs:
            yield SimpleNamespace(settimeout=lambda _: None, connect=connect, recvmsg=ours.recvmsg)

    @asynccontextmanager
    async def _serve_framed(self, directory, handlers):
        connections = set()
        by_name = {method.method: handler for method, handler in handlers}
        self._listeners[str(directory)] = current(), partial(framed._Served, by_name, connections)
        yield

    async def _connect_framed(self, directory):
        process, serve = self._listeners[str(directory)]
        if process.life is Life.DEAD:
            return None
        channel = framed.FramedChannel()
        ours = _Pipe(self.net, current(), channel)
        theirs = _Pipe(self.net, process, serve())
        ours.other = theirs
        theirs.other = ours
        return channel

    def _open_blocking(self, path, _seconds=None):
        process, serve = self._listeners[str(path.parent)]
        if process.life is Life.DEAD:
            raise ConnectionRefusedError
        connection = _BlockingSocket(self._loop)
        ours = _Pipe(self.net, current(), connection)
        theirs = _Pipe(self.net, process, serve())
        ours.other = theirs
        theirs.other = ours
        return connection

    async def _create_server(self, services, *_, **__):
        def bind(address):
            if address.startswith("unix:"):
                self.net.listen(current(), address, services)
                return address
            for route in ("", "#store0", "#store1", "#store2"):
                self.net.listen(current(), f"{current().name}:control{route}", services)
            return f"{current().name}:control"

        async def do_nothing(*_):
            pass

        return SimpleNamespace(bind=bind, start=do_nothing, stop=do_nothing)


def _name_sockets(path):
    names = {name: path / f"{name}.sock" for name in ("control", "memory", "device", "data", "offers", "engine")}
    return SimpleNamespace(path=path, close=lambda: None, **names)


def _list_batch_patches(plan):
    """Vary the limits of batches of values. In some runs, clients make the calls of release 0.6."""
    if (service := sys.modules.get("kvferry.kvstore.daemon.cache.writes")) is None:
        return []
    values = sys.modules["kvferry.workers.client.store.values"]
    return [
        (service, "_MAX_SHARE", service._MAX_SHARE if plan.seed % 5 < 2 else 1.0),  # Pools are small here.
        (sys.modules[values.ValueCalls.__module__], "MAX_VALUES", 256 if plan.seed % 11 > 2 else 2),
    ]


def _list_log_patches():
    return [
        (sys.modules.get("kvferry.kvstore.daemon.order.state"), "_LOG_CAPACITY", LOG_CAPACITY),
        (sys.modules.get("kvferry.kvstore.daemon.order.storage"), "_MERGE_ROWS", LOG_CAPACITY // 8),
    ]


def _list_released_patches():
    """Make released clients leave their locks on the arena unclaimed. The released sidecar takes none."""
    if (locks := getattr(arenas, "arena_locks", None)) is None:
        return []
    claim = locks.claim
    return [(locks, "claim", lambda *arguments: current().is_released or claim(*arguments))]
