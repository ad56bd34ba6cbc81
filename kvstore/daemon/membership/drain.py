"""Taking a daemon out of service: it finishes what runs, hands over what it has stored, and ends."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from kvferry import logs
from kvferry.clock import Clock
from kvferry.control import DrainProgress
from kvferry.kvstore.daemon.pools.node import Node
from kvferry.kvstore.daemon.replication.migration import Migration
from kvferry.node import NodeState

__all__ = ["Drain"]

log = logging.getLogger(__name__)

_LOOK_SECONDS = 0.25


class Drain:
    """Used in the event loop only. Sets the node's ``drained`` at the end."""

    def __init__(self, node: Node, migration: Migration, clock: Clock) -> None:
        self._node = node
        self._migration = migration
        self._clock = clock
        self._asked = asyncio.Event()

    async def ask(self, seconds: float, by: str) -> AsyncIterator[DrainProgress]:
        """Leave within ``seconds``; how far that is, until it is done. It goes on without a listener."""
        log.info("draining: %s", logs.shown(seconds=seconds, asked_by=by))
        self._node.lifecycle.drain(self._clock.now() + seconds)
        self._node.changed()
        self._asked.set()
        while not self._node.drained.is_set():
            yield self._progress()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LOOK_SECONDS):
                    await self._node.drained.wait()
        yield self._progress()

    async def run(self) -> None:
        """Wait to be asked, and see it through."""
        await self._asked.wait()
        moving = asyncio.create_task(self._migration.run())
        try:
            while self._look() is not NodeState.STOPPED:  # noqa: ASYNC110 - that time passes with nothing to do is an event too
                await asyncio.sleep(_LOOK_SECONDS)
        finally:
            moving.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await moving
        log.info("drained: %s", logs.shown(holders=self._holders()))
        self._node.drained.set()

    def _look(self) -> NodeState:
        busy = self._migration.moving or self._holders() > 0
        return self._node.lifecycle.look(busy=busy, now=self._clock.now())

    def _holders(self) -> int:
        return sum(holding.owner != self._migration.lease for holding in self._node.status().holdings)

    def _progress(self) -> DrainProgress:
        moved = self._migration
        return DrainProgress(self._holders(), moved.blocks, moved.successor, moved.why, self._node.drained.is_set())
