"""Suspends requests until the admission controller lets them run, and turns its rejections into errors."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.open_files import create_limit_error
from kvferry.config.admission import AdmissionOptions
from kvferry.errors import OverloadedError
from kvferry.router.admission.controller import Controller, Rejection
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.pressure import Work, list_scaled_to_zero, measure_needed_instances, measure_pressure
from kvferry.router.admission.queue import Entry
from kvferry.router.admission.rejections import Cause, create_rejection
from kvferry.router.admission.waiters import Waiters
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.scheduling.scheduler import Scheduler

# OpenAI's clients ignore a longer Retry-After.
_MAX_RETRY_SECONDS = 60
_GAUGES = ("pool_pressure", "pool_needed_instances", "queued_requests", "queued_tokens", "model_scaled_to_zero")


class Gate:
    """Admission control for the requests of one event loop.

    Attributes:
        is_patient: Time that a request spends behind others, here or in a working engine, does not count as idle.
    """

    def __init__(self, scheduler: Scheduler, clock: Clock, metrics: Metrics, running: RunningClock | None = None) -> None:
        self.controller = Controller(scheduler, Limits())
        self.is_patient = False
        self._scheduler = scheduler
        self._now = clock.now
        self._running = running or RunningClock(clock)
        self._metrics = metrics
        self._waiters = Waiters(self.controller, clock.now, self._set_timer)
        self._poll: asyncio.TimerHandle | None = None

    @property
    def max_open(self) -> float:
        """The number of open requests, running or waiting, for which the process has descriptors."""
        return self.controller.max_open

    @max_open.setter
    def max_open(self, value: float) -> None:
        self.controller.max_open = value

    def configure(self, options: AdmissionOptions) -> None:
        self._metrics.counter("rejected_requests").labels("open_files")  # Its alert needs a series that starts at 0.
        self.controller.limits = Limits(
            max_requests=options.max_requests,
            max_queue=options.max_queue,
            max_backlog=Limits().max_backlog if options.max_backlog is None else options.max_backlog,
            has_headroom=options.max_backlog is None,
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
            return self.reject(Cause.OPEN_FILES)
        controller = self.controller
        limits = controller.limits
        if num_open < (limits.max_requests or math.inf) + (limits.max_queue or 0) + len(controller.waiting):
            return None
        return self.reject(Cause.FULL, controller.predict_slot_seconds(len(controller.waiting) + 1))

    def reject_if_excess(self, entry: Entry) -> tuple[OverloadedError, int] | None:
        """Return an error and its Retry-After if a request that has not yet entered would be the next one shed for memory."""
        rejection = self.controller.predict_shedding(entry)
        return self.reject(rejection.cause, rejection.retry_seconds) if rejection else None

    def reject(self, cause: Cause, retry_seconds: float = 1.0) -> tuple[OverloadedError, int]:
        """Count a rejection, and return its error and its Retry-After."""
        self._metrics.counter("rejected_requests").labels(cause.value).inc()
        error = create_rejection(cause, self._describe_limit(cause))
        return error, math.ceil(min(max(retry_seconds, 1), _MAX_RETRY_SECONDS))

    async def enter(self, entry: Entry, on_upcoming: Callable[[], None] | None = None) -> tuple[OverloadedError, int] | None:
        """Wait for admission, or return an error and its Retry-After. Place the request at once, and always :meth:`leave`.

        ``on_upcoming`` is called once if the request has to wait, when its turn is near.
        """
        rejection = self._waiters.submit(entry)
        if entry in self.controller.waiting:
            rejection = await self._wait(entry, on_upcoming)
        if rejection is None:
            return None
        error, retry_after = self.reject(rejection.cause, rejection.retry_seconds)
        if rejection.cause is Cause.TIMEOUT and self.controller.on_demand.awaits_instance(entry.demand):
            error.hint = "The model is scaled to zero, and no instance has started in time. Retry later, or check its autoscaler."
        return error, retry_after

    def expire(self, entry: Entry) -> bool:
        """Make a request's :meth:`enter` return a rejection now. Return False if the request is not waiting."""
        return self._waiters.expire(entry)

    def leave(self, entry: Entry) -> None:
        self._waiters.leave(entry)

    def wake(self) -> None:
        """Check the queue now, because an instance may have room."""
        self._waiters.wake()

    def update_gauges(self, others: Work | None = None) -> None:
        gauges = pressure, needed, requests, tokens, at_zero = [self._metrics.gauge(name) for name in _GAUGES]
        for gauge in gauges:
            gauge.clear()
        self._scheduler.pools.update(self._now())
        for model, pool in measure_pressure(self._scheduler, self.controller, self._now(), others).items():
            pressure.labels(model, "prefill").set(pool.prefill)
            pressure.labels(model, "decode").set(pool.decode)
            if pool.both is not None:
                pressure.labels(model, "both").set(pool.both)
            requests.labels(model).set(pool.num_queued)
            tokens.labels(model).set(pool.queued_tokens)
        for model, roles in measure_needed_instances(self._scheduler, self.controller, self._now(), others).items():
            for role, num_instances in roles.items():
                needed.labels(model, role.value).set(num_instances)
        for model in list_scaled_to_zero(self.controller, self._now(), others):
            at_zero.labels(model).set(1)

    async def _wait(self, entry: Entry, on_upcoming: Callable[[], None] | None) -> Rejection | None:
        started = self._now()
        result: asyncio.Future[Rejection | None] = asyncio.get_running_loop().create_future()
        self._waiters.add(entry, result.set_result, on_upcoming)
        try:
            while not result.done() and (seconds := self._count_seconds_left(entry, started)) > 0:
                await asyncio.wait({result}, timeout=max(seconds, 0.001) if seconds < math.inf else None)
        finally:
            self._waiters.end_wait(entry)
            self.controller.on_demand.note_wait_end(entry.demand, self._now())
            self._metrics.histogram("queue_seconds").observe(self._now() - started)
        self._waiters.wake()  # The next admission runs only after the caller has placed this request.
        return result.result() if result.done() else self.controller.expire(entry, self._now())

    def _count_seconds_left(self, entry: Entry, started: float) -> float:
        """Return how much longer a request may wait. The router's own lag counts only against a TTFT objective."""
        lost = 0.0 if self.controller.limits.ttft_objective else self._running.count_lost(started)
        progressed_at = max(started, self.controller.find_progress(entry))
        stalled_at = progressed_at + entry.patience + self._running.count_lost(progressed_at)
        return min(entry.deadline + lost, stalled_at) - self._now()

    def _set_timer(self, seconds: float) -> None:
        if self._poll:
            self._poll.cancel()
        self._poll = asyncio.get_running_loop().call_later(seconds, self._waiters.poll)

    def _describe_limit(self, cause: Cause) -> str:
        controller = self.controller
        limits = controller.limits
        match cause:
            case Cause.FULL:
                settings = {"--max-requests": limits.max_requests, "--max-queue": limits.max_queue}
                return " and ".join(f"{flag} {value}" for flag, value in settings.items() if value is not None)
            case Cause.TTFT:
                return f"--ttft-objective {limits.ttft_objective:g}s"
            case Cause.TPOT:
                return f"--tpot-objective {limits.tpot_objective:g}s"
            case Cause.TIMEOUT:
                return "--idle-timeout or --request-timeout"
            case Cause.BYTES:
                return f"--max-inflight-bytes {controller.max_bytes}"
            case Cause.OPEN_FILES:
                return f"{controller.max_open} requests, because {create_limit_error('the router').why}"
