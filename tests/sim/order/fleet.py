"""The real records, files and exchange of many sidecars, over a simulated network and directory."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.erasing import service
from kvferry.kvstore.daemon.order import state, storage
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import NodeAddress
from tests.sim.control_net import ControlNet
from tests.sim.faults import NONE
from tests.sim.loop import Life, Process, SimClock, SimLoop, current

_EPOCH = 1_800_000_000 * 10**9
_TTL_SECONDS = 5.0
_IDLE_SECONDS = 120.0


class Network(ControlNet):
    """``cuts`` has the pairs of hosts that exchange no message. It counts each host's calls, and records whom it has called."""

    def __init__(self, loop, random):
        super().__init__(loop, random, NONE, self._count_call)
        self.cuts = set()
        self.num_calls = Counter()
        self.callees = defaultdict(set)
        self._channels = defaultdict(list)

    def loses(self, sender, receiver):
        return sender is not None and receiver is not None and frozenset((sender.name, receiver.name)) in self.cuts

    def connect(self, target, credentials=None):
        channel = super().connect(target, credentials)
        self._channels[current().name].append(channel)
        return channel

    def count_channels(self, name):
        return sum(not channel._closed for channel in self._channels[name])

    def _count_call(self, line):
        self.num_calls[current().name] += 1
        self.callees[current().name].add(line.split()[2].partition(":")[0])


class Directory:
    """Lists the sidecars that have run in the last seconds. It lists one that starts now only after ``lag_seconds``."""

    def __init__(self, fleet):
        self.is_empty = False
        self.is_unreachable = False
        self.lag_seconds = 0.0
        self._fleet = fleet

    async def nodes(self):
        await asyncio.sleep(0.001)
        if self.is_unreachable:
            raise PeerUnavailableError("the directory is failing over")
        now = self._fleet.loop.time()
        listed = [each for each in self._fleet.sidecars if each.is_running or now - each.left_at < _TTL_SECONDS]
        return [each.entry for each in listed if not self.is_empty and now >= each.listed_at]

    async def is_complete(self):
        return True


class Sidecar:
    """One host's sidecar, over all its lives. Its files outlive a restart."""

    def __init__(self, fleet, name):
        self.name = name
        self.left_at = 0.0
        self._fleet = fleet
        self._folder = fleet.root / name

    @property
    def is_running(self):
        return self.process.life is Life.RUNNING

    def start(self, *, uses_values=True):
        """Start a life. ``ready`` finishes when it would begin to serve."""
        fleet = self._fleet
        self.uses_values = uses_values
        self.listed_at = fleet.loop.time() + fleet.directory.lag_seconds
        self.process = Process(self.name, fleet.loop)
        address = NodeAddress(self.name, str(next(fleet.numbers)))
        self.entry = SimpleNamespace(address=address, control=f"{self.name}:1", sidecar="", worker=None)
        self.process.context.run(self._open)
        self.process.start(self.service.run())
        self.ready = self.process.start(self.service.exchange.wait_until_current(for_values=uses_values))

    def kill(self):
        self.left_at = self._fleet.loop.time()
        self.process.kill()

    def freeze(self):
        self.left_at = self._fleet.loop.time()
        self.process.stop()
        self._fleet.net.stopped(self.process)

    def change(self, head, *, is_delete):
        """Record a client's put or delete, and return its stamp."""
        order = self.order
        stamp = order.clock.stamp()
        order.record(order.deletes if is_delete else order.puts, [(head, stamp)], next(order.origins))
        return stamp

    def _open(self):
        fleet = self._fleet
        disk = self._folder / "disk"
        disk.mkdir(parents=True, exist_ok=True)
        clock = SimClock(fleet.loop)
        with mock.patch.dict(state.Order.__init__.__globals__, _LOG_CAPACITY=fleet.log_capacity, time=fleet.clocks):
            self.order = state.Order(clock)
        channels = Channels(clock, _IDLE_SECONDS)
        self.service = service.OrderService(self.order, self.entry.address, fleet.directory, channels, self._folder, disk)
        self.order.storage.adopt([disk])
        self.service.exchange.control = self.entry.control
        fleet.net.listen(self.process, self.entry.control, [[(api.SYNC_ORDER, self._serve)]])

    async def _serve(self, update, _):
        try:
            return await self.service.exchange.serve(update, None)
        finally:  # A message also takes effect if its caller has stopped waiting.
            if self.service.exchange._loaded.is_set():
                self._fleet.on_delivery(self, update)


class Fleet:
    """``on_delivery`` is called with each sidecar and each message that it has accepted."""

    def __init__(self, random, log_capacity=4096, loop_class=SimLoop):
        self.random = random
        self.log_capacity = log_capacity
        self.loop = loop_class(random)
        self.net = Network(self.loop, random)
        self.directory = Directory(self)
        self.sidecars = []
        self.numbers = count()
        self.clocks = SimpleNamespace(monotonic=self.loop.time, time_ns=lambda: _EPOCH + round(self.loop.time() * 1e9))
        self.on_delivery = lambda *_: None

    def run(self, scenario):
        """Run a coroutine, and return its result. The errors of the sidecars' tasks are in ``loop.errors``."""
        with self._installed():
            try:
                return self.loop.run_until_complete(scenario)
            finally:
                self.loop.errors += self.loop.unheard()
                self.loop.afterlife(10.0)

    def add(self, **options):
        """Start a sidecar with a new name."""
        sidecar = Sidecar(self, f"{self.random.getrandbits(16):04x}-{next(self.numbers)}")
        sidecar.start(**options)
        self.sidecars.append(sidecar)
        return sidecar

    @contextmanager
    def _installed(self):
        self.root = Path(tempfile.mkdtemp(prefix="sim-order-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
        with ExitStack() as stack:
            stack.callback(shutil.rmtree, self.root)
            stack.enter_context(mock.patch.object(rpc, "connect", self.net.connect))
            stack.enter_context(mock.patch.object(storage, "time", self.clocks))
            yield
