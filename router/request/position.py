"""Where a request runs: its current attempt and, during a move, the attempt that it is leaving."""

from __future__ import annotations

import math
from collections.abc import Callable

from kvferry.common.protocol.trails import Offer
from kvferry.router.fleet.instances import Pair
from kvferry.router.request.backend import Attempt
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.move import Move
from kvferry.router.scheduling.policy import Demand


class Position:
    """The instances and attempts of one request.

    Attributes:
        pinned: The pair to use instead of asking the scheduler. Failures are then not blamed on its instances.
        destination: The pair on which an audit's request continues after a deliberate move or interruption.
        demand: What the request needs from the scheduler. A pinned request has none.
        pair: The instances of the latest attempt.
        attempt: The latest attempt, until the request ends.
        feedback: Reports that attempt's progress to the scheduler.
        move: The move in progress, which holds the attempt on the source.
        recalled_to: The instances that a recall has chosen for the current attempt.
    """

    def __init__(self, pinned: Pair | None, now: Callable[[], float]) -> None:
        self.pinned = pinned
        self.destination: Pair | None = None
        self.demand: Demand | None = None
        self.pair: Pair | None = None
        self.attempt: Attempt | None = None
        self.feedback = Feedback(None, now)
        self.move: Move | None = None
        self.num_optional_moves = 0
        self.recalled_to: Pair | None = None
        self._now = now

    @property
    def is_moving(self) -> bool:
        return self.move is not None

    @property
    def origin(self) -> str | None:
        """The decode instance from which a moving request's KV is fetched. It is None unless the move names its target."""
        move = self.move
        return move.pair.decode.name if move and move.target else None

    @property
    def offer(self) -> Offer | None:
        """The name and addresses with which a move's target fetches the KV, if its engine needs them."""
        return self.move.offer if self.move else None

    @property
    def may_leave(self) -> bool:
        """Whether the request is neither moving nor pinned to its instances."""
        is_free = self.pinned is None or (self.destination is not None and self.pair is not self.destination)
        return is_free and self.move is None

    @property
    def is_splittable(self) -> bool:
        """Whether the scheduler has placed the request, and was free to give it a hand-off."""
        return self.demand is not None and not (self.demand.aggregated or self.demand.only)

    def get_attempt(self) -> Attempt:
        assert self.attempt is not None  # noqa: S101 - the state machine chooses instances before any other step
        return self.attempt

    def find_progress(self) -> float:
        """Return when one of the request's engines last made progress that produced no output."""
        progressed_at = self.attempt.progressed_at() if self.attempt else -math.inf
        if self.move:
            return max(progressed_at, self.move.attempt.progressed_at())
        return progressed_at

    def redirect(self, destination: Pair) -> None:
        self.destination = destination

    def note_demand(self, demand: Demand) -> None:
        self.demand = demand

    def note_scheduled(self, feedback: Feedback) -> None:
        """Take on the scheduler's record of the next attempt, which must be finished even if that attempt never starts."""
        self.feedback = feedback

    def note_recall(self, pair: Pair, feedback: Feedback) -> None:
        self.recalled_to = pair
        self.feedback = feedback

    def start_attempt(self, pair: Pair, attempt: Attempt) -> None:
        self.pair = pair
        self.attempt = attempt

    def end_attempt(self, *, is_complete: bool) -> None:
        """Release what the current attempt has in the scheduler and on its instances, unless a move holds it."""
        self.recalled_to = None
        self.feedback.finish(is_complete=is_complete)
        is_held = self.move is not None and self.attempt is self.move.attempt
        if self.attempt is not None and not is_held:
            self.attempt.abort("the attempt ended")

    def start_move(self, move: Move) -> None:
        self.move = move
        if move.is_optional:
            self.num_optional_moves += 1

    def hold_source(self) -> None:
        """Leave the scheduler's record of the current attempt to the move."""
        self.feedback = Feedback(None, self._now)

    def release_source(self) -> None:
        """End the move, and the attempt on its source."""
        move = self._end_move()
        move.feedback.finish(is_complete=False)
        move.attempt.abort("the attempt ended")

    def restore_source(self) -> Move:
        """End the move and return it. The attempt on its source is the current one again."""
        move = self._end_move()
        self.pair = move.pair
        self.attempt = move.attempt
        self.feedback = move.feedback
        return move

    def close(self) -> None:
        """Release the last attempt of a request that has ended."""
        self.attempt = None

    def _end_move(self) -> Move:
        move = self.move
        assert move is not None  # noqa: S101 - the state machine holds its source
        self.move = None
        if move.span:
            move.span.end = self._now()
        move.ended.set_result(None)
        return move
