"""The directory as routers use it: announcements, shared entries and the stream of flights. It can restart empty."""

from __future__ import annotations

import asyncio
import math
from random import Random

from kvferry.common.waiting import wait_for_event
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.router.shared.state import Page, Position

_ENTRY_SECONDS = 3.0  # How long it lists a sidecar that has died.
_ANNOUNCE_SECONDS = 2.0


class Server:
    """What Redis holds."""

    def __init__(self, world):
        self.world = world
        self.rng = Random(f"directory {world.plan.seed}")
        self.epoch = b"0"
        self.is_down = False
        self._has_hidden_news = False
        self._seen = {}  # The nodes at each router's last listing.
        self.changes = []
        self.batches = []
        self.num_lost_batches = 0
        self.appended = asyncio.Event()
        self._missing_until = {}

    @property
    def is_complete(self):
        return not self.is_down and self.world.now() >= max(self._missing_until.values(), default=0)

    @property
    def has_hidden_news(self):
        """Whether an outage has kept a change from a router, or a router has started before all nodes were listed again."""
        nodes = [each.node for each in self.world.instances]
        is_behind = any(seen != nodes for connection, seen in self._seen.items() if not connection.is_cut)
        return self._has_hidden_news or (self.is_down and is_behind)

    def connect(self, connection):
        self._seen[connection] = []
        self._has_hidden_news |= not self.is_complete

    async def restart(self, seconds):
        world = self.world
        world.log(f"the directory loses its data, and is down for {seconds} s")
        world.totals["directory losses"] += 1
        self.is_down = True
        await asyncio.sleep(seconds)
        self._has_hidden_news = self.has_hidden_news
        self.is_down = False
        nodes = [each.node for each in world.instances]
        self._missing_until = {node: world.now() + self.rng.uniform(0, _ANNOUNCE_SECONDS) for node in nodes}
        self.epoch += b"0"
        self.changes.clear()
        self.num_lost_batches = len(self.batches)

    def list_nodes(self, connection):
        world = self.world
        self._seen[connection] = [each.node for each in world.instances]
        announced = world.instances if world.plan.is_discovered else ()
        nodes = [each.node for each in announced if world.now() < each.died_at + _ENTRY_SECONDS]
        if self.is_complete:
            return tuple(nodes)
        return tuple(node for node in nodes if world.now() >= self._missing_until.get(node, -math.inf))


class Connection(EmbeddedDirectory):
    """One router's connection. It is also that router's ``Store`` and ``Stream``."""

    def __init__(self, server, clock):
        super().__init__(clock)
        self.epoch = b""
        self.is_cut = False
        self._server = server
        server.connect(self)

    async def nodes(self):
        self._check()
        self.epoch = self._server.epoch
        return self._server.list_nodes(self)

    async def exchange(self, changes, after):
        self._check()
        server = self._server
        now = server.world.now()
        unread = server.changes[after.number if after.epoch == server.epoch else 0 :]
        found = [each._replace(seconds=expires - now) for each, expires in unread if expires > now]
        server.changes += [(each, now + each.seconds) for each in changes]
        return Page(found, Position(server.epoch, len(server.changes)), False, now)

    async def append(self, data):
        server = self._server
        await asyncio.sleep(1.0 if server.rng.random() < 0.01 else 0.002)
        self._check()
        server.batches += [data] * (2 if server.rng.random() < 0.02 else 1)  # The client retries a write whose reply is lost.
        server.appended.set()
        server.appended = asyncio.Event()

    async def read(self, after, max_entries, *, waits):
        server = self._server
        if waits and max(int(after), server.num_lost_batches) == len(server.batches):
            await wait_for_event(server.appended, 2.0)
        self._check()
        first = max(int(after), server.num_lost_batches)
        return [(b"%d" % number, data) for number, data in enumerate(server.batches[first : first + max_entries], first + 1)]

    def _check(self):
        if self.is_cut or self._server.is_down:
            raise PeerUnavailableError("the directory cannot be reached")
