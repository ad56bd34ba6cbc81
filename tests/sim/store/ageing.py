"""One sidecar that outlives its peers and tenants. ``python -m tests.sim.store.ageing ROUNDS`` prints what it keeps.

In each round, a peer with a new name joins. New tenants put values on both sidecars, read them from the other, and delete some.
Then the peer is killed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from dataclasses import replace
from unittest import mock

import kvferry
from kvferry.common import open_files
from kvferry.kvstore.daemon import sidecar
from kvferry.kvstore.daemon.blocks import lookups
from kvferry.kvstore.daemon.monitoring import rdma_fallbacks
from kvferry.kvstore.daemon.order import exchange
from kvferry.kvstore.daemon.tiers import costs
from kvferry.kvstore.disk import lifetimes
from kvferry.kvstore.order import gaps, watermarks
from kvferry.kvstore.pool.misses import Misses
from tests.sim.loop import current
from tests.sim.store.fleet.members import FleetHost
from tests.sim.store.fleet.plan import draw_fleet_plan
from tests.sim.store.hosts import TIMEOUT_SECONDS
from tests.sim.store.plan import BLOCK_BYTES
from tests.sim.store.run import Run
from tests.sim.store.threads import FreezingProcess
from tests.support.reachable import count_entries

_NUM_VALUES = 5
_REPORT_SECONDS = 1.5  # after which the directory lists a new value


def scale_limits_down():
    """Lower every limit that a round advances towards, so that twenty rounds reach it."""
    limits = [
        (gaps, "MAX_FOLLOWED_LOGS", 8),
        (watermarks, "MAX_FOLLOWED_LOGS", 8),
        (lookups, "_MAX_NAMESPACES", 8),
        (lookups, "_MAX_CHAIN_BYTES", 256),
        (rdma_fallbacks, "_MAX_PEERS", 4),
        (lifetimes, "_MAX_WINDOW", 16),
        (sidecar, "_IDLE_SECONDS", 10.0),
        (costs, "_MAX_PEERS", 4),
        (exchange, "_FORGET_SECONDS", 20.0),
        (Misses.__init__, "__defaults__", (16,)),
    ]
    for limit in limits:
        setattr(*limit)


class AgeingRun(Run):
    """``samples`` has the sizes of the surviving sidecar's state after each of the ``sampled_rounds``."""

    def __init__(self, sampled_rounds, seed=2):
        features = frozenset({"peer", "floods"})  # With "floods", the logs of changes are short, and turn over.
        super().__init__(replace(draw_fleet_plan(seed), pool="values", max_skew_seconds=0.0, io_seconds=1e-4, features=features))
        self.samples = []
        self.num_peer_hits = 0
        self._sampled_rounds = sampled_rounds
        self._tasks = set()
        self._channels = []

    async def _play(self):
        with (
            mock.patch.object(self.loop, "create_task", self._record_task),
            mock.patch("kvferry.proto.codec.rpc.connect", self._connect),
        ):
            survivor = self._start("survivor", has_disk=True)
            for number in range(1, max(self._sampled_rounds) + 1):
                await self._play_round(survivor, number)
                if number in self._sampled_rounds:
                    self.samples.append(self._measure(survivor))

    async def _play_round(self, survivor, number):
        peer = self._start(f"peer{number}", has_disk=False)
        await asyncio.sleep(0.1)
        tenant = f"tenant{number}"
        processes = [FreezingProcess(f"{tenant}@{host.name}", self.loop) for host in (survivor, peer)]
        visits = [process.start(self._visit(host, tenant)) for process, host in zip(processes, (survivor, peer), strict=True)]
        await asyncio.gather(*visits)
        peer.crash()
        for process in processes:
            process.kill()
        peer.clear_socket_dir()
        # The simulation itself would keep every connection's buffers.
        for process in (*processes, peer.process, survivor.process):
            process._at_end.clear()
        self.loop._tasks = {task: process for task, process in self.loop._tasks.items() if not task.done()}

    async def _visit(self, host, tenant):
        client = kvferry.AsyncClient(
            None, host.socket_dir, namespace=tenant, timeout=TIMEOUT_SECONDS, value_block_bytes=BLOCK_BYTES
        )
        own, other = ("survivor", "peer") if host.name == "survivor" else ("peer", "survivor")
        keys = [f"{own}{number}" for number in range(_NUM_VALUES)]
        await client.put_values(keys, [b"value"] * _NUM_VALUES)
        await asyncio.sleep(_REPORT_SECONDS)
        found = await client.get_values([f"{other}{number}" for number in range(1, _NUM_VALUES)])
        self.num_peer_hits += any(found)
        await client.delete_values(keys[:1])
        await asyncio.sleep(0.5)
        await asyncio.wrap_future(client._close())

    def _start(self, name, *, has_disk):
        settings = self.plan.draw_settings(self.random, has_disk=has_disk)
        eviction = (
            "adaptive" if has_disk else "lru"
        )  # The simulation keeps dead sidecars, and the default policy takes megabytes.
        settings = replace(settings, pool_blocks=36, drive_blocks=48 * has_disk, disk_write="through", eviction=eviction)
        host = FleetHost(name, settings, self)
        host.start_with(settings)
        return host

    def _record_task(self, coro, *, name=None, context=None):
        task = type(self.loop).create_task(self.loop, coro, name=name, context=context)
        process = context.run(current) if context is not None else current()
        if getattr(process, "name", "") == "survivor":
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return task

    def _connect(self, *arguments):
        channel = self.machine.net.connect(*arguments)
        if getattr(current(), "name", "") == "survivor":
            self._channels = [each for each in self._channels if not each._closed] + [channel]
        return channel

    def _measure(self, survivor):
        sizes = count_entries(survivor.sidecar, *self._tasks)
        del sizes["CachePool._closed_readers"]  # They wait for their threads, and the simulation's stubs never end.
        sizes["tasks"] = len(self._tasks)
        sizes["channels"] = sum(not each._closed for each in self._channels)
        sizes["bytes of order.state"] = (survivor.socket_dir / "order.state").stat().st_size
        return sizes


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.store.ageing", description=__doc__)
    parser.add_argument("rounds", type=int)
    parser.add_argument("--scaled", action="store_true", help="scale the limits down, so that a short run reaches them")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    open_files.raise_limit()
    rounds = [options.rounds * part // 16 for part in range(1, 17)]
    if options.scaled:
        scale_limits_down()
    run = AgeingRun(rounds).run()
    if options.json:
        print(json.dumps({"violations": run.violations, "num_peer_hits": run.num_peer_hits, "samples": run.samples}))
        return
    print(*run.violations, f"{run.num_peer_hits} of {2 * options.rounds} reads hit a peer in {run.loop.time():.0f} s", sep="\n")
    print(f"{'after round':40}", *(f"{each:8}" for each in rounds[3::4]))
    for name in sorted(set().union(*run.samples)):
        sizes = [sample[name] for sample in run.samples[3::4]]
        if max(sizes) > min(sizes) or name in ("tasks", "channels"):
            print(f"{name:40}", *(f"{size:8}" for size in sizes))


if __name__ == "__main__":
    main()
