"""Feeds a request's events to its state machine, and executes the commands through a backend."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import assert_never

import msgspec

from kvferry.errors import KvferryError, Reason
from kvferry.router.fleet.records import Record
from kvferry.router.request import steps
from kvferry.router.request.backend import Request
from kvferry.router.request.failover import explain_failure
from kvferry.router.request.lifecycle import State
from kvferry.router.request.moving import Moves
from kvferry.router.request.outcomes import Outcomes
from kvferry.router.request.permit import Permit
from kvferry.router.request.placement import Placer
from kvferry.router.request.recalling import Recaller
from kvferry.router.request.record import RunRecord
from kvferry.router.request.request_failures import RequestFailures
from kvferry.router.request.stalls import StallHandler
from kvferry.router.request.step_runner import StepRunner, Work
from kvferry.router.request.step_tasks import Step
from kvferry.router.request.steps import Part
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.request.timeout import RequestTimeout

# Events that only advance the request to its next step. They carry no output for the client, so they go straight to the state
# machine without the bookkeeping that output needs.
_HAND_OVERS = frozenset({steps.Chosen, steps.DecodeReady})


class Driver:
    """Drives the state machine of one request until it ends, and then calls ``on_end``."""

    def __init__(
        self,
        record: RunRecord,
        request: Request,
        on_end: Callable[[], None],
        *,
        permit: Permit,
        failures: RequestFailures,
        suspicion: Suspicion,
        timeout: RequestTimeout,
        moves: Moves,
        outcomes: Outcomes,
        placer: Placer,
        recaller: Recaller,
        runner: StepRunner,
        stalls: StallHandler,
    ) -> None:
        self.permit = permit
        self.failures = failures
        self.suspicion = suspicion
        self.timeout = timeout
        self.moves = moves
        self._record = record
        self._request = request
        self._on_end = on_end
        self._outcomes = outcomes
        self._placer = placer
        self._recaller = recaller
        self._runner = runner
        self._stalls = stalls
        self._has_reported_success = False  # Of the current attempt.

    def start(self) -> None:
        self.timeout.start(self._expire)
        self._execute(self._record.machine.start())

    def report(self, event: steps.RequestEvent, output: object = None) -> None:
        """Account for an event of one of the request's steps, and handle it."""
        record = self._record
        if type(event) in _HAND_OVERS:
            if flight := record.position.feedback.flight:
                flight.recall = self._recall
            self._execute(record.machine.handle(event, record.now()))
            return
        record.position.feedback.note_event(event, output)
        if output is None:
            self._outcomes.report_handoff(event)
        else:
            record.progress.note_output(record.now(), has_token=not isinstance(event, steps.Decoded) or event.has_token)
            if not self._has_reported_success and isinstance(event, steps.Decoded):
                self._has_reported_success = True
                self._outcomes.report_success()
            if record.position.move:
                self.take_over()
            self.failures.close_interruption("resumed")
        self.handle(event, output)

    def handle(self, event: steps.RequestEvent, output: object = None) -> None:
        """Pass an event to the state machine, and execute its commands."""
        record = self._record
        record.progress.recall()
        if isinstance(event, steps.Failed) and record.machine.is_mid_stream and record.rules.max_failovers:
            self._fail_over(event)
        else:
            self._execute(record.machine.handle(event, record.now()), output)

    def take_over(self) -> None:
        record = self._record
        if record.position.move and record.machine.state is State.DECODING:
            self.handle(self.moves.complete(record.position.move))

    def leave_stalled(self, name: str, error: KvferryError) -> None:
        if event := self._stalls.leave(name, error):
            self.handle(event)

    def _recall(self, target: Record) -> bool:
        flight = self._recaller.place(target)
        if flight is None:
            return False
        self._stalls.note_recall(has_left_standstill=flight.has_left_standstill)
        self.handle(steps.Recalled())
        self._recaller.adopt(flight)
        return True

    def _expire(self) -> None:
        self.handle(steps.DeadlinePassed())

    def _fail_over(self, event: steps.Failed) -> None:
        """Handle a failure that occurs after the response has started streaming to the client.

        If the last token was already generated, the router finishes the response itself. Otherwise it resumes the request on
        another instance or, if that is impossible, ends the stream with an error that says why.
        """
        record = self._record
        if event.part is Part.DECODE and (ending := self._request.build_ending()) is not None:
            self._outcomes.report_failure(event.part, event.error)
            self.failures.count_failover("completed")
            self.handle(steps.Decoded(last=True), ending)
            return
        obstacle = self._request.find_failover_obstacle()
        commands = record.machine.handle(msgspec.structs.replace(event, resumable=obstacle is None), record.now())
        if commands and isinstance(commands[-1], steps.End):
            self.failures.count_failover("unsupported" if obstacle else "failed")
            if obstacle is None and record.machine.num_failovers >= record.rules.max_failovers:
                obstacle = "the stream has reached --max-failovers"
            commands[-1] = steps.End(explain_failure(event.error, obstacle) if obstacle else event.error)
        self._execute(commands)

    def _execute(self, commands: list[steps.Command], output: object = None) -> None:
        record = self._record
        for command in commands:
            match command:
                case steps.Emit():
                    assert output is not None  # noqa: S101 - Emit follows an event with output
                    record.queue.items.append(output)
                    record.queue.readable.set()
                case steps.Choose():
                    self._start_step(Part.CHOICE, partial(self._placer.start_attempt, self._request, self.timeout))
                case steps.StartPrefill():
                    self._start_step(Part.PREFILL, record.position.get_attempt().prefill, steps.Closed(Part.PREFILL))
                case steps.StartDecode():
                    self._start_step(Part.DECODE, record.position.get_attempt().decode, steps.Closed(Part.DECODE))
                case steps.Cancel():
                    record.tasks.cancel(command.part)
                case steps.End():
                    self._end(command.error)
                case steps.Prepare():
                    self._start_step(Part.PREPARE, record.position.get_attempt().prepare_resume, steps.Prepared())
                case steps.StartTimer():
                    self._start_step(Part.CHOICE, partial(asyncio.sleep, command.seconds), steps.TimerFired())
                case steps.Blame():
                    self._outcomes.report_failure(command.part, command.error)
                case steps.Retry():
                    self._prepare_retry(command)
                case steps.Discard():
                    self._end_attempt()
                    record.stats.discard_attempt(keeps_output=False)
                case steps.Resume():
                    self.moves.hold_source()
                    self._end_attempt()
                    self._request.resume()
                case steps.ReleaseSource():
                    self.moves.release_source()
                case steps.RestoreSource():
                    self._end_attempt()
                    move = self.moves.restore_source(command.error)
                    self._stalls.note_stay(move)
                case _:
                    assert_never(command)

    def _start_step(self, part: Part, work: Work, done: steps.RequestEvent | None = None) -> None:
        self._record.tasks.start(Step(part, partial(self._runner.run_step, part, work, done), self.report))

    def _prepare_retry(self, retry: steps.Retry) -> None:
        record = self._record
        pair = record.position.pair
        self._outcomes.report_retry(retry.part, retry.error)
        self._end_attempt()
        record.stats.discard_attempt(keeps_output=record.machine.num_failovers > 0)
        if retry.resumes and pair is not None:
            self._request.resume()
            # The response is lost if no instance accepts it, so those that refused it earlier become candidates again.
            self.failures.forget_refusals()
            self.failures.interrupt(pair, retry.error, record.timeline.begin("failover", record.progress.last_token_at))

    def _end_attempt(self, *, is_complete: bool = False) -> None:
        record = self._record
        self._has_reported_success = False
        record.progress.end_attempt()
        record.tasks.cancel_all()
        record.position.end_attempt(is_complete=is_complete)

    def _end(self, cause: KvferryError | None) -> None:
        record = self._record
        self._outcomes.report_end(cause, self.timeout.idle_seconds)
        error = self.failures.explain_end(cause, record.position.pair) if cause else None
        if cause and cause.reason in (Reason.CANCELLED, Reason.DEADLINE_EXCEEDED):
            self.suspicion.note_abandonment()
        self._end_attempt(is_complete=error is None)
        record.position.close()
        self.suspicion.close(is_complete=error is None)
        self.permit.release()
        self.timeout.cancel()
        record.queue.close(error)
        self._on_end()
