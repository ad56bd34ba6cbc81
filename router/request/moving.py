"""Starts and ends the moves of a request, and accounts for them. :mod:`kvferry.router.request.move` describes a move."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError, Stage, Where
from kvferry.router.fleet.blame import StoppingError
from kvferry.router.request import steps
from kvferry.router.request.move import Move
from kvferry.router.request.outputs import OutputProgress
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.step_tasks import StepTasks
from kvferry.router.request.timeline import Timeline

log = logging.getLogger(__name__)


class Moves:
    """The moves of one request."""

    def __init__(
        self,
        *,
        failures: RequestFailures,
        now: Callable[[], float],
        position: Position,
        progress: OutputProgress,
        request_id: str,
        tasks: StepTasks,
        timeline: Timeline,
        metrics: Metrics,
    ) -> None:
        self._failures = failures
        self._now = now
        self._position = position
        self._progress = progress
        self._request_id = request_id
        self._tasks = tasks
        self._timeline = timeline
        self._metrics = metrics

    def start_planned(self, target: str, offer: Offer | None, seconds: float, *, is_optional: bool) -> steps.Moved:
        """Start a move from a working instance to ``target``, and return the event for the state machine."""
        self._failures.close_interruption("resumed")
        move = _start(self._position, target=target, offer=offer, seconds=seconds, is_optional=is_optional)
        if is_optional:
            move.span = self._timeline.begin("move", self._now())
        else:
            leaving = StoppingError("the instance is leaving", where=Where(Stage.DECODE, move.pair.decode.name))
            self._failures.interrupt(move.pair, leaving, self._timeline.begin("failover", self._now()))
        return steps.Moved()

    def start_failover(self, error: KvferryError) -> steps.Moved:
        """Start a move from an instance that seems hung to any other, and return the event for the state machine."""
        move = _start(self._position, target=None, offer=None, seconds=math.inf, is_optional=False)
        self._failures.interrupt(move.pair, error, self._timeline.begin("failover", self._progress.last_token_at))
        return steps.Moved(is_failover=True)

    def complete(self, move: Move) -> steps.TookOver:
        """Record that the target has produced a token, and return the event for the state machine."""
        self._progress.note_token(self._now())
        if move.is_optional:
            self._metrics.counter("duty_moves").labels("moved").inc()
        self._failures.close_interruption("moved" if move.target else "resumed")
        return steps.TookOver()

    def hold_source(self) -> None:
        self._tasks.hold()
        self._position.hold_source()

    def release_source(self) -> None:
        self._tasks.cancel_held()
        self._position.release_source()

    def restore_source(self, error: KvferryError | None) -> Move:
        """Continue the request on the source, and return the ended move. ``error`` is the target's failure, if any."""
        self._tasks.restore_held()
        move = self._position.restore_source()
        move.has_stayed = True
        move.error = error
        if move.is_optional:
            self._metrics.counter("duty_moves").labels("stayed").inc()
            log.debug("a request stays on its instance: %s", shown(request=self._request_id, target=move.target, why=error))
            return move
        self._failures.note_stay(error)
        if error:
            log.warning("could not move a request: %s", shown(request=self._request_id, target=move.target, error=error))
        return move


def _start(position: Position, *, target: str | None, offer: Offer | None, seconds: float, is_optional: bool) -> Move:
    assert position.pair is not None  # noqa: S101 - only a request that is decoding moves
    move = Move(
        pair=position.pair,
        attempt=position.get_attempt(),
        feedback=position.feedback,
        target=target,
        offer=offer,
        seconds=seconds,
        is_optional=is_optional,
    )
    position.start_move(move)
    return move
