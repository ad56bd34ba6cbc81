"""Moves a simulated router's streams between the instances of a pool, by the production rules."""

from __future__ import annotations

import math
from collections.abc import Generator
from random import Random
from typing import Any

from simpy import Event

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.moves import MAX_MOVES_AT_ONCE, count_excess_tokens, is_worth_moving
from kvferry.router.scheduling.flight import Flight
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.engine import Job


class Mover:
    """Knows the flight of each job that is generating."""

    def __init__(self, cluster: Cluster, scheduler: Scheduler, rng: Random, num_routers: int) -> None:
        self.num_moves = 0
        self._cluster = cluster
        self._scheduler = scheduler
        self._rng = rng
        self._num_routers = num_routers
        self._flights: dict[Job, Flight] = {}
        self._moving: set[Job] = set()

    @property
    def has_streams(self) -> bool:
        """Whether there are streams that may have to move."""
        return bool(self._flights) and self._scheduler.pools.has_duties

    def add(self, job: Job, flight: Flight) -> None:
        self._flights[job] = flight

    def remove(self, job: Job) -> Flight:
        return self._flights.pop(job)

    def sweep(self) -> None:
        if not self.has_streams:
            return
        now = self._cluster.env.now
        for source in self._scheduler.registry.records.values():
            if num_excess := count_excess_tokens(source, self._num_routers, now):
                self._relieve(source, num_excess)

    def _relieve(self, source: Record, num_excess: float) -> None:
        env = self._cluster.env
        jobs = [job for job, flight in self._flights.items() if flight.decode is source and job not in self._moving]
        for job in jobs[-MAX_MOVES_AT_ONCE:]:
            num_tokens = job.request.num_prompt_tokens + job.engine.count_generated(job)
            target = self._scheduler.pools.choose_target(source, num_tokens) if num_excess > 0 else None
            if target and not self._is_worth_moving(job, num_tokens, source, target):
                continue
            flight = target and self._scheduler.place_move(self._flights[job].demand, target.instance.name, env.now, self._rng)
            if flight:
                num_excess -= num_tokens
                self._moving.add(job)
                env.process(self._move(job, flight))

    def _is_worth_moving(self, job: Job, num_tokens: int, source: Record, target: Record) -> bool:
        """Apply the router's rule to a request without a token limit."""
        now = self._cluster.env.now
        num_bytes = num_tokens * job.engine.spec.kv_bytes_per_token
        seconds = self._scheduler.network.predict_seconds(source.instance, target.instance, num_bytes, now, now)
        return is_worth_moving(math.inf, seconds)

    def _move(self, job: Job, flight: Flight) -> Generator[Event, Any, None]:
        has_moved = yield from self._cluster.move(job, flight.pair.decode.name)
        self._moving.discard(job)
        if has_moved:
            self.num_moves += 1
            flight.first_token(self._cluster.env.now)
            flight, self._flights[job] = self._flights[job], flight
        flight.finish(self._cluster.env.now)
