"""Chooses the instances for a request's next attempt: a first try, a retry, a failover or a planned move."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random

from kvferry.errors import NoWorkersError
from kvferry.router.admission.gate import Gate
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending, Request
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.lifecycle import Rules
from kvferry.router.request.move import Move
from kvferry.router.request.permit import Permit
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.request.timeline import Timeline
from kvferry.router.request.timeout import RequestTimeout
from kvferry.router.scheduling.policy import Demand, Failures, Flight
from kvferry.router.scheduling.scheduler import Scheduler

_FAILOVER_RETRY_SECONDS = 2.0
# The wait for instances outlasts the request's timeout by this margin, so that the timeout fires first despite timer inaccuracy.
_TIMER_SLACK_SECONDS = 0.05


Acquire = Callable[[Demand, Failures, float], Awaitable[Flight]]
"""Chooses instances, and waits until a deadline for those that may become ready."""


class Placer:
    """Places the attempts of one request."""

    def __init__(
        self,
        *,
        failures: RequestFailures,
        now: Callable[[], float],
        permit: Permit,
        position: Position,
        rules: Rules,
        suspicion: Suspicion,
        timeline: Timeline,
        acquire: Acquire,
        gate: Gate,
        registry: Registry,
        rng: Random,
        scheduler: Scheduler,
    ) -> None:
        self._failures = failures
        self._now = now
        self._permit = permit
        self._position = position
        self._rules = rules
        self._suspicion = suspicion
        self._timeline = timeline
        self._acquire = acquire
        self._gate = gate
        self._registry = registry
        self._rng = rng
        self._scheduler = scheduler

    async def start_attempt(self, request: Request, timeout: RequestTimeout) -> Ending:
        """Choose the instances of the request's next attempt, create that attempt, and return the event that says so."""
        position = self._position
        await self._suspicion.check()
        if position.destination:
            # An audit allows no other pair, so a request that has failed there ends instead of retrying until its deadline.
            if position.pair is position.destination:
                raise NoWorkersError(self._failures.describe_last())
            pair = position.destination
        elif position.pinned:
            pair = position.pinned
        elif position.recalled_to:
            pair = position.recalled_to
        elif position.move and position.move.target and position.demand:
            demand = position.move.feedback.describe_rest(request.refresh_ranks(position.demand))
            flight = self._place_move(demand, position.move, self._failures.find_avoided().excluded)
            position.note_scheduled(Feedback(flight, self._now))
            pair = flight.pair
        else:
            pair = await self._admit_and_place(request, timeout)
        position.start_attempt(pair, request.start(pair))
        return steps.Chosen(pair.is_aggregated), None

    async def _admit_and_place(self, request: Request, timeout: RequestTimeout) -> Pair:
        position = self._position
        lookup = self._timeline.begin("lookup", self._now())
        demand = await request.prepare()
        lookup.end = self._now()

        if self._gate.is_patient:
            demand = await self._permit.acquire(demand, self._rules.deadline - self._now(), timeout.idle_seconds)
        else:
            demand = await self._permit.acquire(demand, timeout.seconds_left())
        position.note_demand(demand)
        self._suspicion.check_record()  # It may have changed while the request was queued.

        pair, flight = await self._place_attempt(request, demand, timeout.find_expiry)
        position.note_scheduled(Feedback(flight, self._now, on_prefilled=self._gate.wake))
        if flight is not None:
            self._timeline.note_choice(self._registry, flight)
            self._failures.check_weights(pair.decode)
        return pair

    async def _place_attempt(
        self, request: Request, demand: Demand, expires_at: Callable[[], float]
    ) -> tuple[Pair, Flight | None]:
        """Choose the prefill and decode instances for a request's next attempt.

        Return them with the scheduler's record of the attempt, which is None if the scheduler did not choose them.

        A client cannot retry a half-finished stream, so a failover tries harder if no instance is available. If only the
        connection failed, the stream resumes on its previous instance, even one that is draining. Otherwise it waits briefly for
        an instance to become ready.

        Raises:
            NoWorkersError: No instance can serve the request.
        """
        failures = self._failures
        suspicion = self._suspicion
        while True:
            demand = request.refresh_ranks(demand)
            avoided = failures.find_avoided(demand)
            if suspicion.is_confined:
                taken = await suspicion.confine(demand, avoided, expires_at())
                avoided = failures.find_avoided(demand)
                avoided = replace(avoided, excluded=avoided.excluded | taken)
            try:
                flight = await self._acquire(demand, avoided, expires_at() + _TIMER_SLACK_SECONDS)
            except NoWorkersError:
                pair = failures.take_drained_pair()
                if pair and demand.without_rank.isdisjoint(pair.key):
                    return pair, None
                if failures.forgive_resets(suspicion.list_resets()):
                    continue
                if self._position.is_moving or not failures.may_wait():
                    raise
            else:
                suspicion.note_placement(flight.pair)
                return flight.pair, flight
            await asyncio.sleep(_FAILOVER_RETRY_SECONDS)
            failures.forget_recovered()

    def _place_move(self, demand: Demand, move: Move, excluded: set[str]) -> Flight:
        """Schedule a running request on the decode instance that it migrates to, and return its flight.

        If the engine also needs a prefill instance, one that is not in ``excluded`` is chosen.

        Raises:
            NoWorkersError: The target has left, or it needs a prefill instance and there is none.
        """
        now = self._now()
        flight = None
        # Some decode engines cannot prefill by themselves. For those, try to assign a prefill instance too, even if the old
        # decode instance supplies the KV. It is needed to recompute the KV if the request is preempted later.
        if demand.needs_handoff:
            decodes = {name for name, each in self._registry.records.items() if each.instance.role.decodes}
            avoided = Failures(excluded=(decodes | excluded) - {move.target})
            flight = self._scheduler.place(demand, avoided, now, self._rng)
        if flight is None and move.target and (move.offer or not demand.needs_handoff):
            flight = self._scheduler.place_move(demand, move.target, now, self._rng)
        if flight is None:
            raise NoWorkersError("the target has left, or no prefill instance can compute the request's KV for it")
        return flight
