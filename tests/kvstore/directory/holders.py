"""A real pool whose reporter a test runs step by step, on its own clock."""

import asyncio
from random import Random
from unittest.mock import patch

from kvferry.clock import ManualClock
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool import BlockPool
from kvferry.types import OwnerId
from tests.kvstore.directory.announcements import node


def draw_keys(seed, count):
    random = Random(seed)
    return [random.randbytes(16) for _ in range(count)]


class Holder:
    def __init__(self, name, directory, num_blocks, disk=None):
        self.info = node(name)
        self.address = self.info.address
        self.clock = ManualClock()
        self.pool = BlockPool(num_blocks)
        content = self.pool if disk is None else Tiers(self.pool, disk)
        self.reporter = Reporter(directory, self.address, lambda: content)
        self._directory = directory

    async def join(self):
        await self._directory.announce(self.info, 3600)
        return self

    def store(self, keys, after=None):
        owner = OwnerId("o")
        got = self.pool.acquire(owner, keys, len(keys), None, self.clock.now())
        self.pool.seal(owner, got.blocks[got.cached_blocks :], keys[got.cached_blocks :], after)
        self.pool.release(owner)

    async def run(self, seconds=1.0):
        """Run the reporter for this long, and return why the directory lacks blocks."""
        end = self.clock.now() + seconds
        with patch.object(asyncio.get_running_loop(), "time", self.clock.now):
            while self.clock.now() < end:
                self.clock.advance(await self.reporter._work())
            return self.reporter.explain()
