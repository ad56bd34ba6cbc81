"""Starts and ends the moves of a request, and accounts for them. :mod:`kvferry.router.request.move` describes a move."""

from __future__ import annotations

import logging
import math

from kvferry.common.logs import shown
from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError, Stage, Where
from kvferry.router.fleet.blame import StoppingError
from kvferry.router.request import steps
from kvferry.router.request.move import Move
from kvferry.router.request.position import Position
from kvferry.router.request.record import RunRecord

log = logging.getLogger(__name__)


def start_planned(record: RunRecord, target: str, offer: Offer | None, seconds: float, *, is_optional: bool) -> steps.Moved:
    """Start a move from a working instance to ``target``, and return the event for the state machine."""
    record.failures.close_interruption("resumed")
    move = _start(record.position, target=target, offer=offer, seconds=seconds, is_optional=is_optional)
    if is_optional:
        move.span = record.timeline.begin("move", record.now())
    else:
        leaving = StoppingError("the instance is leaving", where=Where(Stage.DECODE, move.pair.decode.name))
        record.failures.interrupt(move.pair, leaving, record.timeline.begin("failover", record.now()))
    return steps.Moved()


def start_failover(record: RunRecord, error: KvferryError) -> steps.Moved:
    """Start a move from an instance that seems hung to any other, and return the event for the state machine."""
    move = _start(record.position, target=None, offer=None, seconds=math.inf, is_optional=False)
    record.failures.interrupt(move.pair, error, record.timeline.begin("failover", record.progress.last_token_at))
    return steps.Moved(is_failover=True)


def complete(record: RunRecord, move: Move) -> steps.TookOver:
    """Record that the target has produced a token, and return the event for the state machine."""
    record.progress.note_token(record.now())
    if move.is_optional:
        record.cluster.metrics.counter("duty_moves").labels("moved").inc()
    record.failures.close_interruption("moved" if move.target else "resumed")
    return steps.TookOver()


def hold_source(record: RunRecord) -> None:
    record.tasks.hold()
    record.position.hold_source()


def release_source(record: RunRecord) -> None:
    record.tasks.cancel_held()
    record.position.release_source()


def restore_source(record: RunRecord, error: KvferryError | None) -> Move:
    """Continue the request on the source, and return the ended move. ``error`` is the target's failure, if any."""
    record.tasks.restore_held()
    move = record.position.restore_source()
    move.has_stayed = True
    move.error = error
    if move.is_optional:
        record.cluster.metrics.counter("duty_moves").labels("stayed").inc()
        log.debug("a request stays on its instance: %s", shown(request=record.id, target=move.target, why=error))
        return move
    record.failures.note_stay(error)
    if error:
        log.warning("could not move a request: %s", shown(request=record.id, target=move.target, error=error))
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
