"""How many requests an engine runs at once, and whether those that wait for it are getting anywhere. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.common.protocol.steps import StepTotals

# An engine with free slots also queues requests briefly, such as behind a long prefill. Its KV cache is the cause only if at
# least this fraction is in use.
_MIN_FULL_USAGE = 0.7
# Requests that are dispatched this close together may reach an instance in either order, because their prefills differ.
_REORDER_SECONDS = 30.0


class BatchReport(NamedTuple):
    """What an engine reports about its batch.

    Attributes:
        max_size: Its limit on running requests, or infinity if it announces none.
        has_queue: Requests are waiting, for whatever reason.
        is_full: Some of them wait for room.
        has_worked: It has computed tokens for requests since its previous report.
        usage: The fraction of its KV cache that is in use.
        steps: The sums of its steps since its start, by class, as far as it times them.
        max_adapters: The number of different adapters that one rank's batch can have.
        adapters: Those of its running and waiting requests.
        waiting_adapters: Those of them that no running request has, if the engine says so.
        waiting_attempts: The IDs of requests that it has not started, as far as it names them.
    """

    num_running: int
    max_size: float = math.inf
    has_queue: bool = False
    is_full: bool = False
    has_worked: bool = False
    usage: float = 0.0
    steps: Mapping[int, StepTotals] | None = None
    max_adapters: float = math.inf
    adapters: Collection[str] = ()
    waiting_adapters: Collection[str] = ()
    waiting_attempts: Collection[str] = ()


@dataclass(slots=True)
class Batch:
    """The batch of one instance, summed over its data-parallel ranks.

    Attributes:
        num_slots: The number of requests that it can run at once, or infinity if no limit is known.
        max_size: The part of that limit which the engine announces, and which does not depend on its KV cache.
        worked_at: When it was last seen to work on a request.
        queued_at: When it last reported waiting requests.
        served_until: The latest time of dispatch among the requests that it has served.
        due_at: When it should have shown progress at the latest, or infinity if it has done so since its last request.
        report_due_at: The same for progress that only a report can show. It counts once a report has come without it.
        max_adapters: The different adapters that the batch of one rank can have.
        foreign_adapters: Those that its last report named although no flight used them.
        waiting_adapters: Those that had only waiting requests in its last report.
        waiting_attempts: The IDs of the requests that its last report named as waiting.
        num_reported: The sequences in its last report. ``num_running`` ran, and ``num_waiting`` waited while it lacked room.
    """

    num_slots: float = math.inf
    worked_at: float = -math.inf
    queued_at: float = -math.inf
    served_until: float = -math.inf
    _measured_size: float = math.inf
    _usage_when_full: float = 0.0
    _growth: int = 1
    max_size: float = math.inf
    due_at: float = math.inf
    max_adapters: float = math.inf
    foreign_adapters: set[str] = field(default_factory=set)
    num_reported: int = 0
    num_waiting: int = 0
    num_running: int = 0
    waiting_adapters: Collection[str] = ()
    report_due_at: float = math.inf
    waiting_attempts: Collection[str] = ()

    def update(self, report: BatchReport, now: float) -> None:
        """Apply a report of the engine.

        How many requests fit into the cache depends on their lengths, so a measured limit fades unless a queue confirms it:
        it grows by one request, then by two and so on, until it has doubled.
        """
        if report.has_worked:
            self.worked_at = now
            self.expect_nothing()
        elif now > self.report_due_at:
            self.due_at = min(self.due_at, self.report_due_at)
        if report.has_queue:
            self.queued_at = now
        self.num_waiting = self.num_reported - report.num_running if report.is_full else 0
        self.num_running = report.num_running
        may_have_lower_limit = report.max_size == math.inf or report.usage >= _MIN_FULL_USAGE
        self.max_adapters = report.max_adapters
        self.waiting_adapters = report.waiting_adapters
        self.waiting_attempts = report.waiting_attempts
        lacks_room = report.is_full and len(report.adapters) <= report.max_adapters
        if lacks_room and report.num_running and may_have_lower_limit:
            self._measured_size = report.num_running
            self._usage_when_full = report.usage
            self._growth = 1
        elif report.usage < self._usage_when_full / 2 or self._growth > self._measured_size / 2:
            self._measured_size = math.inf
        elif self._measured_size < math.inf:
            self._measured_size += self._growth
            self._growth *= 2
        self.max_size = report.max_size
        self.num_slots = min(report.max_size, self._measured_size)

    def adopt_limit(self, peer: Batch) -> None:
        """Assume the limit of an equal instance if none is known here. It fades like a measured one."""
        if self.num_slots == math.inf:
            self._measured_size = peer.num_slots
            self._growth = 1
            self.num_slots = peer.num_slots

    def note_served(self, dispatched_at: float, served_at: float) -> None:
        """Report that the instance has produced output for a request."""
        self.served_until = max(self.served_until, dispatched_at)
        self.worked_at = max(self.worked_at, served_at)
        self.expect_nothing()

    def expect_nothing(self) -> None:
        self.due_at = math.inf
        self.report_due_at = math.inf

    def predict_delay(self, now: float) -> float:
        """Return for how much longer an instance that stands still will do so, as when it compiles kernels."""
        return now - self.due_at if now > self.due_at else 0.0

    def find_progress(self, dispatched_at: float, partner: Batch, *, has_output: bool = False) -> float:
        """Return when a request that gets no output from the instance last had a reason to keep waiting.

        Any work counts until the instance has served this request or a much later one. From then on, the request is lost
        unless the engine has a queue. That queue may in turn wait for ``partner``, the other instance of the hand-off.
        """
        queue_moved_at = min(self.queued_at, max(self.worked_at, partner.worked_at))
        if has_output or self.served_until > dispatched_at + _REORDER_SECONDS:
            return queue_moved_at
        return max(self.worked_at, queue_moved_at)
