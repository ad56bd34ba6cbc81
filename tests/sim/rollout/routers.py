"""A real router without its HTTP server: the backend, monitors, placement, mover and state machines, on default settings."""

from __future__ import annotations

import asyncio
import math
from random import Random

from kvferry.common.metrics import Metrics
from kvferry.config import Engine, RouterConfig
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec.channels import Channels
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.request import SglangRequest
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.bodies import keepers
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.fleet.cluster import Cluster
from tests.sim.loop import SimClock
from tests.sim.rollout import checks
from tests.sim.rollout.network import Session
from tests.sim.rollout.server import CHAT_PATH

_ENTRY_SECONDS = 3.0  # How long the directory lists a sidecar that has died.


class Router:
    def __init__(self, world):
        self._world = world
        plan = world.plan
        listed = () if plan.is_discovered else plan.slots
        prefill, decode = (tuple(f"http://{slot}" for slot in listed if slot.startswith(role)) for role in "pd")
        self._config = RouterConfig(prefill=prefill, decode=decode, engine=Engine(plan.engine))
        clock = SimClock(world.loop)
        directory = EmbeddedDirectory(clock)
        directory.nodes = self._list_nodes
        self.cluster = Cluster(directory, Channels(clock, 60), clock, Metrics())
        self.cluster.rng = Random(world.rng.random())
        # These are costly, and only write to the log or watch for stalls of the router's loop, which no plan has.
        self.cluster._log_mismatches = lambda: None
        self.cluster._log_gaps = lambda: None
        self.cluster.running.run = lambda _: asyncio.sleep(0)
        self.backend = (VllmBackend if plan.engine == "vllm" else SglangBackend)(self.cluster, self._config, Session(world))
        # These three are the router's calls to sidecars.
        self.backend.release = self._release
        self.backend.request_report = lambda *_: None
        self.backend.await_start = lambda *_: asyncio.sleep(plan.step_seconds, result=True)
        self._watch_blame(self.cluster.registry, "instance_failed")
        self._watch_blame(self.cluster.registry.ledger, "note_outlier")
        self.task = world.loop.create_task(self.cluster.run(self.backend))

    def create_request(self, name, body):
        kind = VllmRequest if self._world.plan.engine == "vllm" else SglangRequest
        call = Call(CHAT_PATH, {"x-request-id": name, "via": "1.1 kvferry"}, body, 100)
        return kind(name, call, self.backend, self._world.now(), math.inf, get_idle_seconds(self._config))

    def count(self, *outcomes):
        counter = self.cluster.metrics.counter("stream_failovers")
        return sum(int(counter.labels(each)._value.get()) for each in outcomes)

    async def _list_nodes(self):
        world = self._world
        announced = world.instances if world.plan.is_discovered else ()
        return tuple(each.node for each in announced if world.now() < each.died_at + _ENTRY_SECONDS)

    def _release(self, params):
        name, addresses = keepers(params)
        for address in addresses:
            self._world.find_host(address.partition(":")[0]).decline(name)

    def _watch_blame(self, owner, method):
        original = getattr(owner, method)

        def blame(url, *arguments):
            checks.check_blame(self._world, url, method)
            return original(url, *arguments)

        setattr(owner, method, blame)
