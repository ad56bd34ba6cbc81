"""Reports how a request's attempts turn out: to the fleet as evidence about its instances, and to the log and the metrics.

A pinned request has no demand, and is no evidence.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.errors import KvferryError, Reason, Stage
from kvferry.router.fleet.blame import PausedError
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.request import steps
from kvferry.router.request.evidence import Evidence
from kvferry.router.request.lifecycle import Rules
from kvferry.router.request.outputs import OutputProgress, OutputQueue
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.steps import Part
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.scheduling.policy import Progress

log = logging.getLogger(__name__)


class Outcomes:
    """Reports the outcomes of one request."""

    def __init__(
        self,
        *,
        arrived: float,
        count_attempts: Callable[[], int],
        failures: RequestFailures,
        position: Position,
        progress: OutputProgress,
        queue: OutputQueue[Any],
        request_id: str,
        rules: Rules,
        suspicion: Suspicion,
        count_handoff: Callable[[KvferryError], None],
        evidence: Evidence,
        metrics: Metrics,
        running: RunningClock,
    ) -> None:
        self._arrived = arrived
        self._count_attempts = count_attempts
        self._failures = failures
        self._position = position
        self._progress = progress
        self._queue = queue
        self._request_id = request_id
        self._rules = rules
        self._suspicion = suspicion
        self._count_handoff = count_handoff
        self._evidence = evidence
        self._metrics = metrics
        self._running = running

    def report_success(self) -> None:
        """Report that the current attempt's decode instance has produced output."""
        position = self._position
        if position.pair is not None and position.demand is not None:
            self._evidence.report_success(position.pair, position.demand)

    def report_failure(self, part: Part, error: KvferryError) -> None:
        """Report a failure that the current attempt's instances may have caused."""
        position = self._position
        if position.pair is None or position.demand is None or isinstance(error, PausedError):
            return
        self._suspicion.note_failure(position.pair, part, error)
        # The KV of a move comes from the request's previous decode instance, so the prefill instance is not at fault.
        if position.offer and error.where.stage is Stage.HANDOFF:
            return
        if position.move and position.move.is_optional:  # The request keeps all its options for a later failover.
            self._evidence.report_failure(position.pair, error, position.demand.model)
        else:
            self._failures.blame(position.pair, part, error, position.demand.model)

    def report_retry(self, part: Part, error: KvferryError) -> None:
        if isinstance(error, PausedError):
            return
        pair = self._position.pair
        if self._failures.is_counted:
            # The attempt counter has already advanced, so the failed attempt has the previous number.
            failed = f"{self._request_id}-{self._count_attempts() - 1}"
            log.warning("attempt failed: %s", shown(request=failed, part=part.value, pair=pair, error=error))
            stage = error.where.stage or part.stage
            self._metrics.counter("request_retries").labels(stage.value, error.reason.value).inc()
        self._failures.note_retry(pair, error)

    def report_handoff(self, event: steps.RequestEvent) -> None:
        """Count the hand-off whose failure ``event`` reports, if any."""
        if isinstance(event, steps.Failed) and event.error.where.stage is Stage.HANDOFF:
            self._count_handoff(event.error)

    def report_end(self, error: KvferryError | None, idle_seconds: float) -> None:
        """Report what the request's success or timeout says about the instances that served it."""
        flight = self._position.feedback.flight
        demand = self._position.demand
        if flight is None or demand is None or Progress.FINISHED in flight.times:
            return
        if error is None:
            self._failures.report_outliers(flight.pair, demand.model)
            return
        is_client_behind = bool(self._queue.items)
        if error.reason is not Reason.DEADLINE_EXCEEDED or is_client_behind:
            return
        silent_since = max(flight.times[Progress.DISPATCHED], self._progress.last_token_at)
        allowed_seconds = min(idle_seconds, self._rules.deadline - self._arrived)
        if self._running.count_running(silent_since) >= allowed_seconds / 2:
            self._evidence.report_timeout(flight.pair, demand, error.where.stage, silent_since)
