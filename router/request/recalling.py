"""Restarts a request that waits in an engine's queue on another instance. :mod:`kvferry.router.scheduling.recalls` says when."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from kvferry.common.metrics import Metrics
from kvferry.router.admission.gate import Gate
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.lifecycle import Attempts, Rules
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.request.timeline import Timeline
from kvferry.router.scheduling.demand import has_prompt
from kvferry.router.scheduling.policy import Flight
from kvferry.router.scheduling.scheduler import Scheduler


class Recaller:
    """Places one request again when the scheduler recalls it."""

    def __init__(
        self,
        *,
        failures: RequestFailures,
        machine: Attempts,
        now: Callable[[], float],
        position: Position,
        rules: Rules,
        suspicion: Suspicion,
        timeline: Timeline,
        gate: Gate,
        metrics: Metrics,
        registry: Registry,
        rng: Random,
        scheduler: Scheduler,
    ) -> None:
        self._failures = failures
        self._machine = machine
        self._now = now
        self._position = position
        self._rules = rules
        self._suspicion = suspicion
        self._timeline = timeline
        self._gate = gate
        self._metrics = metrics
        self._registry = registry
        self._rng = rng
        self._scheduler = scheduler

    def place(self, target: Record) -> Flight | None:
        """Count the request on ``target``, or return None if it must stay."""
        flight = self._position.feedback.flight
        if flight is None or not self._machine.may_recall or self._rules.max_attempts == 1:
            return None
        if flight.demand.only or not has_prompt(flight.demand):
            return None
        if self._suspicion.must_stay:
            return None
        avoided = self._failures.find_avoided(flight.demand)
        recalled = self._scheduler.place_recalled(flight, avoided, target, self._now(), self._rng)
        if recalled is None:
            return None
        self._timeline.note_recall(flight, self._now())
        if recalled.has_left_standstill:
            self._suspicion.note_standstill(flight.host.instance.name)
        return recalled

    def adopt(self, flight: Flight) -> None:
        """Make ``flight`` the request's next attempt, after the previous one has been discarded."""
        self._position.note_recall(flight.pair, Feedback(flight, self._now, on_prefilled=self._gate.wake))
        self._timeline.note_choice(self._registry, flight)
        self._metrics.counter("recalls").inc()
