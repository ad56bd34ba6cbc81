"""A simulated fleet under Prometheus, KEDA and a HorizontalPodAutoscaler, with the defaults of those and of the chart.

The autoscaler follows ``pkg/controller/podautoscaler`` of Kubernetes, for an external metric and without ``behavior``.
"""

import math
from dataclasses import replace
from random import Random
from statistics import fmean
from typing import NamedTuple

from kvferry.router.admission.pressure import Work, measure_needed_instances, measure_pressure, measure_work
from kvferry.sim.config import Admission
from kvferry.sim.model.spec import Request
from kvferry.sim.results import Objectives
from kvferry.sim.router import Simulation, _describe_instances, _set_ready
from kvferry.sim.routing import Routing
from kvferry.types import Role
from tests.router.admission.large_model import MODEL, SPEC

TARGET = 0.7
START_SECONDS = 180
MAX_REPLICAS = 24
_SCRAPE_SECONDS = 30
_SUBQUERY_STEP_SECONDS = 10
_SUBQUERY_SECONDS = 120
_SYNC_SECONDS = 15
_TOLERANCE = 0.1
_STABILIZATION_SECONDS = 300


class Autoscaler:
    """Decides one workload's replicas. Metric type ``Value`` takes a mean per instance, and ``AverageValue`` a total."""

    def __init__(self, replicas, metric_type):
        self.replicas = replicas
        self._metric_type = metric_type
        self._recommendations = [(0, replicas)]

    def sync(self, value, num_ready, now):
        if self._metric_type == "Value":
            ratio = value / TARGET
            proposal = math.ceil(ratio * num_ready)
        else:
            ratio = value / (TARGET * self.replicas)
            proposal = math.ceil(value / TARGET)
        if abs(1 - ratio) <= _TOLERANCE:
            proposal = self.replicas
        self._recommendations.append((now, proposal))
        stabilized = max(count for at, count in self._recommendations if at >= now - _STABILIZATION_SECONDS)
        scale_up_limit = max(2 * self.replicas, 4)
        self.replicas = max(1, min(stabilized, scale_up_limit, MAX_REPLICAS))


class Workload:
    """The pods of one role, and the history of their number."""

    def __init__(self, role, replicas, metric_type):
        self.role = role
        self.autoscaler = Autoscaler(replicas, metric_type)
        self.history = []
        self.scraped = 0.0
        self._ready_at = [0] * replicas
        self._points = []

    def list_ready(self, now):
        return [f"{self.role.value}-{number}" for number, at in enumerate(self._ready_at) if at <= now]

    def tick(self, now):
        if now % _SUBQUERY_STEP_SECONDS == 0:
            self._points.append(self.scraped)
        if now % _SYNC_SECONDS == 0:
            mean = fmean(self._points[-_SUBQUERY_SECONDS // _SUBQUERY_STEP_SECONDS :])
            self.autoscaler.sync(mean, len(self.list_ready(now)), now)
            replicas = self.autoscaler.replicas
            del self._ready_at[replicas:]
            self._ready_at += [now + START_SECONDS] * (replicas - len(self._ready_at))
            self.history.append((now, replicas))

    def list_replicas(self, since=0):
        return [replicas for at, replicas in self.history if at >= since]


class Phase(NamedTuple):
    seconds: float
    rate: float


class Loop:
    """Runs Poisson arrivals through ``phases``. With metric type ``Value``, the autoscalers follow the pressure."""

    def __init__(self, replicas, mix, phases, *, num_routers=1, metric_type="AverageValue", seed=0):
        self.workloads = {role: Workload(role, count, metric_type) for role, count in replicas.items()}
        self._metric_type = metric_type
        sizes = {role: MAX_REPLICAS if role in replicas else 0 for role in Role}
        spec = replace(SPEC, num_prefills=sizes[Role.PREFILL], num_decodes=sizes[Role.DECODE], num_pooled=sizes[Role.BOTH])
        objectives = Objectives(2, 4096, 0.05)
        routing = Routing("auto", objectives, admission=Admission.QUEUE, has_objective=False, num_routers=num_routers, seed=seed)
        simulation = Simulation(spec, routing)
        self._env = simulation.cluster.env
        self._routers = simulation._routers
        self._reporters = simulation._reporters
        self._instances = {each.name: each for each in _describe_instances(spec, routing.dispatch)}
        self._ready = []
        self._list_pods()
        self._env.process(self._control(sum(each.seconds for each in phases)))
        self.outcomes = simulation.run(_draw_requests(mix, phases, Random(seed)))

    def _control(self, seconds):
        for now in range(5, int(seconds), 5):
            yield self._env.timeout(5)
            if now % _SCRAPE_SECONDS == 5:
                for role, workload in self.workloads.items():
                    workload.scraped = fmean(self._read(router, role) for router in self._routers)
            if now > 60:  # The series is as old as the fleet, so its first samples would be those of an idle one.
                for workload in self.workloads.values():
                    workload.tick(now)
            self._list_pods()

    def _read(self, router, role):
        now = self._env.now
        others = Work()
        for peer in self._routers:
            if peer is not router:
                others.add(measure_work(peer.scheduler.registry.list_with_draining(), peer._controller, now))
        router.scheduler.pools.update(now)
        if self._metric_type == "Value":
            return getattr(measure_pressure(router.scheduler, router._controller, now, others)[MODEL], role.value)
        return measure_needed_instances(router.scheduler, router._controller, now, others)[MODEL][role]

    def _list_pods(self):
        """Show the ready pods to the routers. One that is removed finishes its requests."""
        ready = [name for workload in self.workloads.values() for name in workload.list_ready(self._env.now)]
        if ready != self._ready:
            self._ready = ready
            for router in self._routers:
                _set_ready(router.scheduler.registry, [self._instances[name] for name in ready], self._env.now)
                router.scrape(self._reporters)  # A real router's health check reads the batch size too.


def _draw_requests(mix, phases, rng):
    num_prompt_tokens, num_output_tokens = mix
    requests = []
    start = 0
    for phase in phases:
        at = start + rng.expovariate(phase.rate)
        start += phase.seconds
        while at < start:
            requests.append(Request(len(requests), at, num_prompt_tokens, round(num_output_tokens * rng.uniform(0.5, 1.5))))
            at += rng.expovariate(phase.rate)
    return requests
