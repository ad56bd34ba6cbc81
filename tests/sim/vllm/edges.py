"""Puts the simulation in the place of the connector's sockets, threads, clock and device."""

import asyncio
import logging
import os
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from types import SimpleNamespace
from unittest import mock

import msgspec
from vllm.v1.engine import core
from vllm.v1.worker.gpu import kv_connector

from kvferry.common.prefixes import prompt_keys
from kvferry.kvstore.daemon.handoff import callers, peers
from kvferry.proto.codec import rpc
from kvferry.proto.codec.framed import FramedChannel
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import Hello
from kvferry.workers import attachment, engine_check
from kvferry.workers.handoff import link
from kvferry.workers.session import endpoint
from kvferry.workers.vllm import connector, metadata
from kvferry.workers.vllm.audit import hooks  # noqa: F401 - an import during a run would keep that run's clock
from kvferry.workers.vllm.cache import rank
from kvferry.workers.vllm.handoff import device_cache, loads
from kvferry.workers.vllm.hooks import setup
from kvferry.workers.vllm.roles import worker
from kvferry.workers.vllm.sidecar import runtime
from kvferry.workers.vllm.store import chains, index
from kvferry.workers.vllm.store import rank as store_rank
from kvferry.workers.vllm.store import scheduler as store_scheduler
from kvferry.workers.vllm.topology import read_topology
from tests.sim.data_net import SimLink
from tests.sim.handoff.sockets import Socket
from tests.sim.loop import Life, current
from tests.sim.vllm import threads
from tests.sim.vllm.device import Copier

engine_check._exists = cache(engine_check._exists)  # Every rank of every run repeats the start-up check.


def _ignore(*_, **__):
    pass


async def _skip(*_):
    pass


class _Sockets:
    """The sockets of a world's ranks and sidecars that do not carry gRPC."""

    AF_UNIX = SOCK_STREAM = SOCK_NONBLOCK = 0

    def __init__(self, world):
        self._world = world

    def connect(self, target, *_):
        """A call that the rank's sidecar would relay goes straight to the peer."""
        return self._world.control.connect(target.partition("#")[2] or target)

    def socket(self, *_):
        sock = Socket(self._world.control, current(), is_local=True)
        sock.connect = lambda path: setattr(sock, "pool", path.rpartition("/")[0])
        return sock

    def send_fds(self, sock, frames, fds):
        sidecar = self._find_sidecar(sock.pool)
        hello = msgspec.msgpack.decode(frames[0][4:], type=Hello)
        theirs = sock.pair(sidecar.process)
        marks = self.open_marks(os.dup(fds[0]))

        def accept():
            pool = sidecar.pools.get(sock.pool)
            if pool and pool.state.worker_or_none and pool.state.session.number == hello.attachment:
                sidecar.connector.open_channel(pool, theirs, marks, hello.max_staged)
            else:
                theirs.close()

        self._world.control.at(self._world.loop.time(), sidecar.process, accept)

    def open_marks(self, fd=None):
        self._world.marks.append(Marks(fd))
        return self._world.marks[-1]

    def connect_peer(self, located):
        target, _, name = located.partition("@")
        sidecar = self._world.sidecars[name]
        if (serve := sidecar.data_port.services.get(target)) is None or sidecar.process.life is Life.DEAD:
            raise ConnectionRefusedError
        sock = Socket(self._world.control, current(), is_local=False)
        self._world.control.later(sidecar.process, serve, sock.pair(sidecar.process), _ignore)
        return sock, None

    def attach_memory(self, directory, attached, _):
        sidecar = self._find_sidecar(directory)
        if (pool := sidecar.pools.get(str(directory))) is None or pool.address != attached.address:
            raise attachment.PeerUnavailableError("the sidecar has restarted")
        return SimpleNamespace(array=sidecar.arenas[str(directory)], close=_ignore)

    async def connect_framed(self, directory):
        channel = rpc.connect(f"unix:{directory}/control.sock")
        calls = {"call": partial(rpc.call, channel), "stream": lambda *call: rpc.stream(channel, *call[:2], None, call[2])}
        return SimpleNamespace(is_open=True, transport=SimpleNamespace(abort=_ignore, get_write_buffer_size=int), **calls)

    def _find_sidecar(self, directory):
        return self._world.sidecars[str(directory).partition("/")[0]]


@contextmanager
def replace_edges(world):
    loop = world.loop
    sockets = _Sockets(world)
    logger = logging.getLogger("kvferry")
    handler = logging.Handler(logging.WARNING)
    handler.emit = world.note_record
    replacements = (
        (time, "monotonic", loop.time),
        (time, "sleep", _ignore),
        (asyncio, "new_event_loop", lambda: loop),
        (asyncio, "run_coroutine_threadsafe", loop.run_blocking),
        *((module, "threading", threads.THREADING) for module in (runtime, index, store_rank, store_scheduler)),
        (loads.Loads, "wait", threads.wait_for_load),
        (rpc, "connect", sockets.connect),
        (link, "socket", sockets),
        (link, "SharedChannel", lambda *_: None),  # The simulation has no epoll.
        (link, "Marks", sockets.open_marks),
        (peers, "_open_socket", sockets.connect_peer),
        (callers.Callers, "_shake_hands", lambda *_: asyncio.get_running_loop().run_in_executor(None, lambda: None)),
        (FramedChannel, "try_connect", _skip),
        (FramedChannel, "connect", sockets.connect_framed),
        (attachment, "attach_memory", sockets.attach_memory),
        (attachment, "_take_over", _skip),
        (attachment, "resolve_socket_dir", lambda directory: directory),
        (attachment, "explain_denied", _ignore),
        (endpoint.RankEndpoint, "_listen", _skip),
        (endpoint, "allow_sidecar", _ignore),
        (endpoint, "use_local_credentials", lambda *_, **__: None),  # Simulated sockets have no TLS.
        (store_rank, "identify_socket", lambda _: (1,)),
        (store_scheduler, "identify_socket", lambda _: (1 + world.plan.has_remote_ranks,)),
        (SimLink, "_require_bounded", _ignore),
        (sys, "argv", ["vllm", "serve"]),
        (setup, "read_topology", lambda engine: replace(read_topology(engine), is_lockstep=world.plan.is_lockstep)),
        (device_cache, "Copier", Copier),
        (connector.KvferryConnector, "is_on_gpu", staticmethod(lambda _: True)),
        (connector.KvferryConnector, "open_device", lambda self, _: self._vllm_config.simulated_engine.device),
        # Prompts are short here, so the parts that later turns reuse are too.
        (prompt_keys, "_MAX_CHUNK_BLOCKS", (1, 2, 3)[world.plan.seed % 3]),
        (store_scheduler, "_MIN_LONG_TOKENS", (16, 64)[world.plan.seed % 2]),
        (store_scheduler, "_BREAK_EVEN_TOKENS", (256, 256, 8)[world.plan.seed % 3]),
        (metadata, "_CHUNK_BYTES", 64),
        (chains, "_CHUNK_KEYS", 4),
        (index, "_NUM_NEAR_BOUNDARIES", (2, 16)[world.plan.seed % 2]),
        # Each worker sets these three for itself.
        (worker, "get_process_groups", None),
        (rank, "gather_stages", None),
        (kv_connector, "get_kv_transfer_group", None),
        (kv_connector, "is_forward_context_available", lambda: True),
        (kv_connector, "get_forward_context", _ignore),
        (core, "freeze_gc_heap", _ignore),
        (core, "enable_envs_cache", _ignore),
        (logger, "handlers", [handler]),
        (logger, "propagate", False),
    )
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, KVFERRY_FEATURES=world.plan.features))
        for target, name, replacement in replacements:
            stack.callback(setattr, target, name, vars(target)[name])
            setattr(target, name, replacement)
        yield
