"""Checks that a prefill rank offers a cached prefix before its forward pass, and delays HiCache's loads as a GPU does."""

import threading
import time

import torch

from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.features import get_features
from kvferry.workers.sglang.handoff.prefill import Sender

_COPY_SECONDS = 0.02  # A sender that does not wait for a load gets this long to read its pages.


class _LoadEnd(threading.Event):
    query = threading.Event.is_set
    synchronize = threading.Event.wait


class EarlyPrefixes:
    """Patches a scheduler. ``report`` gets each violation, and ``count`` the kind of each prefix that is offered in time."""

    def __init__(self, scheduler, model, report, count):
        self._scheduler = scheduler
        self._model = model
        self._report = report
        self._count = count
        self._requests = []
        self._loads = []
        intercept(Sender, "send", _count_pages)
        intercept(scheduler, "run_batch", self._run_batch)
        intercept(scheduler.tp_worker.model_runner.model, "forward", self._forward)
        if scheduler.enable_hierarchical_cache:
            intercept(scheduler.tree_cache.cache_controller, "start_loading", self._start_loading)

    def _start_loading(self, start):
        """Leave the loaded pages wrong until the forward pass needs them."""
        controller = self._scheduler.tree_cache.cache_controller
        parts = [each.device_indices for each in controller.load_queue]
        index = start()
        if parts:
            slots = torch.cat(parts).long()
            end = _LoadEnd()
            self._model.invert(slots)
            self._loads.append((slots, end))
            controller.ack_load_queue[-1] = controller.ack_load_queue[-1]._replace(finish_event=end, timing_enabled=False)
        return index

    def _run_batch(self, run, batch, *arguments, **options):
        self._requests = batch.reqs
        return run(batch, *arguments, **options)

    def _forward(self, forward, *arguments, **options):
        for request in self._requests:
            self._check(request)
        while self._loads:
            time.sleep(_COPY_SECONDS)
            slots, end = self._loads.pop()
            self._model.invert(slots)
            end.set()
        return forward(*arguments, **options)

    def _check(self, request):
        if request.pending_bootstrap:  # The decode instance has not yet said what it lacks.
            return
        if self._scheduler.enable_hierarchical_cache and "early_sends" not in get_features().chosen:
            return
        num_missing = request.cached_tokens - request.disagg_decode_prefix_len
        num_offered = getattr(request.disagg_kv_sender, "num_pages", 0) * self._scheduler.token_to_kv_pool_allocator.page_size
        if num_offered < num_missing:
            self._report(f"{request.rid} has not offered its cached prefix: {num_offered} of {num_missing} tokens")
        elif num_missing > 0:
            self._count("early loaded prefix" if self._loads and request.host_hit_length else "early prefix")


def _count_pages(send, sender, pages, *arguments, **options):
    sender.num_pages = getattr(sender, "num_pages", 0) + len(pages)
    send(sender, pages, *arguments, **options)
