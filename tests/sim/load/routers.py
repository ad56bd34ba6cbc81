"""A whole router behind aiohttp's own HTTP parser. Its only flags are ``--tenant-weight`` and ``--max-inflight-bytes``."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from unittest import mock

from aiohttp import web

from kvferry.common.options import parse
from kvferry.config import RouterConfig
from kvferry.router import app
from tests.sim.load.directory import Connection
from tests.sim.load.network import Channel, Session
from tests.sim.loop import SimClock

# At its real rate, polling the queue would take half of the CPU time. A slower poll only makes the checks harder to pass.
_POLL_SECONDS = 0.25


def connect_to(world):
    """Give routers the clock and the network of ``world``, and return a context whose end undoes that."""
    replacements = {
        "router.app.SystemClock": lambda: SimClock(world.loop),
        "router.backends.combined.Session": lambda *_, **__: Session(world),
        "router.cluster.open_store": lambda directory: directory,
        "router.cluster.open_stream": lambda directory: directory if len(world.plan.router_starts) > 1 else None,
        "proto.codec.rpc.connect": lambda target, *_: Channel(world, target),
        "proto.codec.rpc.call": Channel.call,
        "router.admission.waiters._POLL_SECONDS": _POLL_SECONDS,
    }
    patches = ExitStack()
    for target, replacement in replacements.items():
        patches.enter_context(mock.patch(f"kvferry.{target}", replacement))
    return patches


class Router:
    def __init__(self, world, name):
        self.name = name
        self.server = None
        self._world = world
        weights = ",".join(f"{tenant}={weight}" for tenant, weight in world.plan.weights.items())
        flags = [f"--tenant-weight={weights}"] if weights else []
        if world.plan.max_inflight_bytes:
            flags.append(f"--max-inflight-bytes={world.plan.max_inflight_bytes}")
        config = parse(RouterConfig, flags, prog="router")
        self._router = app.Router(config, Connection(world.directory, SimClock(world.loop)))
        self._cluster = self._router.cluster
        self._cluster.shared.router_id = name
        self._cluster.rng.seed(world.rng.random())
        # These are costly, and only write to the log or watch for stalls of the router's loop, which no plan has.
        self._cluster._log_mismatches = lambda: None
        self._cluster._log_gaps = lambda: None
        self._cluster.running.run = lambda _: asyncio.sleep(0)

    async def start(self):
        """Return once it is ready. The dashboard's background tasks do not run."""
        runner = web.AppRunner(self._router.application, handler_cancellation=True, access_log=None)
        await runner.setup()
        self.server = runner.server
        await self._cluster.shared.sync_now()
        self._world.loop.create_task(self._cluster.run(self._router.backend))
        if len(self._world.plan.router_starts) > 1:
            self._world.loop.create_task(self._cluster.shared.run())
        while not self._cluster.registry.is_ready():  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    def count_recalls(self):
        [family] = self._cluster.metrics.counter("recalls").collect()
        return int(family.samples[0].value)

    def list_held(self):
        """Return what it still counts for requests."""
        cluster = self._cluster
        counts = {f"load on {name}": record.load for name, record in cluster.registry.records.items()}
        counts["admitted requests"] = len(cluster.gate.controller.running)
        counts["queued requests"] = len(cluster.gate.controller.waiting)
        for name in ("requests_running", "inflight_bytes"):
            [family] = cluster.metrics.gauge(name).collect()
            counts[name] = sum(each.value for each in family.samples)
        return [f"{self.name} has {count:g} {name}" for name, count in counts.items() if count]
