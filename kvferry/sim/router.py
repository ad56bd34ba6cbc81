"""Runs requests through the production scheduler and a simulated cluster.

This module stands in for the router's HTTP backends. It gives the scheduler only what they can observe, when they observe it.
"""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Generator, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, cast

from simpy import Environment, Event, Interrupt, Process

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.queue import Entry
from kvferry.router.backends.vllm.overlap import Overlap
from kvferry.router.fleet.instances import Instance, KvFormat
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import MAX_LOOKUP_AGE_SECONDS
from kvferry.router.scheduling.history import RoutingHistory
from kvferry.router.scheduling.peers.messages import Batch
from kvferry.router.scheduling.peers.mirror import Mirror
from kvferry.router.scheduling.peers.outbox import Outbox
from kvferry.router.scheduling.policy import Failures, Flight, PlacementPolicy
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.sim.admission import Gate
from kvferry.sim.balancer import LEAST_REQUESTS, Balancer
from kvferry.sim.clients import Clients
from kvferry.sim.config import Admission, Dispatch
from kvferry.sim.demands import MODEL, Demands, name_engine
from kvferry.sim.model.cluster import Cluster, Handoff
from kvferry.sim.model.engine import Gap, Job
from kvferry.sim.model.spec import CANARY, ClusterSpec, Request
from kvferry.sim.moves import Mover
from kvferry.sim.policies import create_policy
from kvferry.sim.referee import Referee
from kvferry.sim.reports import Reporter
from kvferry.sim.results import Outcome
from kvferry.sim.routing import Routing
from kvferry.types import Role

_SCRAPE_SECONDS = 2.0
_FLUSH_SECONDS = 0.25  # An engine ends its run of steps this long before a scrape, so that its report has them.
_EXCHANGE_SECONDS = 0.005  # From a router's message to its peers.
# Exact routing waits this long for each new token of a prompt. It is the speed of vLLM's default tokenizer.
_TOKENIZE_SECONDS = 3.3e-6
_CONNECTOR: dict[str, Any] = {"remote_other_ranks": []}  # Identifies KvferryConnector in a prefill response.


class Simulation:
    """One run. ``policy`` replaces the one that ``routing`` names, as for a parameter sweep."""

    def __init__(self, spec: ClusterSpec, routing: Routing, policy: PlacementPolicy | None = None) -> None:
        self._env = Environment()
        self.cluster = Cluster(self._env, spec)
        self._routers: list[_Router] = []
        self._reporters: list[Reporter] = []
        self._frontends: Sequence[_Router | Balancer]
        if routing.policy == LEAST_REQUESTS:
            ties = Random(f"ties {routing.seed}")
            self._frontends = [Balancer(self.cluster, ties) for _ in range(routing.num_routers)]
        else:
            self._routers = [_Router(self.cluster, routing, policy, number) for number in range(routing.num_routers)]
            self._frontends = self._routers
            self._reporters = [Reporter(each) for each in self.cluster.engines.values()]
        for router in self._routers:
            router.connect([each for each in self._routers if each is not router])
        self._objectives = routing.objectives
        self._first_tokens = ChainMap(*(each.first_tokens for each in self._frontends))
        self._max_kv_tokens = min(each.spec.max_request_tokens for each in self.cluster.engines.values())
        self._rng = Random(routing.seed)

    @property
    def scheduler(self) -> Scheduler:
        """That of the first router. Plain balancers have none."""
        return self._routers[0].scheduler

    @property
    def num_moves(self) -> int:
        return sum(each.mover.num_moves for each in self._routers)

    @property
    def gaps(self) -> list[Gap]:
        return [gap for engine in self.cluster.engines.values() for gap in engine.gaps]

    def run(self, requests: Sequence[Request], min_goodput: float = 0.0, max_seconds: float = math.inf) -> list[Outcome | None]:
        """Serve requests that are in arrival order, and return their outcomes. None stands for an unserved request.

        The run ends early once it cannot reach ``min_goodput``, or at the simulated time ``max_seconds``.
        """
        clients = Clients(self._env, requests, self._serve)
        adapters = sorted({each.adapter for each in requests if each.adapter})
        for number, router in enumerate(self._routers):
            router.load_adapters(adapters)
            self._env.process(self._scrape(router, _SCRAPE_SECONDS * number / len(self._routers), clients))
        self._env.process(clients.run())
        outcomes = ChainMap(*(each.outcomes for each in self._frontends))
        referee = Referee(requests, self._objectives, min_goodput)
        env = self._env
        while env.peek() < max_seconds and not referee.has_failed(self._first_tokens, outcomes, env.now):
            checked_at = env.peek() + _SCRAPE_SECONDS
            while env.peek() < checked_at:
                env.step()
        return [outcomes.get(each.number) for each in requests]

    def _serve(self, request: Request) -> Generator[Event, Any, None]:
        if request.num_kv_tokens <= self._max_kv_tokens:
            yield from self._rng.choice(self._frontends).admit(request)

    def _scrape(self, router: _Router, phase: float, clients: Clients) -> Generator[Event, Any, None]:
        """Scrape while requests are open, and before each arrival, so that a gap in the trace costs no events."""
        env = self._env
        yield env.timeout(phase)
        while True:
            router.scrape(self._reporters)
            if clients.num_open:
                num_periods = 1.0
            elif clients.next_arrival < math.inf:
                num_periods = max(1.0, (clients.next_arrival - env.now) // _SCRAPE_SECONDS)
            else:
                return
            yield env.timeout(num_periods * _SCRAPE_SECONDS - _FLUSH_SECONDS)
            for engine in self.cluster.engines.values():
                if engine.num_running:
                    engine.wake()
            yield env.timeout(_FLUSH_SECONDS)


class _Router:
    """One router. It sends its flights and its routing history to its ``peers``, as through a directory."""

    def __init__(self, cluster: Cluster, routing: Routing, policy: PlacementPolicy | None, number: int) -> None:
        self.cluster = cluster
        self.outcomes: dict[int, Outcome] = {}
        self.first_tokens: dict[int, float] = {}  # The TTFT of each request that has one.
        self._env = cluster.env
        self._spec = cluster.spec
        self._routing = routing
        policy = policy or create_policy(
            routing.policy, self._spec.engine, replace(routing.objectives, tpot=routing.tpot_objective)
        )
        self.scheduler = Scheduler(_register(self._spec, routing.dispatch), policy)
        self._history = None if routing.policy == "load" else RoutingHistory()
        self._demands = Demands(cluster, routing, self._history)
        self._overlap = Overlap()
        self._rng = Random(routing.seed + (number << 32))
        self.mover = Mover(cluster, self.scheduler, self._rng, self._record_route)
        self._controller = self._create_controller()
        self._controller.num_routers = routing.num_routers
        self._gate = None if routing.admission is Admission.OFF else Gate(self._env, self._controller)
        self._usage: dict[str, float] = {}  # Of each KV cache, at the last scrape.
        self._num_steps: dict[str, int] = {}
        self._adapters: Sequence[str] = ()
        self._peers: Sequence[_Router] = ()
        self._outbox = Outbox(str(number), lambda: self._env.process(self._send()))
        self._mirror = Mirror(self.scheduler)
        if self._spec.late_instances:
            self._env.process(self._grow())

    def connect(self, peers: Sequence[_Router]) -> None:
        self._peers = peers
        self._outbox.has_peers = bool(peers)
        self.scheduler.outbox = self._outbox

    def receive(self, batch: Batch) -> None:
        self._mirror.apply(batch, self._env.now)
        if self._history:
            for route in batch.routes:
                self._history.record(route.prefixes, route.names)

    def _send(self) -> Generator[Event, Any, None]:
        if not self._outbox.is_empty:
            batch = self._outbox.take(self._env.now)
            yield self._env.timeout(_EXCHANGE_SECONDS)
            for peer in self._peers:
                peer.receive(batch)

    def _create_controller(self) -> Controller:
        goals = self._routing.objectives
        ttft = goals.ttft if self._routing.admission is Admission.REJECT else 0.0
        limits = Limits(ttft_objective=ttft, ttft_objective_tokens=goals.ttft_tokens, tpot_objective=self._routing.tpot_objective)
        return Controller(self.scheduler, limits)

    def load_adapters(self, names: Sequence[str]) -> None:
        self._adapters = names
        registry = self.scheduler.registry
        for record in list(registry.records.values()) if names else ():
            registry.update_instance(replace(record.instance, models=(MODEL, *names)), self._env.now)

    def _grow(self) -> Generator[Event, Any, None]:
        yield self._env.timeout(self._spec.grows_at)
        has_warm_peer = any(each.batch.worked_at > -math.inf for each in self.scheduler.registry.records.values())
        if self._routing.has_canaries and has_warm_peer:
            yield self._env.all_of([self.cluster.decode(name, CANARY, None).finished for name in self._spec.late_instances])
        instances = _describe_instances(self._spec, self._routing.dispatch, self._adapters)
        _set_ready(self.scheduler.registry, instances, self._env.now)

    def scrape(self, reporters: Sequence[Reporter]) -> None:
        self.scheduler.pools.update(self._env.now)  # A router does this several times between two scrapes.
        for reporter in reporters:
            engine = reporter.engine
            name = engine.name
            report = reporter.report(has_worked=engine.num_steps != self._num_steps.get(name, 0))
            if self._routing.dispatch is Dispatch.SGLANG:  # It only counts the requests in its queue.
                report = report._replace(adapters=(), waiting_adapters=(), waiting_attempts=())
            self._num_steps[name] = engine.num_steps
            self._usage[name] = report.usage
            if record := self.scheduler.registry.records.get(name):
                record.num_ranks = engine.spec.num_ranks
                record.backlog.kv.used_tokens = report.usage * engine.spec.kv_tokens
                record.backlog.kv.shares_prefixes = engine.caches_prefixes and record.num_ranks == 1
                if self._demands.is_exact:
                    num_stored = self._spec.store_tokens if name in self.cluster.stores else 0
                    record.backlog.kv.max_cached_tokens = max(engine.spec.kv_tokens, num_stored)
            self.scheduler.report_engine_load(name, engine.num_running + engine.num_waiting, self._env.now, engine.spec.kv_tokens)
            self.scheduler.report_batch(name, report, self._env.now)
        if self._routing.has_moves:
            self.mover.sweep()

    def admit(self, request: Request) -> Generator[Event, Any, None]:
        entry = Entry(self._demands.build(request), request.tenant, self._env.now)
        num_new = entry.demand.prompt_tokens * (1 - max(entry.demand.hit_ratios.values(), default=0.0))
        yield self._env.timeout(num_new * _TOKENIZE_SECONDS)
        expires_at = self._env.now + MAX_LOOKUP_AGE_SECONDS
        is_admitted = self._gate is None or (yield from self._gate.enter(entry))
        is_stale = entry.demand.stored_ratios and self._env.now >= expires_at
        demand = entry.complete(self._demands.build(request) if is_stale else entry.demand)
        flight = self.scheduler.place(demand, Failures(), self._env.now, self._rng) if is_admitted else None
        while flight:
            self._record_route(request, flight)
            if self._routing.has_recalls and (process := self._env.active_process):
                flight.recall = partial(self._recall, flight, process)
                flight.attempt_id = str(request.number)
            flight = yield from self._serve(request, flight)
        if self._gate:
            self._gate.leave(entry)

    def _record_route(self, request: Request, flight: Flight) -> None:
        if self._history:
            prefixes = self._demands.hash_prompt(request)
            self._history.record(prefixes, flight.pair.key)
            self._outbox.add_route(flight.demand.prefixes, flight.pair.key, {}, self._env.now, flight.num_tokens)

    def _recall(self, flight: Flight, serving: Process, target: Record) -> bool:
        successor = self.scheduler.place_recalled(flight, Failures(), target, self._env.now, self._rng)
        if successor:
            flight.finish(self._env.now)
            serving.interrupt(successor)
        return successor is not None

    def _serve(self, request: Request, flight: Flight) -> Generator[Event, Any, Flight | None]:
        """Run one attempt. If it is recalled, return the flight of the next."""
        handoff = None
        decode = None
        try:
            if not flight.pair.is_aggregated:
                handoff = self.cluster.create_handoff(is_bootstrapped=self._routing.dispatch is Dispatch.SGLANG)
                prefill = self.cluster.prefill(flight.pair.prefill.name, request, handoff, may_fetch=flight.fetch)
                yield from self._wait_for_turn(flight, prefill, self._env.process(self._await_prefill(flight, prefill, handoff)))
            decode = self.cluster.decode(flight.pair.decode.name, request, handoff, may_fetch=flight.fetch)
            yield from self._await_response(flight, decode, handoff)
        except Interrupt as recall:
            self._overlap.release(flight)
            self.cluster.abort(handoff, decode)
            if decode:
                self.mover.discard(decode)
            return cast(Flight, recall.cause)
        return None

    def _await_response(self, flight: Flight, decode: Job, handoff: Handoff | None) -> Generator[Event, Any, None]:
        env = self._env
        request = decode.request
        yield decode.first_token
        ttft = env.now - request.seconds
        self.first_tokens[request.number] = ttft
        num_cached = (handoff.source if handoff else decode).num_cached
        if request.streams:
            flight.first_token(env.now)
            self._wake_gate()
        if handoff:
            nbytes = handoff.num_tokens * self._spec.engine.kv_bytes_per_token
            flight.transfer_done(env.now, request.num_prompt_tokens, nbytes, handoff.transfer_seconds, handoff.tail_seconds)
        self.mover.add(decode, flight)
        yield decode.finished
        self.mover.remove(decode).finish(env.now, _count_outputs(decode, flight))
        self.outcomes[request.number] = Outcome(request, ttft, env.now - request.seconds, num_cached, handoff is None)

    def _wake_gate(self) -> None:
        if self._gate:
            self._gate.wake()

    def _await_prefill(self, flight: Flight, job: Job, handoff: Handoff) -> Generator[Event, Any, None]:
        yield handoff.ended if handoff.is_bootstrapped else job.first_token
        flight.prefill_done(self._env.now, job.request.num_prompt_tokens, job.num_cached)
        self._wake_gate()
        if self._routing.dispatch is Dispatch.VLLM:
            self._overlap.note_response(job.engine.name, _CONNECTOR)
            self._overlap.release(flight)

    def _wait_for_turn(self, flight: Flight, job: Job, prefilled: Event) -> Generator[Event, Any, None]:
        """Wait until the decode request is due."""
        if self._routing.dispatch is Dispatch.SGLANG:
            yield self._env.timeout(0)
            return
        if plan := self._overlap.plan(flight, "", self._env.now):
            if plan.awaits_start:
                yield job.started
            yield prefilled | self._env.timeout(plan.delay)
            if not prefilled.triggered and self._overlap.reserve(flight, self._usage.get(flight.pair.decode.name, 0.0)):
                return
        yield prefilled


def _count_outputs(job: Job, flight: Flight) -> int:
    """Return the output tokens that a router counts: those of the usage, or else an estimate from the events."""
    request = job.request
    if request.has_usage or not request.streams:
        return request.num_samples * request.num_output_tokens
    num_steps = math.ceil((request.num_output_tokens - 1) / job.engine.spec.tokens_per_step)
    return round(request.num_samples * (1 + num_steps) * flight.tokens_per_event)


def _register(spec: ClusterSpec, dispatch: Dispatch = Dispatch.VLLM) -> Registry:
    """Return a registry with the instances that are there from the start."""
    registry = Registry()
    _set_ready(registry, [each for each in _describe_instances(spec, dispatch) if each.name not in spec.late_instances], 0)
    return registry


def _set_ready(registry: Registry, instances: Sequence[Instance], now: float) -> None:
    registry.set_instances(instances, now)
    for status in registry.statuses():
        registry.record_probe(status.pair, None, now)


def _describe_instances(spec: ClusterSpec, dispatch: Dispatch, adapters: Sequence[str] = ()) -> list[Instance]:
    racks = spec.assign_racks()
    domains = spec.assign_domains()
    models = (MODEL, *adapters)
    instances = []
    for name, role in spec.roles.items():
        kv_format = KvFormat(engine=name_engine(dispatch), is_local=dispatch is Dispatch.SGLANG and role is Role.BOTH)
        instances.append(Instance(name, role, models, kv_format, rack=racks[name], nvlink_domain=domains[name]))
    return instances
