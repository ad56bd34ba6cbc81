"""Patches a scheduler to keep a request's pages until an audit has read them, which takes many steps for a long prompt.

All ranks must free pages at the same point. Tensor-parallel ranks therefore agree on when their audits are done. Pipeline stages
and context-parallel ranks cannot agree cheaply, so they keep no pages: when the request ends, the audit queues the kernels for
all remaining KV at once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from sglang.srt.managers.scheduler_components.request_list import KeyedReqList, ListKind, move

from kvferry.workers.audit.jobs import Job, advance
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.runtime import get_parallel, reduce_to_min
from kvferry.workers.sglang.compat.steps import lacks_memory, run_before_step
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

# A finished request keeps its KV pages until its audit (a check of the KV's correctness) has read them. Scheduler messages whose
# class names have these prefixes can be handled meanwhile. Any other, such as a cache flush or weight update, may need an idle
# scheduler, so those audits are first completed and their pages freed.
_ROUTINE_MESSAGES = ("Tokenized", "BatchTokenized", "Abort", "Get")
_FREED = "the instance needed the request's memory before the audit had read it"


class PageReader(Protocol):
    """An audit that is reading the pages of one request."""

    job: Job

    def abandon(self, why: str) -> None: ...


class Holds:
    """Keeps a request's KV pages allocated until an audit, which checks them for corruption, has read them.

    The reading advances in each iteration of SGLang's ``scheduler``. All tensor-parallel attention ranks must :meth:`add` the
    same requests, because they have to free pages in the same step. ``before_release`` is the last chance to add one.
    """

    def __init__(self, scheduler: Any, before_release: Callable[[Any], None] = lambda _: None) -> None:
        self._before_release = before_release
        parallel = get_parallel()
        self._scheduler = scheduler
        self._can_hold = parallel.pp_size == parallel.attn_cp_size == 1
        self._must_drain = False
        self._readings: dict[Any, PageReader] = {}
        self._releases: dict[Any, Callable[[], None]] = {}
        self._launched: list[Job] = []  # These need no pages any more, but their results are still on the device.
        # The finished requests whose KV pages stay allocated because an audit still reads them. SGLang's leak check accepts such
        # pages only if their request is in a list with one of SGLang's own ListKind labels. The label of its HiSparse offloading
        # is safe to borrow, because that feature never runs together with audits.
        self._held = KeyedReqList(ListKind.HISPARSE_STAGING)
        intercept(scheduler, "request_lists", self._list_requests)
        subscribe(scheduler, "process_input_requests", Subscriber.AUDITS, self._process)
        subscribe(scheduler.request_retirer, "release", Subscriber.AUDITS, self._release)
        subscribe(scheduler.request_retirer, "retract", Subscriber.AUDITS, self._retract)
        run_before_step(scheduler, Subscriber.AUDITS, self._free_memory)

    def add(self, request: Any, reading: PageReader) -> None:
        self._readings[request] = reading

    def _list_requests(self, original: Callable[[], dict[Any, Any]]) -> dict[Any, Any]:
        return original() | {self._held.kind: self._held} if self._releases else original()

    def _process(self, original: Callable[[list[Any]], None], /, inputs: list[Any]) -> None:
        self._must_drain = not all(type(each).__name__.startswith(_ROUTINE_MESSAGES) for each in inputs)
        if self._readings or self._launched:
            self._advance()
        original(inputs)
        self._must_drain = False

    def _advance(self) -> None:
        for request in [each for each in self._readings if not each.kv.holds_kv]:
            self._readings[request].abandon(_FREED)
            self._end(request)
        if self._must_drain:
            for job in self._launched:
                job.finish()
        advance([*self._launched, *(each.job for each in self._readings.values())])
        self._launched = [job for job in self._launched if not job.is_done]
        held = list(self._releases)
        votes = [int(self._must_drain or self._readings[each].job.is_done) for each in held]
        for request, is_due in zip(held, reduce_to_min(self._scheduler, votes), strict=True):
            if is_due:
                self._end(request)

    def _release(self, original: Callable[..., None], /, req: Any, **options: Any) -> None:
        self._before_release(req)
        if req not in self._readings or self._must_drain or not self._can_hold:
            self._end(req)
            original(req, **options)
        elif req not in self._releases:
            self._releases[req] = partial(original, req, **options)
            move([req], self._held)

    def _retract(self, original: Callable[..., Any], /, req: Any, **options: Any) -> Any:
        # The audit must read the rest now, because the preemption frees the request's KV pages.
        self._end(req)
        return original(req, **options)

    def _free_memory(self, batch: Any) -> None:
        """If KV memory is short, free the pages that finished requests keep only for a KV audit, and cancel those audits.

        SGLang would otherwise preempt or abort a running request.
        """
        if self._releases and lacks_memory(batch):
            for request in list(self._releases):
                self._readings[request].abandon(_FREED)
                self._end(request)

    def _end(self, request: Any) -> None:
        if reading := self._readings.pop(request, None):
            self._read_rest(reading.job)
        if release := self._releases.pop(request, None):
            release()

    def _read_rest(self, job: Job) -> None:
        """Read all KV that an audit still needs. Whatever reuses the pages waits for the scheduler's stream."""
        if self._must_drain:  # SGLang may be about to unmap the KV pools.
            job.finish()
        else:
            job.launch()
            self._launched.append(job)
