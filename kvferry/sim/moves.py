"""Moves a simulated router's streams between the instances of a pool, by the production rules."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator
from random import Random
from typing import Any

from simpy import Event

from kvferry.router.scheduling.flight import MOVE_SECONDS, Flight, Progress
from kvferry.router.scheduling.moves import Round
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.engine import Job
from kvferry.sim.model.spec import Request

# As in the router, a stream that could not move lets the others go first.
_BACKOFF_SECONDS = 8.0


class Mover:
    """Knows the flight of each job that is generating. ``record_route`` is called with the flight of each move."""

    def __init__(
        self, cluster: Cluster, scheduler: Scheduler, rng: Random, record_route: Callable[[Request, Flight], None]
    ) -> None:
        self.num_moves = 0
        self._cluster = cluster
        self._scheduler = scheduler
        self._rng = rng
        self._record_route = record_route
        self._flights: dict[Job, Flight] = {}
        self._moving: set[Job] = set()
        self._postponed: dict[Job, float] = {}

    @property
    def has_streams(self) -> bool:
        """Whether there are streams that may have to move."""
        return bool(self._flights) and self._scheduler.pools.has_duties

    def add(self, job: Job, flight: Flight) -> None:
        self._flights[job] = flight

    def remove(self, job: Job) -> Flight:
        self._postponed.pop(job, None)
        return self._flights.pop(job)

    def discard(self, job: Job) -> None:
        self._flights.pop(job, None)

    def sweep(self) -> None:
        if not self.has_streams:
            return
        now = self._cluster.env.now
        for source in self._scheduler.registry.records.values():
            moves = Round(self._scheduler, source, lambda _: True, now)
            if not moves.is_over:
                self._run_round(moves)

    def _run_round(self, moves: Round) -> None:
        env = self._cluster.env
        jobs = [job for job, flight in self._flights.items() if flight.decode is moves.source and job not in self._moving]
        for job in reversed(jobs):
            if moves.is_over:
                break
            if Progress.FINISHED in self._flights[job].times:  # It has just been recalled.
                continue
            if env.now < self._postponed.get(job, 0.0):
                continue
            demand = self._flights[job].demand
            num_generated = job.engine.count_generated(job)
            num_tokens = job.request.num_prompt_tokens + job.num_sequences * num_generated
            num_left = (job.request.max_tokens or math.inf) - num_generated
            target = moves.choose_target(demand, num_tokens, num_generated, num_left, moves.targets, env.now)
            if target and (flight := self._scheduler.place_move(demand, target.instance.name, env.now, self._rng)):
                self._record_route(job.request, flight)
                moves.count_move()
                moves.reserve_link(target, env.now)
                self._flights[job].recall = None
                self._moving.add(job)
                env.process(self._move(job, flight))

    def _move(self, job: Job, flight: Flight) -> Generator[Event, Any, None]:
        has_moved = yield from self._cluster.move(job, flight.pair.decode.name, MOVE_SECONDS)
        self._moving.discard(job)
        if has_moved:
            self.num_moves += 1
            flight.first_token(self._cluster.env.now)
            flight, self._flights[job] = self._flights[job], flight
        elif job in self._flights:
            self._postponed[job] = self._cluster.env.now + _BACKOFF_SECONDS
        flight.finish(self._cluster.env.now)
