"""Full logs are saved, loaded and sent in pieces, and no deadline ends that work while it advances."""

import asyncio
import os
from random import Random

import numpy as np
import pytest

from kvferry.kvstore.daemon.order import storage, updates
from kvferry.kvstore.order import files
from kvferry.kvstore.order.changes import FROM_EARLIER_RUN, ChangeLog, list_heads
from kvferry.kvstore.order.floors import Floor, Scope
from tests.sim.loop import SimLoop
from tests.sim.order.fleet import Fleet
from tests.sim.store.threads import ThreadLoop

NUM_ROWS = 1 << 15


class Loop(ThreadLoop):
    """A loop on which time passes while a thread waits for its drive."""

    create_task = SimLoop.create_task

    def run_in_executor(self, _, func, *args):
        return super().run_in_executor(None, func, *args)


def fill(order, num_rows=NUM_ROWS):
    """Give a sidecar this many deletes of its own, and return their keys."""
    rows = np.random.default_rng(0).integers(1 << 62, size=(num_rows, 3))
    rows[:, 2] = order.clock.stamp() + np.arange(num_rows)
    order.merge(order.deletes, rows, FROM_EARLIER_RUN)
    return list_heads(rows)


@pytest.fixture
def fleet():
    fleet = Fleet(Random(0), NUM_ROWS, Loop)
    yield fleet
    assert not fleet.loop.errors


def test_starting_sidecar_waits_for_all_changes_however_long_they_take_but_serves_kv_after_the_floors(fleet, monkeypatch):
    monkeypatch.setattr(updates, "_PAGE_ROWS", 16)

    async def start():
        first = fleet.add()
        await first.ready
        heads = fill(first.order, 3200)
        first.order.learn(Floor(Scope(1), first.order.clock.stamp()))
        fleet.net.latency = lambda: 0.1
        started_at = fleet.loop.time()
        second = fleet.add()
        await second.service.exchange.wait_until_current(for_values=False)
        assert second.order.floors.get(Scope(1))
        assert fleet.loop.time() - started_at < 3.0
        await second.ready
        assert fleet.loop.time() - started_at > 15.0
        assert all(second.order.find_changes(heads))

    fleet.run(start())


def test_slow_drive_saves_and_loads_a_long_log_without_a_timeout(fleet, monkeypatch):
    """Each system call takes most of the time after which a drive counts as hung, and the simulated loop runs meanwhile."""
    monkeypatch.setattr(files, "PIECE_BYTES", 1 << 17)

    async def restart():
        sidecar = fleet.add()
        await sidecar.ready
        monkeypatch.setattr(os, "fdatasync", lambda _: fleet.loop.pause(0.75 * storage._WAIT_SECONDS))
        heads = fill(sidecar.order)
        started_at = fleet.loop.time()
        await asyncio.sleep(2 * storage._WAIT_SECONDS)
        assert not await sidecar.order.storage.save()
        assert fleet.loop.time() - started_at > 4 * storage._WAIT_SECONDS
        sidecar.kill()
        read = os.pread

        def read_slowly(fd, size, offset):
            fleet.loop.pause(0.75 * storage._WAIT_SECONDS * size / files.PIECE_BYTES)
            return read(fd, size, offset)

        monkeypatch.setattr(os, "pread", read_slowly)
        sidecar.start()
        await sidecar.service.storage.wait_until_loaded()
        assert all(sidecar.order.find_changes(heads))

    fleet.run(restart())


def test_one_turn_of_the_loop_applies_a_bounded_number_of_a_peers_records(fleet, monkeypatch):
    counts = {"rows": [0], "floors": [0]}
    merge = ChangeLog.merge

    def count_rows(log, rows, origin):
        counts["rows"][-1] += len(rows)
        merge(log, rows, origin)

    def count_floor():
        counts["floors"][-1] += 1

    async def catch_up():
        first = fleet.add()
        await first.ready
        fill(first.order)
        for tenant in range(1000):
            first.order.learn(Floor(Scope(tenant), first.order.clock.stamp()))
        second = fleet.add()
        second.order.on_floor.append(count_floor)
        monkeypatch.setattr(ChangeLog, "merge", count_rows)
        for sidecar in (first, second):
            sidecar.process.steps_left = 1
            sidecar.process.stepped = lambda: [each.append(0) for each in counts.values()]
        await second.ready

    fleet.run(catch_up())
    assert sum(counts["rows"]) >= NUM_ROWS
    assert sum(counts["floors"]) == 1000
    assert max(counts["rows"]) <= 1024
    assert max(counts["floors"]) <= 32
