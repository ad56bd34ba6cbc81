"""Suspends requests until the admission controller lets them run, and turns its rejections into errors."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.open_files import create_limit_error
from kvferry.config.admission import AdmissionOptions
from kvferry.errors import OverloadedError, Stage, Where
from kvferry.router.admission.controller import Cause, Controller, Entry, Limits, Rejection
from kvferry.router.admission.pressure import Work, measure_pressure
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.scheduling.scheduler import Scheduler

__all__ = ["Entry", "Gate"]

# Backlogs shrink with time and instances join without an event, so a non-empty queue is also polled.
_POLL_SECONDS = 0.02
# OpenAI's clients ignore a longer Retry-After.
_MAX_RETRY_SECONDS = 60
_GAUGES = ("pool_pressure", "queued_requests", "queued_tokens")
_MESSAGES = {
    Cause.FULL: ("the limit of {limit} concurrent requests is reached", "the router has no room for another"),
    Cause.TTFT: ("the first token would miss --ttft-objective", "too much work is ahead of this request"),
    Cause.TPOT: ("the request would miss --tpot-objective", "no decode instance can take it at that speed"),
    Cause.TIMEOUT: ("the request timed out in the router's queue", "the instances were busy with other requests"),
}


class Gate:
    """Admission control for the requests of one event loop.

    Attributes:
        max_open: The number of open requests, running or waiting, for which the process has descriptors.
    """

    def __init__(self, scheduler: Scheduler, clock: Clock, metrics: Metrics, running: RunningClock | None = None) -> None:
        self.controller = Controller(scheduler, Limits())
        self.max_open = math.inf
        self._scheduler = scheduler
        self._now = clock.now
        self._running = running or RunningClock(clock)
        self._metrics = metrics
        self._waiters: dict[Entry, asyncio.Future[Rejection | None]] = {}
        self._on_upcoming: dict[Entry, Callable[[], None]] = {}
        self._poll: asyncio.TimerHandle | None = None

    def configure(self, options: AdmissionOptions) -> None:
        self._metrics.counter("rejected_requests").labels("open_files")  # Its alert needs a series that starts at 0.
        self.controller.limits = Limits(
            max_requests=options.max_requests,
            max_queue=options.max_queue,
            max_backlog=options.max_backlog,
            ttft_objective=options.ttft_objective,
            ttft_objective_tokens=options.ttft_objective_tokens,
            tpot_objective=options.tpot_objective,
            weights={each.namespace: each.weight for each in options.tenant_weight},
        )

    def reject_if_full(self, num_open: int) -> tuple[OverloadedError, int] | None:
        """Return an error and its Retry-After if a request should not even be read while ``num_open`` others are open.

        A request is read if it could displace a waiting one, because only its body may tell which tenant it belongs to.
        """
        if num_open >= self.max_open:
            self._metrics.counter("rejected_requests").labels("open_files").inc()
            return create_limit_error("the router"), 1
        controller = self.controller
        if num_open < controller.max_running + controller.limits.max_queue + len(controller.waiting):
            return None
        return self._report(Cause.FULL, controller.predict_slot_seconds(len(controller.waiting) + 1))

    async def enter(self, entry: Entry, on_upcoming: Callable[[], None] | None = None) -> tuple[OverloadedError, int] | None:
        """Wait for admission, or return an error and its Retry-After. Place the request at once, and always :meth:`leave`.

        ``on_upcoming`` is called once if the request has to wait, when its turn is near.
        """
        rejection = self.controller.submit(entry, self._now())
        if rejection and rejection.entry is not entry:
            self._waiters.pop(rejection.entry).set_result(rejection)
            rejection = None
        if entry in self.controller.waiting:
            if on_upcoming:
                self._on_upcoming[entry] = on_upcoming
            rejection = await self._wait(entry)
        return self._report(rejection.cause, rejection.retry_seconds) if rejection else None

    def leave(self, entry: Entry) -> None:
        self._waiters.pop(entry, None)
        self.controller.release(entry, self._now())
        self._schedule(0)

    def update_gauges(self, others: Work | None = None) -> None:
        gauges = pressure, requests, tokens = [self._metrics.gauge(name) for name in _GAUGES]
        for gauge in gauges:
            gauge.clear()
        for model, pool in measure_pressure(self._scheduler, self.controller, self._now(), others).items():
            pressure.labels(model, "prefill").set(pool.prefill)
            pressure.labels(model, "decode").set(pool.decode)
            requests.labels(model).set(pool.num_queued)
            tokens.labels(model).set(pool.queued_tokens)

    async def _wait(self, entry: Entry) -> Rejection | None:
        started = self._now()
        result = self._waiters[entry] = asyncio.get_running_loop().create_future()
        self._schedule(0)
        try:
            while not result.done() and (seconds := self._count_seconds_left(entry, started)) > 0:
                await asyncio.wait({result}, timeout=max(seconds, 0.001) if seconds < math.inf else None)
        finally:
            self._on_upcoming.pop(entry, None)
            self._metrics.histogram("queue_seconds").observe(self._now() - started)
        self._schedule(0)  # The next admission runs only after the caller has placed this request.
        return result.result() if result.done() else self.controller.expire(entry, self._now())

    def _count_seconds_left(self, entry: Entry, started: float) -> float:
        """Return how much longer a request may wait. The router's own lag counts only against a TTFT objective."""
        lost = 0.0 if self.controller.limits.ttft_objective else self._running.count_lost(started)
        return entry.deadline + lost - self._now()

    def _schedule(self, seconds: float) -> None:
        if self._poll:
            self._poll.cancel()
        self._poll = asyncio.get_running_loop().call_later(seconds, self._admit_next) if self.controller.waiting else None

    def _admit_next(self) -> None:
        self._schedule(_POLL_SECONDS)
        if entry := self.controller.admit_next(self._now()):
            self._waiters.pop(entry).set_result(None)
        elif self._on_upcoming:
            for each in self.controller.list_upcoming():
                if notify := self._on_upcoming.pop(each, None):
                    notify()

    def _report(self, cause: Cause, retry_seconds: float) -> tuple[OverloadedError, int]:
        self._metrics.counter("rejected_requests").labels(cause.value).inc()
        what, why = _MESSAGES[cause]
        hint = f"Retry later, or {'raise --max-requests or --max-queue' if cause is Cause.FULL else 'add instances'}."
        error = OverloadedError(what.format(limit=self.controller.max_running), where=Where(Stage.ADMISSION), why=why, hint=hint)
        return error, math.ceil(min(max(retry_seconds, 1), _MAX_RETRY_SECONDS))
