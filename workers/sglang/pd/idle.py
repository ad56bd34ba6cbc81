"""Lets an SGLang scheduler sleep while it only waits for hand-offs.

SGLang busy-polls pending transfers, which would take a core and the GIL from the threads that move them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, TypeVar

import zmq

from kvferry.workers.client.jobs import Job
from kvferry.workers.sglang.compat.disaggregation import get_disagg, run_when_idle
from kvferry.workers.sglang.compat.runtime import get_parallel

__all__ = ["IdleWaiter", "count_requests"]

J = TypeVar("J", bound=Job[Any])

# The short sleep applies whenever work can arrive without a wake-up, such as from another rank or from HiCache.
_SHORT_MILLISECONDS, _LONG_MILLISECONDS = 2, 50


def count_requests(scheduler: Any) -> int:
    return sum(map(len, scheduler.request_lists().values()))


class IdleWaiter:
    """Extends the scheduler's ``on_idle``. With ``--sleep-on-idle``, new requests also end the sleep."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._pending: set[Job[Any]] = set()
        self._wakeup = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poller = zmq.Poller()
        inputs = scheduler.idle_sleeper.poller.sockets if hasattr(scheduler.idle_sleeper, "poller") else []
        for source, events in [(self._wakeup, zmq.POLLIN), *inputs]:
            self._poller.register(source, events)
        self._sees_all_work = bool(inputs) and get_parallel().tp_size == 1 and not scheduler.enable_hierarchical_cache
        if get_disagg().disaggregation_decode_polling_interval <= 1:  # Otherwise each skipped poll would add a sleep.
            run_when_idle(scheduler, self._wait)

    def watch(self, job: J) -> J:
        """Allow sleeping until ``job`` is done."""

        def wake(_: object) -> None:
            self._pending.discard(job)
            os.eventfd_write(self._wakeup, 1)

        self._pending.add(job)
        job.future.add_done_callback(wake)
        return job

    def _wait(self) -> None:
        if self._pending:
            only_waits = self._sees_all_work and len(self._pending) >= count_requests(self._scheduler)
            self._poller.poll(_LONG_MILLISECONDS if only_waits else _SHORT_MILLISECONDS)
            with suppress(BlockingIOError):
                os.eventfd_read(self._wakeup)
