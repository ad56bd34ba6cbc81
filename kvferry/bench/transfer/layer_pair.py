"""Runs the transfer engine against a receiver without sidecars or RPCs, for ``--cost`` and ``--patterns layers``.

The sender sleeps for the time that a layer would take on an accelerator and then announces it, so layer l is transferred while
layer l + 1 is computed. The decode instance waits only for the tail: the time from the last announcement to the last arrival.
"""

from __future__ import annotations

import itertools
import os
import queue
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path as FilePath
from random import Random

import numpy as np
import numpy.typing as npt

from kvferry.bench.transfer.child import cpu_clock, report_failures
from kvferry.bench.transfer.devices import RdmaPort
from kvferry.bench.transfer.memory import Region, Regions, WrongBytesError
from kvferry.bench.transfer.processes import Children, PairError, Usage
from kvferry.clock import SystemClock
from kvferry.common.refusals import Refusals
from kvferry.config import PathPolicy
from kvferry.control import OpenGrant
from kvferry.handoff import DataEndpoint, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import DType, Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions as Registered
from kvferry.transfer.transports.paths import transports
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.transfer.verbs.device import Port
from kvferry.types import BlockId, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Path, RequestId, decode_owner

_FINGERPRINT = Fingerprint(model="bench", revision="0", dtype="float32")
_SOURCE = NodeAddress(NodeId("bench-source"), Incarnation("1" * 16))
_TARGET = NodeAddress(NodeId("bench-target"), Incarnation("2" * 16))
_HOST = "bench"
_TIMEOUT_SECONDS = 50.0
_TENSORS = 2
_BLOCK_TOKENS = 16
_SCATTER_FACTOR = 4
_POISON = 0xA5


@dataclass(frozen=True, slots=True)
class HandoffTiming:
    """Timings of one hand-off in seconds.

    Attributes:
        whole: Time from the first announcement to the last arrival.
        tail: Time from the last announcement to the last arrival.
        elapsed: Time from before ``Engine.open`` to the last arrival.
        cpu_seconds: CPU time of both processes, excluding ``Engine.open``.
        sender_cpu_seconds: The sender's part of ``cpu_seconds``.
        opening_cpu_seconds: Thread CPU time in ``Engine.open``.
        announcing_cpu_seconds: Thread CPU time to announce pages.
    """

    whole: float
    tail: float
    elapsed: float
    cpu_seconds: float
    sender_cpu_seconds: float
    opening_cpu_seconds: float
    announcing_cpu_seconds: float


@dataclass(frozen=True, slots=True)
class _ProcessSpec:
    """Start-up parameters of the sender or receiver process."""

    path: Path
    layout: Layout
    parent_pid: int
    fd: int
    region: int
    directory: FilePath
    threads: int
    streams: int
    ends: tuple[RdmaPort, ...]
    target_pid: int = 0

    @property
    def ports(self) -> list[Port]:
        """The RDMA ports that this process opens."""
        return [end.port for end in self.ends[:1]]


@dataclass(frozen=True, slots=True)
class _SendRequest:
    ticket: Ticket
    blocks: tuple[BlockId, ...]
    compute_seconds: float
    at_once: bool


def build_layout(size: int, total: int) -> Layout | None:
    """Build a layout with ``size``-byte pages and up to 32 layers whose blocks divide ``total`` bytes, or None if none fits."""
    layers = next((count for count in (32, 16, 8, 4, 2, 1) if total % (size * count * _TENSORS) == 0), 0)
    token_bytes = _BLOCK_TOKENS * DType.FLOAT32.itemsize
    if not layers or size % token_bytes:
        return None
    return Layout(
        layers=layers,
        tensors=_TENSORS,
        heads=1,
        head_dim=size // token_bytes,
        dtype=DType.FLOAT32,
        block_tokens=_BLOCK_TOKENS,
    ).sized(total * _SCATTER_FACTOR)


class LayerPair(Children):
    """A sender and a receiver process whose pools have the same layout.

    On the rdma path, ``ends`` holds the sender's and the receiver's port. Raises PairError if either process fails to start.
    """

    def __init__(
        self, path: Path, layout: Layout, directory: FilePath, threads: int, streams: int, ends: tuple[RdmaPort, ...] = ()
    ) -> None:
        super().__init__()
        self._layout = layout
        # Each pool uses the first half of its region, which Regions fills with random data.
        self._memory = Regions(2 * layout.pool_bytes)
        self._random = Random(0)
        self._numbers = itertools.count()
        spec = _ProcessSpec(
            path=path,
            layout=layout,
            parent_pid=os.getpid(),
            fd=self._memory.target.fd,
            region=2 * layout.pool_bytes,
            directory=directory,
            threads=threads,
            streams=streams,
            ends=ends[::-1],
        )
        try:
            self._target = self.start(run_receiver, spec)
            self._target.answer()
            sender = replace(spec, fd=self._memory.initiator.fd, ends=ends, target_pid=self._target.pid)
            self._source = self.start(run_sender, sender)
            self._source.answer()
        except PairError:
            self.close()
            raise
        self.signal(signal.SIGSTOP)

    def handoff(self, total: int, compute_seconds: float, *, at_once: bool) -> tuple[HandoffTiming, Usage]:
        """Run and verify one hand-off of ``total`` bytes. Raises PairError or WrongBytesError if it fails."""
        count = total // self._layout.block_bytes
        blocks = tuple(BlockId(block) for block in self._random.sample(range(self._layout.blocks), count))
        request = OpenGrant(RequestId(f"bench-{next(self._numbers)}"), count * _BLOCK_TOKENS, (), _TIMEOUT_SECONDS)
        self.forget_peak()
        with self.turn():
            ticket: Ticket = self._target.ask(request)
            self._pool(self._memory.target)[:, :, list(ticket.grant.blocks)] = _POISON
            timing: HandoffTiming = self._source.ask(_SendRequest(ticket, blocks, compute_seconds, at_once))
            self._target.ask(True)
            usage = self.usage()
        self._verify(blocks, ticket.grant.blocks)
        return timing, usage

    def _pool(self, region: Region) -> npt.NDArray[np.uint8]:
        *shape, innermost = self._layout.pool_shape
        return region.array[: self._layout.pool_bytes].reshape(*shape, innermost * self._layout.dtype.itemsize)

    def _verify(self, sent: Sequence[BlockId], received: Sequence[BlockId]) -> None:
        source = self._pool(self._memory.initiator)
        target = self._pool(self._memory.target)
        for layer in range(self._layout.layers):
            if not np.array_equal(source[layer][:, list(sent)], target[layer][:, list(received)]):
                raise WrongBytesError(f"layer {layer} of a hand-off differs from the data sent")


def run_receiver(spec: _ProcessSpec, pipe: Connection) -> None:
    """Run the receiver process: reply to each OpenGrant with a ticket, then with True once the blocks are received and freed."""
    with report_failures(spec.directory / "layers-target.log", pipe):
        region = Region.of(spec.parent_pid, spec.fd, spec.region)
        registered = Registered(spec.threads, spec.ports)
        pool = registered.register(region.array, region.fd)
        settled: queue.SimpleQueue[GrantId] = queue.SimpleQueue()
        numbers = GrantNumbers(Random(0))
        store = Store(spec.layout, _FINGERPRINT, numbers, SystemClock(), registered.endpoint, pool, settled.put)
        _scatter(store)
        unix = _socket_path(spec)
        host = spec.ends[0].host if spec.ends else "127.0.0.1"
        receiver = Receiver(_TARGET, _FINGERPRINT, spec.layout, registered, store, unix, f"[{host}]:0", Refusals())
        endpoint = DataEndpoint(host=_HOST, unix=str(unix), tcp=f"[{host}]:{receiver.tcp_port}")
        pipe.send(True)
        while True:
            message: OpenGrant = pipe.recv()
            grant = store.open_grant(message)
            pipe.send(Ticket(grant, _TARGET, endpoint, spec.layout, _FINGERPRINT))
            pipe.recv()
            settled.get()
            if store.adopt(grant.grant, grant.epoch) is None:
                raise RuntimeError("the grant ended before all of its pages arrived")
            store.release(decode_owner(message.request))
            pipe.send(True)


def run_sender(spec: _ProcessSpec, pipe: Connection) -> None:
    """Run the sender process: perform each requested hand-off and reply with its HandoffTiming."""
    with report_failures(spec.directory / "layers-source.log", pipe):
        region = Region.of(spec.parent_pid, spec.fd, spec.region)
        registered = Registered(spec.threads, spec.ports)
        registered.register(region.array, region.fd)
        policy = PathPolicy((spec.path,))
        tcp = TcpOptions(streams=spec.streams)
        paths = transports(Identity(_SOURCE, spec.layout, _FINGERPRINT), registered, SystemClock(), tcp)
        engine = Engine(_SOURCE, spec.layout, paths, policy, _HOST, SystemClock(), Random())
        pipe.send(True)
        while True:
            pipe.send(_send(engine, spec, pipe.recv()))


def _send(engine: Engine, spec: _ProcessSpec, message: _SendRequest) -> HandoffTiming:
    layers = spec.layout.layers
    tokens = message.ticket.grant.tokens
    spans = (
        [PagesReady(0, layers, 0, tokens)] if message.at_once else [PagesReady(layer, 1, 0, tokens) for layer in range(layers)]
    )
    started = time.perf_counter()
    opening = time.thread_time()
    handoff = engine.open(message.ticket, message.blocks, _TIMEOUT_SECONDS)
    opening = time.thread_time() - opening
    target_clock = cpu_clock(spec.target_pid)
    cpu = time.process_time()
    target_cpu = target_clock()
    start_time = last = announcing = 0.0
    for number, span in enumerate(spans):
        time.sleep(0 if message.at_once else message.compute_seconds)
        last = time.perf_counter()
        thread_cpu = time.thread_time()
        start_time = start_time if number else last
        while not handoff.ready(span):
            handoff.wait_for_room(_TIMEOUT_SECONDS)
        announcing += time.thread_time() - thread_cpu
    report = handoff.finish().result(_TIMEOUT_SECONDS)
    ended = time.perf_counter()
    cpu = time.process_time() - cpu
    if report.path is not spec.path:
        raise RuntimeError(f"the hand-off used {report.path.value} instead of {spec.path.value}")
    return HandoffTiming(
        ended - start_time, ended - last, ended - started, cpu + target_clock() - target_cpu, cpu, opening, announcing
    )


def _socket_path(spec: _ProcessSpec) -> FilePath:
    return spec.directory / f"layers-{os.getpid()}.sock"


def _scatter(store: Store) -> None:
    """Release all blocks in random order to imitate a pool that has been serving for a while."""
    owners = [OwnerId(str(number)) for number in range(store.layout.blocks)]
    for owner in owners:
        store.acquire(owner, (), 1)
    Random(1).shuffle(owners)
    for owner in owners:
        store.release(owner)
