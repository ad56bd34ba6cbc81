"""A real router without its HTTP server: the backend, monitors, placement, mover and state machines, on default settings."""

from __future__ import annotations

import asyncio
import math
from unittest import mock

from kvferry.common.metrics import Metrics
from kvferry.config import Engine, RouterConfig
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.plane import ControlPlane
from kvferry.router.admin.weight_updates import WeightUpdates
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.request import SglangRequest
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.bodies import keepers
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.cluster import Cluster
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.terms import Terms
from kvferry.router.shared.saved import SavedTopics
from tests.sim.loop import SimClock
from tests.sim.rollout import checks
from tests.sim.rollout.directory import Connection
from tests.sim.rollout.network import Session
from tests.sim.rollout.server import CHAT_PATH

_START_SECONDS = 5.0
_HANDOFF_WEIGHTS = Terms._make(30.0 if name in ("stall", "mixing") else 1.0 for name in Terms._fields)


class Router:
    def __init__(self, world):
        self._world = world
        plan = world.plan
        listed = () if plan.is_discovered else plan.slots
        prefill, decode = (tuple(f"http://{slot}" for slot in listed if slot[0] in roles) for roles in ("pb", "db"))
        self._config = RouterConfig(prefill=prefill, decode=decode, engine=Engine(plan.engine))
        clock = SimClock(world.loop)
        self._started_at = world.now()
        self.is_stopping = False
        self._directory = Connection(world.directory, clock)
        # Routers that have only URLs have no directory to share.
        store = self._directory if plan.is_discovered else None
        policy = create_policy(self._config.placement)
        if plan.favors_handoffs:
            policy.weights = _HANDOFF_WEIGHTS
        with mock.patch("kvferry.router.cluster.open_store", return_value=store):
            self.cluster = Cluster(self._directory, Channels(clock, 60), clock, Metrics(), policy)
        self.cluster.shared.router_id = f"router-{len(world.routers):02}"
        self.cluster.rng.seed(world.rng.random())
        # These are costly, and only write to the log or watch for stalls of the router's loop, which no plan has.
        self.cluster._log_mismatches = lambda: None
        self.cluster._log_gaps = lambda: None
        self.cluster.running.run = lambda _: asyncio.sleep(0)
        self.backend = (VllmBackend if plan.engine == "vllm" else SglangBackend)(self.cluster, self._config, Session(world))
        self.backend.weights.order_key = "from the state directory"
        self.backend.withdrawals.order_key = "from the state directory"
        # These three are the router's calls to sidecars.
        self.backend.release = self._release
        self.backend.request_report = lambda *_: None
        self.backend.await_start = lambda *_: asyncio.sleep(plan.step_seconds, result=True)
        self._watch_blame(self.cluster.registry, "instance_failed")
        self._watch_blame(self.cluster.registry.ledger, "note_outlier")
        loops = [self.cluster.run(self.backend)]
        if plan.has_pool:
            loops.append(self._watch_duties())
        if store:
            loops += [self.cluster.shared.run(), self.cluster.flights.run(store)]
        self._plane = ControlPlane(None)  # An update does not use its view of the fleet.
        if plan.training:
            self.cluster.shared._clock_offset = 0.0  # Without a directory, it would follow the real time.
            loops.append(self.backend.weight_updater.run())
        if plan.training and not store:
            self.cluster.shared.restore(SavedTopics(world.state_files, "orders"))
            loops.append(self.cluster.shared.run())
        self._tasks = [world.loop.create_task(each) for each in loops]

    @property
    def is_starting(self):
        """Whether a Service would not use it yet. An older router gets requests even if it has lost its instances."""
        return self._world.now() < self._started_at + _START_SECONDS and not self.cluster.registry.is_ready()

    async def stop(self, *, is_killed):
        """Exit after the last request. If it is killed, its connections close, and the other routers receive no more of it."""
        self.is_stopping = True
        self._directory.is_cut = is_killed
        histories = [each for each in self._world.histories.values() if each.router is self]
        for history in histories if is_killed else ():
            await self._world.operators.disconnect(history, None)
        if histories:
            await asyncio.wait([each.task for each in histories])
        tasks = [*self._tasks, *self._plane._running]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        self._directory.is_cut = True

    def update_weights(self, request):
        """Start a call of UpdateWeights, and return its task. That is cancelled if the router stops."""
        updates = WeightUpdates([self.backend], self._plane, peers=self.cluster.peers, shared=self.cluster.shared)
        self._tasks.append(self._world.spawn(updates.serve(request, "trainer")))
        return self._tasks[-1]

    def create_request(self, name, body):
        kind = VllmRequest if self._world.plan.engine == "vllm" else SglangRequest
        call = Call(CHAT_PATH, {"x-request-id": name, "via": "1.1 kvferry"}, body, 100)
        return kind(name, call, self.backend, self._world.now(), math.inf, get_idle_seconds(self._config))

    def count(self, *outcomes, metric="stream_failovers"):
        counter = self.cluster.metrics.counter(metric)
        return sum(int(counter.labels(each)._value.get()) for each in outcomes)

    async def _watch_duties(self):
        """Count the changes from one duty to the other, and start the events that wait for them."""
        world = self._world
        changes = self.cluster.scheduler.pools.changes
        duties = {}
        while True:
            await asyncio.sleep(0.5)
            while changes:
                _, url, duty, reason = changes.popleft()
                world.log(f"router {world.routers.index(self)} gives {url} the duty {duty}: {reason}")
                if duty and duties.get(url) not in (None, duty):
                    world.totals[f"changes of duty to {duty.value}"] += 1
                    world.operators.start_triggered("duty", {"source": world.by_url.get(url)})
                duties[url] = duty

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
