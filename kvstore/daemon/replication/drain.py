"""Takes a sidecar out of service: waits for requests in flight and migrates cached blocks. A stop only migrates them."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.common.supervisor import restarting
from kvferry.common.values import format_count
from kvferry.common.waiting import wait_for_event
from kvferry.control import DrainProgress
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.replication.migration import Migration
from kvferry.node import NodeState

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.25
_MIGRATION_POLL_SECONDS = 0.02


class Drain:
    """Drains all of a sidecar's pools before it shuts down. Event loop only.

    Args:
        node: The sidecar's first pool. Its ``drained`` event is set once all pools are drained.
        count_requests: Returns the engine's number of unfinished requests, for which the drain waits.
    """

    def __init__(self, node: BasePool, clock: Clock, count_requests: Callable[[], Awaitable[int]] | None = None) -> None:
        self._node = node
        self._pools = [node]
        self._migrations: dict[BasePool, Migration] = {}
        self._clock = clock
        self._count_requests = count_requests
        self._num_requests = 0
        self._requested = asyncio.Event()
        self._is_migrating = asyncio.Event()

    def add(self, node: BasePool, migration: Migration | None) -> None:
        """Include another pool in future drains. A pool that opens during a drain is empty, so it is only told to reject work."""
        if self._requested.is_set() or (migration is not None and self._is_migrating.is_set()):
            node.lifecycle.drain(self._clock.now())
            return
        self._pools.append(node)
        if migration is not None:
            self._migrations[node] = migration

    async def ask(self, seconds: float, by: str) -> AsyncIterator[DrainProgress]:
        """Start a drain of at most ``seconds`` and yield its progress. It continues if the caller ``by`` disconnects."""
        log.info("draining: %s", logs.shown(seconds=seconds, asked_by=by))
        for node in self._pools:
            node.lifecycle.drain(self._clock.now() + seconds)
            node.changed.set()
        self._requested.set()
        self._is_migrating.set()
        await self._refresh_requests()
        while not self._node.drained.is_set():
            yield self._report_progress()
            await wait_for_event(self._node.drained, _POLL_SECONDS)
        yield self._report_progress()

    async def migrate(self) -> None:
        """Migrate the stores' blocks without draining the other pools, and return once none is waiting.

        Blocks that are cached later follow in the background. The stores take no more blocks from peers.
        """
        if self._node.drained.is_set():
            return
        for node, migration in self._migrations.items():
            node.lifecycle.drain(math.inf)
            node.changed.set()
            migration.rescan()
        self._is_migrating.set()
        while self._is_moving():  # noqa: ASYNC110
            await asyncio.sleep(_MIGRATION_POLL_SECONDS)
        progress = self._report_progress()
        fields = logs.shown(blocks=progress.handed_over, left=self.count_left(), to=progress.successor, why=progress.why or None)
        log.info("store hand-over: %s", fields)

    def count_left(self) -> int:
        """Return the number of blocks in the stores that no successor is known to have."""
        return sum(migration.count_left() for migration in self._migrations.values())

    @restarting("the drain")
    async def run(self) -> None:
        """Wait for a drain or a migration to be requested, and carry it out."""
        await self._is_migrating.wait()
        async with asyncio.TaskGroup() as group:
            migrations = [group.create_task(migration.run()) for migration in self._migrations.values()]
            await self._requested.wait()
            while await self._poll() is not NodeState.STOPPED:  # noqa: ASYNC110 - the state machine measures idle time
                await asyncio.sleep(_POLL_SECONDS)
            for task in migrations:
                task.cancel()
        log.info("drained: %s", logs.shown(holders=self._count_holders()))
        self._node.drained.set()

    async def _refresh_requests(self) -> None:
        if self._count_requests is not None:
            self._num_requests = await self._count_requests()

    async def _poll(self) -> NodeState:
        await self._refresh_requests()
        busy = self._is_moving() or self._count_holders() > 0
        return self._node.lifecycle.look(busy=busy, now=self._clock.now())

    def _is_moving(self) -> bool:
        return any(migration.moving for migration in self._migrations.values())

    def _count_holders(self) -> int:
        """Return the number of unfinished requests that the drain must wait for.

        The engine and each KV pool count the same requests, so this is the maximum of their counts instead of the sum.
        """
        # Skip the status entries that have a failure ``cause``. They stand for GPU blocks that a failed GPU-to-GPU transfer still
        # holds. Those are freed when the engine exits, so a drain does not wait for them.
        counts = []
        for node in self._pools:
            migration = self._migrations.get(node)
            holdings = node.status().holdings
            counts.append(sum(not (each.cause or (migration and migration.owns(each.owner))) for each in holdings))
        return max(self._num_requests, *counts)

    def _report_progress(self) -> DrainProgress:
        caches = [each for node, each in self._migrations.items() if node.describe().worker] or [*self._migrations.values()]
        successor = caches[0].successor if caches else None
        num_blocks = sum(migration.blocks for migration in self._migrations.values())
        why = next((migration.why for migration in caches if migration.why), "")
        is_done = self._node.drained.is_set()
        if is_done and (num_left := self.count_left()):
            left = f"{format_count(num_left, 'cached block')} left behind"
            why = f"{left}: {why}" if why else left
        error = ""
        if is_done:
            error = next(filter(None, map(Migration.explain_lost_pins, self._migrations.values())), "")
        return DrainProgress(self._count_holders(), num_blocks, successor, why, is_done, error)
