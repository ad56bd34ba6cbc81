"""Runs one request: feeds events to its state machine and executes the commands through a backend."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Generic, TypeVar, assert_never

import msgspec

from kvferry.common import tracing
from kvferry.common.logs import shown
from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError, NoWorkersError, PeerUnavailableError, Reason, Stage, Where
from kvferry.handoff import HandoffReport
from kvferry.router.admission.permit import Permit
from kvferry.router.backends.base import Attempt, Ending, Request
from kvferry.router.fleet.blame import RouterError, StoppingError
from kvferry.router.fleet.cluster import Cluster
from kvferry.router.fleet.instances import Pair
from kvferry.router.misses.causes import Miss
from kvferry.router.request import patience, steps
from kvferry.router.request.diagnosis import diagnose_step
from kvferry.router.request.failover import explain_failure
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.lifecycle import Attempts, Rules, State
from kvferry.router.request.move import Move
from kvferry.router.request.outputs import OutputQueue
from kvferry.router.request.placement import place_attempt, place_move
from kvferry.router.request.request_failures import RequestFailures, locate_error
from kvferry.router.request.step_tasks import Step, StepTasks
from kvferry.router.request.steps import Part
from kvferry.router.request.timeline import Timeline
from kvferry.router.scheduling.policy import Demand, Progress

__all__ = ["Run"]

log = logging.getLogger(__name__)

T = TypeVar("T")

# A stream fails after this many seconds without output if its instance is also reported down. A stream that still produces output
# is left to finish.
_LOST_SECONDS = 2.0
# A stream reports its progress at each check, which must be in time for the requests that wait behind it.
_CHECKS_PER_TIMEOUT = 4
# When a request ends, its Run object overwrites its references to the backend's request and attempt objects with this
# placeholder. Those objects refer back to the Run, and the cycle would keep their large bodies in memory until the garbage
# collector runs.
_ENDED: Any = None
# Events that only advance the request to its next step. They carry no output for the client, so they go straight to the state
# machine without the bookkeeping that output needs.
_HAND_OVERS = frozenset({steps.Chosen, steps.DecodeReady})
_SPANS = {Part.PREFILL: "prefill", Part.DECODE: "decode"}


class Run(Generic[T]):
    """A request in flight, with output of type ``T``.

    The caller runs it by iterating :meth:`pieces` once. The engine's backend sets the token count attributes.

    Args:
        arrived: Arrival time on the cluster's clock.
        idle_seconds: Longest wait for the first output and between outputs, not counting time in which the router itself was
            stalled.
        only: A prefill/decode pair to use instead of asking the scheduler. Failures are then not blamed on its instances.

    Attributes:
        recall: Takes the response stream back from the C++ relay, which forwards output to the client without Python. It is
            called before every decision about the request, to bring the output counts up to date.
        client_read_at: Returns when the client last read output, so that a slow reader does not trigger the idle timeout.
        current_move: The migration to another decode instance that is in progress, if any.
        destination: The prefill/decode pair on which a test request continues after a deliberate migration or interruption.
    """

    _attempt: Attempt  # The current attempt. It exists once its instances (`pair`) have been chosen.
    _demand: Demand
    _timer: asyncio.TimerHandle

    def __init__(
        self,
        id_: str,
        request: Request,
        cluster: Cluster,
        rules: Rules,
        arrived: float,
        idle_seconds: float = math.inf,
        only: Pair | None = None,
    ) -> None:
        self.id = id_
        self.pair: Pair | None = None
        self.report: HandoffReport | None = None
        self.prompt_tokens = 0
        self.completion_tokens = 0
        self.cached_tokens: int | None = None
        self.misses: Sequence[Miss] = ()
        self.response_id = ""  # The response ID that the client sees on the Responses and Messages APIs.
        # Whether the engine has produced output for this request. An open response stream does not imply that, because it may
        # open before its first token.
        self.has_output = False
        self.first_token_at: float | None = None
        self.last_token_at = self._arrived = arrived
        self.recall: Callable[[], None] = lambda: None
        self.client_read_at: Callable[[], float] = lambda: -math.inf
        self.timeline = Timeline()
        self.permit = Permit(cluster.gate, cluster.clock.now, arrived)
        self._request = request
        self._cluster = cluster
        self._now = cluster.clock.now
        self._rules = rules
        self._idle_seconds = idle_seconds
        self._waited_until = arrived  # The time until then was spent behind other requests, and does not count as idle.
        self._only = only
        self._machine = Attempts(rules)
        self._steps = StepTasks()
        self._outputs: OutputQueue[T] = OutputQueue()
        self.feedback = Feedback(None, self._now)
        self._failures = RequestFailures(cluster)
        self._has_left_stalled = False
        self._may_bypass = False
        self._has_decoded = False
        self._num_optional_moves = 0
        self.current_move: Move | None = None
        self.destination: Pair | None = None
        self._end: steps.End | None = None

    @property
    def attempts(self) -> int:
        """The number of attempts so far. An optional move is none, because nothing has failed."""
        return self._machine.attempt - self._num_optional_moves

    @property
    def num_failovers(self) -> int:
        return self._machine.num_failovers

    @property
    def origin(self) -> str | None:
        """The name of the decode instance that a migrating request is leaving, and from which its KV is fetched.

        It is None unless the request is migrating to an explicitly named instance.
        """
        move = self.current_move
        return move.pair.decode.name if move and move.target else None

    @property
    def offer(self) -> Offer | None:
        """The hand-off name and addresses with which a migrating request's new decode instance fetches its KV from the old one.

        It is None if the request is not migrating, or if its engine does not need them.
        """
        return self.current_move.offer if self.current_move else None

    @property
    def awaits_handoff(self) -> bool:
        return self._machine.awaits_handoff

    @property
    def has_reached_decode(self) -> bool:
        """Whether a decode instance may have generated output, which the router does not see unless the request streams."""
        is_decoding = self._machine.state is State.DECODING and not self.awaits_handoff
        return is_decoding or self.has_output or self.is_moving

    @property
    def may_move(self) -> bool:
        """Whether the request can migrate to another instance: it is decoding, not yet migrating, and not pinned in place."""
        is_free = self._only is None or (self.destination is not None and self.pair is not self.destination)
        return self._machine.state is State.DECODING and is_free and not self.current_move

    @property
    def is_splittable(self) -> bool:
        """Whether the scheduler has placed the request, and was free to give it a hand-off."""
        return self._only is None and not (self._demand.aggregated or self._demand.only)

    @property
    def is_moving(self) -> bool:
        return self.current_move is not None

    @property
    def may_bypass(self) -> bool:
        """Whether new tokens may be written straight to the client: streaming has begun, and no earlier output is queued."""
        return self._may_bypass and not self._outputs.readable.is_set()

    @property
    def is_flowing(self) -> bool:
        """Whether the stream has started on its current instance, and its client keeps up with it."""
        return self._machine.is_mid_stream and not self._outputs.is_producer_blocked

    @property
    def ttft_seconds(self) -> float | None:
        return None if self.first_token_at is None else self.first_token_at - self._arrived

    def seconds_left(self) -> float:
        """Return the time until the request times out unless it makes progress. Always positive, as gRPC requires."""
        return max(self._expires_at() - self._now(), 0.001)

    def count_silence(self) -> float:
        """Return the time since the last output, or since the request arrived."""
        return self._now() - self.last_token_at

    def summarize(self) -> dict[str, Any]:
        """Return the ``kvferry`` field of the response. Values that do not apply or are unknown are None."""
        pair = self.pair
        report = self.report
        return {
            "prefill": pair.prefill.label if pair else None,
            "decode": pair.decode.label if pair and (pair.decode.standalone or self.completion_tokens > 1) else None,
            "path": report.path.value if report else None,
            "kv_bytes": report.bytes if report else None,
            "gbps": report.gigabytes_per_second if report else None,
            "transfer_seconds": report.transfer_seconds if report else None,
            "tail_seconds": report.tail_seconds if report else None,
            "cached_tokens": self.cached_tokens,
            "attempts": self.attempts,
            "ttft_seconds": self.ttft_seconds,
        }

    async def pieces(self) -> AsyncGenerator[T, None]:
        """Yield the output, all of it at the end if the request does not stream. Closing the generator aborts the request.

        Raises the KvferryError that ended the request.
        """
        self._cluster.stall_listeners[self] = self._leave_stalled
        # The first timeout check runs at the deadline or at the idle timeout, whichever is earlier.
        self._start_timer(min(self._rules.deadline, self._arrived + self._idle_seconds))
        try:
            self._execute(self._machine.start())
            while self._end is None:
                await self._outputs.readable.wait()
                while self._outputs.items:
                    yield self._outputs.items.popleft()
                    if self._outputs.is_producer_blocked:
                        self._outputs.consumed_at = self._now()
                self._outputs.note_drained()
            if self._end.error is not None:
                raise self._end.error.after(self._now() - self._arrived)
        finally:
            if self._end is None:
                self._handle(steps.CallerLeft())

    async def emit(self, event: steps.RequestEvent, output: T | None = None) -> None:
        """Pass an event, such as a new token, from a prefill or decode task to the request's state machine.

        The call waits while a streaming client has too much unread output. It raises CancelledError if the state machine has
        cancelled the calling task, possibly in response to this event.
        """
        if self.current_move:
            await self._wait_while_held()
        if self._steps.is_in_step():
            self._report(event, output)
        if not self._steps.is_in_step():
            # The request's state machine has cancelled the calling task. Yield to the event loop, so that the task gets its
            # CancelledError here.
            await asyncio.sleep(0)
        elif self._rules.streams and self._outputs.is_full:
            await self._outputs.wait_until_drained()

    def keep_alive(self, output: T) -> None:
        """Queue a keep-alive message for the client.

        It is dropped if the request has no output yet, because starting the response would prevent a retry.
        """
        if self.has_output and not self._outputs.is_full and self._steps.is_in_step():
            self._outputs.items.append(output)
            self._outputs.readable.set()

    def bypass(self, send: Callable[[T], bool], output: T) -> bool:
        """Try to write mid-stream output straight to the client with ``send`` instead of queueing it. Return whether that worked.

        Such output does not change the request's state machine. To keep the order, ``send`` is called only if all earlier output
        has been written.
        """
        if not self.may_bypass or not send(output):
            return False
        self.note_bypassed(1)
        return True

    def note_bypassed(self, num_outputs: int, seconds_ago: float = 0.0) -> None:
        """Update the request's output count and last-token time after a fast path has sent output straight to the client.

        ``num_outputs`` is the number of response chunks sent, and ``seconds_ago`` is the time since the last of them.
        """
        self.last_token_at = self._now() - seconds_ago
        self.feedback.num_outputs += num_outputs

    def move(self, target: str, offer: Offer | None = None, seconds: float = math.inf, *, is_optional: bool = False) -> bool:
        """Start moving the request to the decode instance ``target``, or return False if it cannot move now.

        The target has at most ``seconds`` to produce the next token. The caller must run that timer, and cancel the move with
        :meth:`stay` when it expires. With ``is_optional``, the request's instance is not leaving.
        """
        if not self.may_move or self.pair is None:
            return False
        self._failures.close_interruption("resumed")
        span = None
        if is_optional:
            self._num_optional_moves += 1
            span = self.timeline.begin("move", self._now())
        else:
            leaving = StoppingError("the instance is leaving", where=Where(Stage.DECODE, self.pair.decode.name))
            self._failures.interrupt(self.pair, leaving, self.timeline.begin("failover", self._now()))
        # Give the migration at most half of the time until the request's deadline, because it pauses the output and must not
        # cause a timeout.
        seconds = min(seconds, self.seconds_left() / 2)
        self.current_move = Move(
            self.pair, self._attempt, self.feedback, target, offer, seconds, is_optional=is_optional, span=span
        )
        self._handle(steps.Moved())
        return True

    def rehearse(self, destination: Pair) -> None:
        """Prepare a test request for one deliberate migration or failover, after which it continues on ``destination``.

        The request's failures are left out of the metrics, because the test causes them.
        """
        self.destination = destination
        self._failures.is_counted = False

    def cut_stream(self) -> None:
        """Simulate a lost connection to the decode instance, so that an audit can test failover. Acts only in mid-stream."""
        if self._machine.is_mid_stream:
            self._handle(steps.Failed(Part.DECODE, PeerUnavailableError("an audit has cut the stream")))

    def take_over(self) -> None:
        """Complete the request's move to another decode instance, if one is in progress, because the target has produced a token.

        This is called automatically when the target emits its first output.
        """
        move = self.current_move
        if move and self._machine.state is State.DECODING:
            self.last_token_at = self._now()
            if move.is_optional:
                self._cluster.metrics.counter("duty_moves").labels("moved").inc()
            self._failures.close_interruption("moved" if move.target else "resumed")
            self._handle(steps.TookOver())

    def stay(self, error: KvferryError | None = None) -> None:
        """Cancel this request's migration to another instance, if one is under way, so that it continues where it is."""
        if self.current_move:
            self._handle(steps.Stayed(error))

    def find_hold(self) -> Move | None:
        """Return the migration in progress if the calling task reads from the request's old decode instance, otherwise None.

        That task must neither record its output nor send it to the client, because the new instance will continue the response.
        """
        return self.current_move if self.current_move and self._steps.is_in_held_step() else None

    async def _wait_while_held(self) -> None:
        while move := self.find_hold():
            await asyncio.wait((move.ended,))

    def _report(self, event: steps.RequestEvent, output: T | None = None) -> None:
        if type(event) in _HAND_OVERS:
            self._execute(self._machine.handle(event, self._now()))
            return
        self.permit.note_event(event)
        self.feedback.note_event(event, output, self.cached_tokens, self.report)
        if output is not None:
            self.last_token_at = self._now()
            self.has_output = True
            if self.first_token_at is None and (not isinstance(event, steps.Decoded) or event.has_token):
                self.first_token_at = self.last_token_at
            self._may_bypass = True
            if not self._has_decoded and isinstance(event, steps.Decoded):
                self._report_success()
            self.take_over()
            self._failures.close_interruption("resumed")
        else:
            self._account(event)
        self._handle(event, output)

    def _handle(self, event: steps.RequestEvent, output: T | None = None) -> None:
        self.recall()
        if isinstance(event, steps.Failed) and self._machine.is_mid_stream and self._rules.max_failovers:
            self._fail_over(event)
        else:
            self._execute(self._machine.handle(event, self._now()), output)

    def _end_move(self) -> Move:
        move = self.current_move
        assert move is not None  # noqa: S101 - the state machine holds its source
        self.current_move = None
        if move.span:
            move.span.end = self._now()
        move.ended.set_result(None)
        return move

    def _release_source(self) -> None:
        self._steps.cancel_held()
        move = self._end_move()
        move.feedback.finish(is_complete=False)
        move.attempt.abort("the attempt ended")

    def _restore_source(self, error: KvferryError | None) -> None:
        self._end_attempt()
        self._steps.restore_held()
        move = self._end_move()
        move.has_stayed = True
        move.error = error
        self.pair = move.pair
        self._attempt = move.attempt
        self.feedback = move.feedback
        if move.is_optional:
            self._cluster.metrics.counter("duty_moves").labels("stayed").inc()
            log.debug("a request stays on its instance: %s", shown(request=self.id, target=move.target, why=error))
            return
        self._failures.note_stay(error)
        if move.target is None and (error is None or error.reason is Reason.NO_WORKERS or self._failures.was_refused):
            self._has_left_stalled = False
        if error:
            log.warning("could not move a request: %s", shown(request=self.id, target=move.target, error=error))

    def _fail_over(self, event: steps.Failed) -> None:
        """Handle a failure that occurs after the response has started streaming to the client.

        If the last token was already generated, the router finishes the response itself. Otherwise it resumes the request on
        another instance or, if that is impossible, ends the stream with an error that says why.
        """
        if event.part is Part.DECODE and (ending := self._request.build_ending()) is not None:
            self._blame(event.part, event.error)
            self._failures.count_failover("completed")
            self._handle(steps.Decoded(last=True), ending)
            return
        obstacle = self._request.find_failover_obstacle()
        commands = self._machine.handle(msgspec.structs.replace(event, resumable=obstacle is None), self._now())
        if commands and isinstance(commands[-1], steps.End):
            self._failures.count_failover("unsupported" if obstacle else "failed")
            if obstacle is None and self.num_failovers >= self._rules.max_failovers:
                obstacle = "the stream has reached --max-failovers"
            commands[-1] = steps.End(explain_failure(event.error, obstacle) if obstacle else event.error)
        self._execute(commands)

    def _execute(self, commands: list[steps.Command], output: T | None = None) -> None:
        for command in commands:
            match command:
                case steps.Emit():
                    assert output is not None  # noqa: S101 - Emit follows an event with output
                    self._outputs.items.append(output)
                    if self._rules.streams:
                        self._outputs.readable.set()
                case steps.Choose():
                    self._start(Part.CHOICE, self._choose)
                case steps.OpenGrant():
                    self._start(Part.GRANT, self._attempt.reserve, steps.Granted())
                case steps.StartPrefill():
                    self._start(Part.PREFILL, self._attempt.prefill, steps.Closed(Part.PREFILL))
                case steps.StartDecode():
                    self._start(Part.DECODE, self._attempt.decode, steps.Closed(Part.DECODE))
                case steps.End(cause):
                    self._report_end(cause)
                    self._end = steps.End(cause and self._failures.explain_end(cause, self.pair))
                    self._end_attempt()
                    self.permit.release()
                    self._timer.cancel()
                    del self._cluster.stall_listeners[self]
                    self._outputs.readable.set()
                    self._request = self._attempt = _ENDED
                case steps.StartTimer(seconds):
                    self._start(Part.CHOICE, partial(asyncio.sleep, seconds), steps.TimerFired())
                case steps.Cancel(part):
                    self._steps.cancel(part)
                case steps.Revoke(why):
                    self._attempt.abort(why)
                case steps.Blame(part, error):
                    self._blame(part, error)
                case steps.Retry(part, error, resumes):
                    self._prepare_retry(part, error, resumes=resumes)
                case steps.Resume():
                    self._steps.hold()
                    self.feedback = Feedback(None, self._now)
                    self._end_attempt()
                    self._request.resume()
                case steps.ReleaseSource():
                    self._release_source()
                case steps.RestoreSource(cause):
                    self._restore_source(cause)
                case _:
                    assert_never(command)

    def _start(self, part: Part, work: Callable[[], Awaitable[Ending | None]], done: steps.RequestEvent | None = None) -> None:
        self._steps.start(Step(part, partial(self._run_step, part, work, done), self._report))

    async def _run_step(
        self, part: Part, work: Callable[[], Awaitable[Ending | None]], done: steps.RequestEvent | None
    ) -> list[Ending]:
        """Run one step of a request, such as prefill or decode, and return the events for the request's state machine.

        If the step raises an error, the only event is ``Failed``.

        Args:
            work: Performs the step, and may return an event.
            done: An optional event to append if the step succeeds.
        """
        started = self._now()
        span = self.timeline.begin(_SPANS[part], started) if part in _SPANS else None
        try:
            with self._trace(part) if tracing.is_enabled() else tracing.NO_SPAN:
                try:
                    ending = await work()
                except KvferryError as error:
                    if move := self.find_hold():
                        move.has_lost_source = True
                    # If the request is migrating away from the instance on which this step failed, wait for the migration to end.
                    # If the new instance takes over, this task is cancelled and the error is never reported.
                    await self._wait_while_held()
                    if part is Part.CHOICE or self._end:
                        raise error from None
                    has_stalled = self._now() < self._rules.deadline and self._cluster.running.has_just_stalled(started)
                    raise await diagnose_step(self._attempt, self.pair, part, error, has_router_stalled=has_stalled) from None
        except KvferryError as error:
            ending = None
            done = steps.Failed(part, locate_error(error, part, self.pair))
        except Exception as error:
            log.exception("internal error during %s", part.value)
            failure = RouterError(f"{part.value} failed", why=type(error).__name__)
            ending = None
            done = steps.Failed(part, locate_error(failure, part, self.pair))
        finally:
            if span is not None:
                span.end = self._now()
        if self.current_move:
            await self._wait_while_held()
        endings = [ending] if ending else []
        return [*endings, (done, None)] if done else endings

    @contextlib.contextmanager
    def _trace(self, part: Part) -> Iterator[None]:
        with tracing.start_child(part.value, is_call=part is not Part.CHOICE):
            tracing.annotate(attempt=self._machine.attempt)
            yield

    async def _choose(self) -> Ending:
        pair = self._only
        if self.destination:
            # `destination` is the prefill/decode pair to which a test of migration or failover sends this request. No other pair
            # is allowed, so if the request has already failed there, end it instead of retrying until the deadline.
            if self.pair is self.destination:
                raise NoWorkersError(self._failures.describe_last())
            pair = self.destination
        elif self.current_move and self.current_move.target:
            flight = place_move(self._cluster, self._demand, self.current_move, self._failures.find_avoided().excluded)
            self.feedback = Feedback(flight, self._now)
            pair = flight.pair
        elif pair is None:
            lookup = self.timeline.begin("lookup", self._now())
            self._demand = await self._request.prepare()
            lookup.end = self._now()
            self._demand = await self._wait_for_admission()
            pair = await self._place()
        self._attempt = self._request.start(pair)
        self.pair = pair
        return steps.Chosen(pair.is_aggregated), None

    async def _wait_for_admission(self) -> Demand:
        if not self._cluster.gate.is_patient:
            return await self.permit.acquire(self._demand, self.seconds_left())
        return await self.permit.acquire(self._demand, self._rules.deadline - self._now(), self._idle_seconds)

    async def _place(self) -> Pair:
        pair, flight = await place_attempt(
            self._cluster, self._demand, self._failures, self._expires_at, is_moving=self.is_moving
        )
        self.feedback = Feedback(flight, self._now, on_prefilled=self._cluster.gate.wake)
        if flight is not None:
            self.timeline.note_choice(self._cluster.registry, flight)
            self._failures.check_weights(pair.decode)
        return pair

    def _expires_at(self) -> float:
        progressed_at = self._find_progress()
        if self._cluster.gate.is_patient:
            admitted_at = min(self.permit.admitted_at, self._now())
            progressed_at = max(progressed_at, admitted_at, self._waited_until)
        return min(self._rules.deadline, progressed_at + self._idle_seconds + self._cluster.running.count_lost(progressed_at))

    def _find_progress(self) -> float:
        if self.pair is None:
            return self._arrived
        progressed_at = self.last_token_at if self._end else max(self.last_token_at, self._attempt.progressed_at())
        if self.current_move:
            progressed_at = max(progressed_at, self.current_move.attempt.progressed_at())
        progressed_at = max(progressed_at, self._outputs.consumed_at)
        if self._outputs.is_producer_blocked:
            progressed_at = max(progressed_at, self.client_read_at())
        return progressed_at

    def _start_timer(self, expires_at: float) -> None:
        seconds = expires_at - self._now()
        if self._cluster.gate.is_patient:
            seconds = min(seconds, self._idle_seconds / _CHECKS_PER_TIMEOUT)
        self._timer = asyncio.get_running_loop().call_later(max(seconds, 0.001), self._check_timeout)

    def _check_timeout(self) -> None:
        """End the request, or re-arm the timer if it made progress. This is cheaper than resetting a timer for each token."""
        self.recall()
        patience.note_output(self.feedback.flight, self.last_token_at)
        if not self._outputs.is_producer_blocked:
            self._waited_until = max(self._waited_until, patience.find_progress(self.feedback.flight))
        if self._now() < (expires_at := self._expires_at()):
            self._start_timer(expires_at)
        else:
            self._handle(steps.DeadlinePassed())

    def _leave_stalled(self, name: str, error: KvferryError) -> None:
        """Retry the request elsewhere, if possible, because its instance has stalled.

        A request leaves a hung instance only once, because the request itself may be what hangs engines.
        """
        part = self.feedback.find_part(name)
        is_down = isinstance(error, StoppingError)
        if part is not None and self.origin:
            # The instance to which the request is migrating has stalled, so cancel the migration and continue on the original
            # one.
            self.stay(error)
            return
        if part is None or (self._has_left_stalled and not is_down) or self._demand.only:
            return
        self.recall()
        if is_down and part is Part.DECODE and self._machine.is_mid_stream:
            if self._cluster.running.count_running(self.last_token_at) >= _LOST_SECONDS and not self._outputs.items:
                self._handle(steps.Failed(part, locate_error(error, part, self.pair)))
            return
        streaming_from = None
        if self.pair and self._machine.is_mid_stream:
            may_fail_over = part is Part.DECODE and self.num_failovers < self._rules.max_failovers
            if not may_fail_over or self._request.find_failover_obstacle():
                return
            streaming_from = self.pair.decode
        if not self._failures.has_alternative(self._demand, name, streaming_from):
            return
        self._has_left_stalled |= not is_down
        error = locate_error(error, part, self.pair)
        # Keep the request running on the stalled instance until another has taken over (a move), instead of aborting it first (a
        # failover). Other instances may refuse the request, and this one may recover.
        if self.pair and streaming_from and streaming_from.can_prove:
            self._blame(part, error)
            self._failures.interrupt(self.pair, error, self.timeline.begin("failover", self.last_token_at))
            self.current_move = Move(self.pair, self._attempt, self.feedback, target=None, offer=None, seconds=math.inf)
            self._handle(steps.Moved(is_failover=True))
        else:
            self._handle(steps.Failed(part, error))

    def _account(self, event: steps.RequestEvent) -> None:
        if isinstance(event, steps.Reported) and self.report:
            self._cluster.count_handoff(self.report)
        if isinstance(event, steps.Failed) and event.error.where.stage is Stage.HANDOFF:
            self._cluster.count_handoff(event.error)

    def _blame(self, part: Part, error: KvferryError) -> None:
        # Blame no instance if the KV transfer fails while a running request migrates. The KV came from the request's previous
        # decode instance, so the prefill instance is not at fault.
        if self.offer and error.where.stage is Stage.HANDOFF:
            return
        if self.pair is None or self._only is not None:
            return
        if self.current_move and self.current_move.is_optional:  # The request keeps all its options for a later failover.
            self._cluster.report_failure(self.pair, error, self._demand.model)
        else:
            self._failures.blame(self.pair, part, error, self._demand.model)

    def _report_success(self) -> None:
        self._has_decoded = True
        if self.pair is not None and self._only is None:
            self._cluster.evidence.report_success(self.pair, self._demand)

    def _report_end(self, error: KvferryError | None) -> None:
        """Report the request's outcome as evidence about the health of the instances that served it."""
        flight = self.feedback.flight
        if flight is None or Progress.FINISHED in flight.times:
            return
        is_client_behind = self._rules.streams and self._outputs.items
        if error is None:
            self._failures.report_outliers(flight.pair, self._demand.model)
        elif error.reason is Reason.DEADLINE_EXCEEDED and not is_client_behind:
            since = max(flight.times[Progress.DISPATCHED], self.last_token_at)
            if self._cluster.running.count_running(since) >= min(self._idle_seconds, self._rules.deadline - self._arrived) / 2:
                self._cluster.evidence.report_timeout(flight.pair, self._demand, error.where.stage, since)

    def _prepare_retry(self, part: Part, error: KvferryError, *, resumes: bool) -> None:
        if self._failures.is_counted:
            # The attempt counter has already advanced, so the failed attempt has the previous number.
            failed = f"{self.id}-{self.attempts - 1}"
            log.warning("attempt failed: %s", shown(request=failed, part=part.value, pair=self.pair, error=error))
            stage = error.where.stage or part.stage
            self._cluster.metrics.counter("request_retries").labels(stage.value, error.reason.value).inc()
        self._failures.note_retry(self.pair, error)
        self._end_attempt()
        self.report = None
        if resumes and self.pair is not None:
            self._request.resume()
            # The response is about to resume on another instance, and is lost if none accepts it. Instances that refused this
            # request earlier therefore become candidates again.
            self._failures.forget_refusals()
            self._failures.interrupt(self.pair, error, self.timeline.begin("failover", self.last_token_at))
        if not self.num_failovers:
            self.cached_tokens = None
            self.completion_tokens = 0
        # If the response is not streamed, the client has seen nothing, so discard the failed attempt's output and first-token
        # time. A streaming client has already received that output, so both are kept.
        if not self._rules.streams:
            self.has_output = False
            self.first_token_at = None
            self._outputs.items.clear()

    def _end_attempt(self) -> None:
        self._may_bypass = False
        self._has_decoded = False
        self._steps.cancel_all()
        self.feedback.finish(is_complete=self._end is not None and self._end.error is None)
        is_held = self.current_move is not None and self._attempt is self.current_move.attempt
        if self.pair is not None and not is_held:
            self._attempt.abort("the attempt ended")
