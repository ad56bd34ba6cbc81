"""A request in flight, as the API and the backends see it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable
from typing import Any, Generic, TypeVar

from kvferry.common.protocol.trails import Offer
from kvferry.errors import InternalError, KvferryError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.router.fleet.instances import Pair
from kvferry.router.request import steps
from kvferry.router.request.backend import Request
from kvferry.router.request.driver import Driver
from kvferry.router.request.factory import DriverFactory
from kvferry.router.request.lifecycle import Rules, State
from kvferry.router.request.move import Move
from kvferry.router.request.outputs import OutputProgress
from kvferry.router.request.position import Position
from kvferry.router.request.record import RunRecord
from kvferry.router.request.stats import RequestStats
from kvferry.router.request.timeout import RequestTimeout

T = TypeVar("T")


class Run(Generic[T]):
    """The handle of a request with output of type ``T``. The caller runs the request by iterating :meth:`pieces` once.

    The handle outlives the request, for the access log and the metrics. Its driver does not, so the backend's request and its
    large body are freed without the garbage collector.

    Args:
        arrived: Arrival time on the cluster's clock.
        idle_seconds: Longest wait for the first output and between outputs.
        only: A prefill/decode pair to use instead of asking the scheduler. Failures are then not blamed on its instances.
    """

    position: Position
    progress: OutputProgress
    stats: RequestStats
    timeout: RequestTimeout

    def __init__(
        self,
        id_: str,
        request: Request,
        rules: Rules,
        arrived: float,
        idle_seconds: float = math.inf,
        only: Pair | None = None,
        *,
        drivers: DriverFactory,
    ) -> None:
        record = RunRecord(id_, drivers.now, rules, arrived, only)
        driver = drivers.create(record, request, idle_seconds, self._release_driver)
        self.id = id_
        self.permit = driver.permit
        self.position = record.position
        self.progress = record.progress
        self.stats = record.stats
        self.suspicion = driver.suspicion
        self.timeline = record.timeline
        self.timeout = driver.timeout
        self._failures = driver.failures
        self._stall_listeners = drivers.stall_listeners
        self._record = record
        self._driver: Driver | None = driver

    # For the task that serves the client.

    async def pieces(self) -> AsyncGenerator[T, None]:
        """Yield the output. Closing the generator aborts the request.

        Raises the KvferryError that ended the request.
        """
        if self._driver is None:
            raise InternalError("the request has already run")
        record = self._record
        queue = record.queue
        self._stall_listeners[self] = self._driver.leave_stalled
        try:
            self._driver.start()
            while not queue.is_closed:
                await queue.readable.wait()
                while queue.items:
                    yield queue.items.popleft()
                    if queue.is_producer_blocked:
                        queue.note_consumed(record.now())
                queue.note_drained()
            if queue.error is not None:
                await self.suspicion.wait_until_recorded(record.rules.deadline)
                raise queue.error.after(record.now() - record.arrived)
        finally:
            if self._driver is not None:
                self._driver.handle(steps.CallerLeft())

    @property
    def attempts(self) -> int:
        return self._record.count_attempts()

    @property
    def num_failovers(self) -> int:
        return self._record.machine.num_failovers

    @property
    def has_reached_decode(self) -> bool:
        """Whether a decode instance may have generated output, which the router does not see unless the request streams."""
        is_decoding = self._record.machine.state is State.DECODING and not self.awaits_handoff
        return is_decoding or self.progress.has_output or self.position.is_moving

    @property
    def handoff_report(self) -> HandoffReport | None:
        """The report of the latest attempt's hand-off, even if its response was cut short, as when the client leaves."""
        return self.stats.report or self.position.feedback.report

    def summarize(self) -> dict[str, Any]:
        """Return the ``kvferry`` field of the response. Values that do not apply or are unknown are None."""
        pair = self.position.pair
        report = self.handoff_report
        return {
            "prefill": pair.prefill.label if pair else None,
            "decode": pair.decode.label if pair else None,
            "path": report.path.value if report else None,
            "kv_bytes": report.bytes if report else None,
            "gbps": report.gigabytes_per_second if report else None,
            "transfer_seconds": report.transfer_seconds if report else None,
            "tail_seconds": report.tail_seconds if report else None,
            "link_queue_seconds": report.queue_seconds if report else None,
            "cached_tokens": self.stats.cached_tokens,
            "weights": list(self.stats.weights) or None,
            "attempts": self._record.count_attempts(),
            "ttft_seconds": self.progress.ttft_seconds,
        }

    # For the steps of an attempt.

    async def emit(self, event: steps.RequestEvent, output: T | None = None) -> None:
        """Pass an event, such as a new token, from a prefill or decode task to the request's state machine.

        The call waits while a streaming client has too much unread output. It raises CancelledError if the state machine has
        cancelled the calling task, possibly in response to this event.
        """
        record = self._record
        if self.position.move:
            await record.wait_while_held()
        if self._driver and record.tasks.is_in_step():
            self._driver.report(event, output)
        if not record.tasks.is_in_step():
            await asyncio.sleep(0)  # The calling task has been cancelled, and gets its CancelledError here.
        elif record.queue.is_full:
            await record.queue.wait_until_drained()

    def keep_alive(self, output: T) -> None:
        """Queue a keep-alive message for the client.

        It is dropped if the request has no output yet, because starting the response would prevent a retry.
        """
        queue = self._record.queue
        if self.progress.has_output and not queue.is_full and self._record.tasks.is_in_step():
            queue.items.append(output)
            queue.readable.set()

    @property
    def may_bypass(self) -> bool:
        """Whether new tokens may be written straight to the client: streaming has begun, and no earlier output is queued."""
        return self.progress.has_attempt_output and not self._record.queue.readable.is_set()

    def bypass(self, send: Callable[[T], bool], output: T) -> bool:
        """Try to write mid-stream output straight to the client with ``send`` instead of queueing it. Return whether that worked.

        Such output does not change the request's state machine. To keep the order, ``send`` is called only if all earlier output
        has been written.
        """
        if not self.may_bypass or not send(output):
            return False
        self.progress.note_token(self._record.now())
        self.position.feedback.num_outputs += 1
        return True

    def note_bypassed(self, num_outputs: int, seconds_ago: float = 0.0) -> None:
        """Count the chunks that a relay has sent straight to the client, the last of them ``seconds_ago``."""
        self.progress.note_token(self._record.now() - seconds_ago)
        self.position.feedback.num_outputs += num_outputs

    def find_hold(self) -> Move | None:
        """Return the move in progress if the calling task reads from its source, otherwise None.

        That task must neither record its output nor send it to the client, because the target will continue the response.
        """
        return self._record.find_hold() if self.position.move else None

    # For the code that moves requests, and for the audits that test it.

    @property
    def may_move(self) -> bool:
        return self._record.machine.state is State.DECODING and self.position.may_leave

    @property
    def awaits_handoff(self) -> bool:
        return self._record.machine.awaits_handoff

    @property
    def is_flowing(self) -> bool:
        """Whether the stream has started on its current instance, and its client keeps up with it."""
        return self._record.machine.is_mid_stream and not self._record.queue.is_producer_blocked

    def move(self, target: str, offer: Offer | None = None, seconds: float = math.inf, *, is_optional: bool = False) -> bool:
        """Start moving the request to the decode instance ``target``, or return False if it cannot move now.

        The target has at most ``seconds`` to produce the next token. The caller must run that timer, and cancel the move with
        :meth:`stay` when it expires. With ``is_optional``, the request's instance is not leaving.
        """
        if not (self._driver and self.may_move):
            return False
        seconds = min(seconds, self.timeout.seconds_left() / 2)  # A move pauses the output, and must not cause a timeout.
        self._driver.handle(self._driver.moves.start_planned(target, offer, seconds, is_optional=is_optional))
        return True

    def take_over(self) -> None:
        """Complete the move in progress, if any, because its target has produced a token. Emitting output does so too."""
        if self._driver:
            self._driver.take_over()

    def stay(self, error: KvferryError | None = None) -> None:
        """Cancel the move in progress, if any, so that the request continues where it is."""
        if self._driver and self.position.move:
            self._driver.handle(steps.Stayed(error))

    def rehearse(self, destination: Pair) -> None:
        """Prepare an audit's request for one deliberate move or failover, after which it continues on ``destination``.

        The request's failures are left out of the metrics, because the audit causes them.
        """
        self.position.redirect(destination)
        self._failures.stop_counting()

    def cut_stream(self) -> None:
        """Simulate a lost connection to the decode instance, so that an audit can test failover. Acts only in mid-stream."""
        if self._driver and self._record.machine.is_mid_stream:
            self._driver.handle(steps.Failed(steps.Part.DECODE, PeerUnavailableError("an audit has cut the stream")))

    def _release_driver(self) -> None:
        del self._stall_listeners[self]
        self._driver = None
