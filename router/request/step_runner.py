"""Runs one step of a request, such as its prefill, and turns its result or its failure into events."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator

from kvferry.common import tracing
from kvferry.errors import KvferryError
from kvferry.router.fleet.blame import RouterError
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending
from kvferry.router.request.diagnosis import diagnose_step
from kvferry.router.request.lifecycle import Attempts, Rules
from kvferry.router.request.move import Move
from kvferry.router.request.position import Position
from kvferry.router.request.request_failures import locate_error
from kvferry.router.request.steps import Part
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.request.timeline import Timeline

log = logging.getLogger(__name__)

Work = Callable[[], Awaitable[Ending | None]]

_SPANS = {Part.PREFILL: "prefill", Part.DECODE: "decode"}


class StepRunner:
    """Runs the steps of one request."""

    def __init__(
        self,
        *,
        find_hold: Callable[[], Move | None],
        machine: Attempts,
        now: Callable[[], float],
        position: Position,
        rules: Rules,
        suspicion: Suspicion,
        timeline: Timeline,
        wait_while_held: Callable[[], Awaitable[None]],
        running: RunningClock,
    ) -> None:
        self._find_hold = find_hold
        self._machine = machine
        self._now = now
        self._position = position
        self._rules = rules
        self._suspicion = suspicion
        self._timeline = timeline
        self._wait_while_held = wait_while_held
        self._running = running

    async def run_step(self, part: Part, work: Work, done: steps.RequestEvent | None) -> list[Ending]:
        """Run a step, and return the events for the request's state machine. If it raises an error, the only event is ``Failed``.

        Args:
            work: Performs the step, and may return an event.
            done: An optional event to append if the step succeeds.
        """
        position = self._position
        started = self._now()
        span = self._timeline.begin(_SPANS[part], started) if part in _SPANS else None
        try:
            with _trace(part, self._machine.attempt) if tracing.is_enabled() else tracing.NO_SPAN:
                try:
                    ending = await work()
                except KvferryError as error:
                    raise await self._examine_failure(part, error, started) from None
        except KvferryError as error:
            ending = None
            done = steps.Failed(part, locate_error(error, part, position.pair))
        except Exception as error:
            log.exception("internal error during %s", part.value)
            failure = RouterError(f"{part.value} failed", why=type(error).__name__)
            ending = None
            done = steps.Failed(part, locate_error(failure, part, position.pair))
        finally:
            if span is not None:
                span.end = self._now()
        if position.move:
            await self._wait_while_held()
        endings = [ending] if ending else []
        return [*endings, (done, None)] if done else endings

    async def _examine_failure(self, part: Part, error: KvferryError, started: float) -> KvferryError:
        """Return a step's failure as an error whose type says whose fault it is."""
        if move := self._find_hold():
            move.has_lost_source = True
            self._suspicion.note_failure(move.pair, part, error)
        # If the target of a move takes over meanwhile, this task is cancelled and the source's error is never reported.
        await self._wait_while_held()
        position = self._position
        if part is Part.CHOICE or position.attempt is None:
            return error
        has_stalled = self._now() < self._rules.deadline and self._running.has_just_stalled(started)
        return await diagnose_step(position.attempt, part, error, has_router_stalled=has_stalled)


@contextlib.contextmanager
def _trace(part: Part, attempt: int) -> Iterator[None]:
    with tracing.start_child(part.value, is_call=part is not Part.CHOICE):
        tracing.annotate(attempt=attempt)
        yield
