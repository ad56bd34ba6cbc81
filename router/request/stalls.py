"""Decides what a request does when one of its instances is reported hung, down or paused."""

from __future__ import annotations

from typing import Any

from kvferry.errors import KvferryError, Reason
from kvferry.router.fleet.blame import LongPauseError, PausedError, StoppingError
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.request import steps
from kvferry.router.request.backend import Request
from kvferry.router.request.lifecycle import Attempts, Rules
from kvferry.router.request.move import Move
from kvferry.router.request.moving import Moves
from kvferry.router.request.outcomes import Outcomes
from kvferry.router.request.outputs import OutputProgress, OutputQueue
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import RequestFailures, locate_error
from kvferry.router.request.steps import Part
from kvferry.router.scheduling.flight import Flight
from kvferry.router.scheduling.recalls import may_be_queued, surely_waits

# A stream fails after this many seconds without output if its instance is also reported down. A stream that still produces output
# is left to finish.
_LOST_SECONDS = 2.0


class StallHandler:
    """Takes one request off stalled instances. It leaves a hung one only once, because it may itself be what hangs engines."""

    def __init__(
        self,
        request: Request,
        *,
        failures: RequestFailures,
        machine: Attempts,
        moves: Moves,
        outcomes: Outcomes,
        position: Position,
        progress: OutputProgress,
        queue: OutputQueue[Any],
        rules: Rules,
        running: RunningClock,
    ) -> None:
        self._failures = failures
        self._machine = machine
        self._moves = moves
        self._outcomes = outcomes
        self._position = position
        self._progress = progress
        self._queue = queue
        self._rules = rules
        self._running = running
        self._request = request
        self._has_left_hung = False

    def leave(self, name: str, error: KvferryError) -> steps.RequestEvent | None:
        """Return the event that takes the request off the instance ``name``, or None if it goes on as it is."""
        position = self._position
        part = position.feedback.find_part(name)
        if part is None or position.demand is None:
            return None
        if position.origin:  # The target of a move has stalled, and its source still works.
            return steps.Stayed(error)
        is_down = isinstance(error, StoppingError)
        is_hung = not (is_down or isinstance(error, PausedError))
        if (self._has_left_hung and is_hung) or position.demand.only:
            return None

        self._progress.recall()
        error = locate_error(error, part, position.pair)
        if isinstance(error, PausedError):
            flight = position.feedback.flight
            has_begun = self._machine.is_mid_stream or not (flight and may_be_queued(flight))
            if has_begun and not isinstance(error, LongPauseError):  # A trainer expects the engine to keep or finish it.
                return None
            # Its hand-off would hold blocks or be lost, so it waits in the router even if it has no alternative.
            if not has_begun and flight and _awaits_handoff(flight):
                return steps.Failed(part, error)
        streaming_from = position.pair.decode if position.pair and self._machine.is_mid_stream else None
        if streaming_from and is_down and part is Part.DECODE:
            return steps.Failed(part, error) if self._is_stream_lost() else None
        if streaming_from and not self._may_fail_over(part):
            return None
        demand = self._request.refresh_ranks(position.demand)
        if not self._failures.has_alternative(demand, name, streaming_from):
            return None

        self._has_left_hung |= is_hung
        if streaming_from and streaming_from.can_prove:
            # Keep the request running until another instance has taken over. The others may refuse it, and this one may recover.
            self._outcomes.report_failure(part, error)
            return self._moves.start_failover(error)
        return steps.Failed(part, error)

    def note_recall(self, *, has_left_standstill: bool) -> None:
        self._has_left_hung |= has_left_standstill

    def note_stay(self, move: Move) -> None:
        """Allow another try if a move off a hung instance was called off, or found no instance that would run the request."""
        if move.target is not None:
            return
        if move.error is None or move.error.reason is Reason.NO_WORKERS or self._failures.was_refused:
            self._has_left_hung = False

    def _is_stream_lost(self) -> bool:
        silent_seconds = self._running.count_running(self._progress.last_token_at)
        return silent_seconds >= _LOST_SECONDS and not self._queue.items

    def _may_fail_over(self, part: Part) -> bool:
        has_failovers_left = self._machine.num_failovers < self._rules.max_failovers
        return part is Part.DECODE and has_failovers_left and not self._request.find_failover_obstacle()


def _awaits_handoff(flight: Flight) -> bool:
    return flight.holds_prefill or (not flight.pair.is_aggregated and surely_waits(flight))
