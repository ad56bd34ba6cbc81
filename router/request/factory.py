"""Builds the driver of each request, and gives each of its parts what that part uses."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError
from kvferry.router.admission.gate import Gate
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.backend import Request
from kvferry.router.request.driver import Driver
from kvferry.router.request.evidence import Evidence
from kvferry.router.request.moving import Moves
from kvferry.router.request.outcomes import Outcomes
from kvferry.router.request.permit import Permit
from kvferry.router.request.placement import Acquire, Placer
from kvferry.router.request.recalling import Recaller
from kvferry.router.request.record import RunRecord
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.stalls import StallHandler
from kvferry.router.request.step_runner import StepRunner
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.request.timeout import RequestTimeout
from kvferry.router.request.trials import Trials
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.shared.crash_records import CrashRecords


class DriverFactory:
    """Connects requests to one router.

    Attributes:
        stall_listeners: One callback per running request, called with the name of a hung instance and the error.
    """

    def __init__(
        self,
        *,
        acquire: Acquire,
        clock: Clock,
        count_handoff: Callable[[KvferryError], None],
        crash_records: CrashRecords,
        evidence: Evidence,
        gate: Gate,
        metrics: Metrics,
        peers: Peers,
        registry: Registry,
        rng: Random,
        running: RunningClock,
        scheduler: Scheduler,
        spawn: Spawn,
        trials: Trials,
    ) -> None:
        self.now = clock.now
        self.stall_listeners: dict[object, Callable[[str, KvferryError], None]] = {}
        self._acquire = acquire
        self._clock = clock
        self._count_handoff = count_handoff
        self._crash_records = crash_records
        self._evidence = evidence
        self._gate = gate
        self._metrics = metrics
        self._peers = peers
        self._registry = registry
        self._rng = rng
        self._running = running
        self._scheduler = scheduler
        self._spawn = spawn
        self._trials = trials

    def create(self, record: RunRecord, request: Request, idle_seconds: float, on_end: Callable[[], None]) -> Driver:
        permit = Permit(self._gate, record.now, record.arrived)
        failures = RequestFailures(clock=self._clock, evidence=self._evidence, metrics=self._metrics, registry=self._registry)
        suspicion = Suspicion(
            record.machine,
            record.position,
            clock=self._clock,
            crash_records=self._crash_records,
            metrics=self._metrics,
            peers=self._peers,
            registry=self._registry,
            spawn=self._spawn,
            trials=self._trials,
        )
        timeout = RequestTimeout(
            idle_seconds,
            arrived=record.arrived,
            now=record.now,
            permit=permit,
            position=record.position,
            progress=record.progress,
            queue=record.queue,
            rules=record.rules,
            gate=self._gate,
            running=self._running,
        )
        moves = Moves(
            failures=failures,
            now=record.now,
            position=record.position,
            progress=record.progress,
            request_id=record.id,
            tasks=record.tasks,
            timeline=record.timeline,
            metrics=self._metrics,
        )
        outcomes = Outcomes(
            arrived=record.arrived,
            count_attempts=record.count_attempts,
            failures=failures,
            position=record.position,
            progress=record.progress,
            queue=record.queue,
            request_id=record.id,
            rules=record.rules,
            suspicion=suspicion,
            count_handoff=self._count_handoff,
            evidence=self._evidence,
            metrics=self._metrics,
            running=self._running,
        )
        placer = Placer(
            failures=failures,
            now=record.now,
            permit=permit,
            position=record.position,
            rules=record.rules,
            suspicion=suspicion,
            timeline=record.timeline,
            acquire=self._acquire,
            gate=self._gate,
            registry=self._registry,
            rng=self._rng,
            scheduler=self._scheduler,
        )
        recaller = Recaller(
            failures=failures,
            machine=record.machine,
            now=record.now,
            position=record.position,
            rules=record.rules,
            suspicion=suspicion,
            timeline=record.timeline,
            gate=self._gate,
            metrics=self._metrics,
            registry=self._registry,
            rng=self._rng,
            scheduler=self._scheduler,
        )
        runner = StepRunner(
            find_hold=record.find_hold,
            machine=record.machine,
            now=record.now,
            position=record.position,
            rules=record.rules,
            suspicion=suspicion,
            timeline=record.timeline,
            wait_while_held=record.wait_while_held,
            running=self._running,
        )
        stalls = StallHandler(
            request,
            failures=failures,
            machine=record.machine,
            moves=moves,
            outcomes=outcomes,
            position=record.position,
            progress=record.progress,
            queue=record.queue,
            rules=record.rules,
            running=self._running,
        )
        return Driver(
            record,
            request,
            on_end,
            permit=permit,
            failures=failures,
            suspicion=suspicion,
            timeout=timeout,
            moves=moves,
            outcomes=outcomes,
            placer=placer,
            recaller=recaller,
            runner=runner,
            stalls=stalls,
        )
