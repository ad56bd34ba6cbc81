"""The control network between hosts, and the directory that their sidecars share."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

from kvferry.clock import SystemClock
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.directory import EmbeddedDirectory, placements
from kvferry.proto.codec import rpc
from tests.sim.control_net import ControlNet
from tests.sim.faults import NONE
from tests.sim.loop import current


class _Handlers:
    """The handlers behind one route. Each is built on first use, because a run calls few of them."""

    def __init__(self, services, route):
        self._services = services
        self._route = route
        self._built = {}

    def get(self, path):
        if path not in self._built:
            for service in self._services:
                for method, handler in service:
                    if method.path == path:
                        self._built[path] = rpc.serve(method, partial(self._serve, handler))
        return self._built.get(path)

    def _serve(self, handler, request, call):
        routed = SimpleNamespace(route=self._route, peer="simulated", caller="", remaining_seconds=call.remaining_seconds)
        return handler(request, routed)


class Network(ControlNet):
    """``isolated`` names the hosts that exchange no message with other hosts. They still reach the directory."""

    def __init__(self, loop, random):
        super().__init__(loop, random, NONE, lambda _: None)
        self.isolated = set()

    def listen(self, process, target, services):
        super().listen(process, target, ())
        self.servers[target].handlers = _Handlers(services, target.partition("#")[2])

    def parted(self, sender, receiver):
        if not self.isolated or sender is receiver:
            return False
        return any(each is not None and each.name in self.isolated for each in (sender, receiver))

    def loses(self, sender, receiver):
        return self.parted(sender, receiver)


class RemoteDirectory:
    """A directory that fails over. ``unreachable_from`` names the hosts whose calls fail. Each takes ``delay`` seconds.

    It is full at ``max_placements``, unless that is None.
    """

    def __init__(self, net):
        self.unreachable_from = set()
        self.delay = 0.0
        self.max_placements = None
        self.full_since = 0.0
        self._net = net
        self.lose_data()

    @property
    def num_placements(self):
        return self._content._placements._num_valid

    def lose_data(self):
        clock = SystemClock()
        clock.now = self._net.loop.time
        self._content = EmbeddedDirectory(clock)

    async def close(self):
        """Do nothing, because the other sidecars use this object too."""

    def __getattr__(self, name):
        attribute = getattr(self._content, name)
        return partial(self._call, name) if inspect.iscoroutinefunction(attribute) else attribute

    async def _call(self, name, *arguments, **named):
        await asyncio.sleep(self.delay + self._net.latency())
        if getattr(current(), "name", "") in self.unreachable_from:
            raise PeerUnavailableError("the directory is failing over")
        call = getattr(self._content, name)(*arguments, **named)
        if self.max_placements is None:
            return await call
        with patch.object(placements, "_MAX_PLACEMENTS", self.max_placements):  # The call never yields.
            return await call
