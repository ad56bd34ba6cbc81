"""Keeps the KV of a request that has computed NaN from later requests.

The request adds nothing more to the radix cache. What the cache already has of it may be shared, and is given up only if a rank
finds NaN or infinity in it. A client that provokes NaN thus costs other clients no cache hit.

A prefill cannot start again once its first pages have left. If a cache hit was the cause, it therefore fails with an error on
which routers retry. Any other request goes on as it would without kvferry.

Prompts that start with bad pages get another cache key, and the old pages age out. The instance then no longer shares that prefix
with those that have not hit the bad pages, and routers do not find it under the new key.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

import torch
from sglang.srt.managers.req_types import FINISH_ABORT
from sglang.srt.managers.scheduler import Scheduler

from kvferry.common import logs
from kvferry.common.protocol.retries import BAD_PREFIX
from kvferry.workers.device.small_copies import Download
from kvferry.workers.resume.computation import pack_prompt
from kvferry.workers.sglang.compat.plain import is_plain, list_prefills
from kvferry.workers.sglang.compat.runtime import reduce_to_min
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.request.bad_prefixes import BadPrefixes

log = logging.getLogger(__name__)


class NanRecovery:
    """Create it in every rank of a scheduler.

    ``count_finite`` gets a request's tokens, their KV slots and its row. It returns how many leading tokens have good KV.
    """

    def __init__(self, scheduler: Any, count_finite: Callable[[array[int], torch.Tensor, int], int]) -> None:
        self._scheduler = scheduler
        self._count_finite = count_finite
        self._bad_prefixes = BadPrefixes()
        self._flags: Download | None = None  # Whether each row of the latest logits has NaN.
        subscribe(Scheduler, "_add_request_to_queue", Subscriber.NANS, self._enqueue)
        subscribe(scheduler.tp_worker.model_runner, "forward", Subscriber.NANS, self._forward)
        subscribe(scheduler, "run_batch", Subscriber.NANS, self._run_batch)
        subscribe(scheduler, "process_batch_result", Subscriber.NANS, self._process_result)

    def _enqueue(self, original: Callable[..., Any], scheduler: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
        if self._bad_prefixes and (is_plain(scheduler) or not req.output_ids):
            req.extra_key = self._bad_prefixes.choose_key(req.extra_key, req.cache_salt, pack_prompt(req.origin_input_ids))
            if req.lora_id is not None:  # SGLang finds the adapter's name for KV events by the key.
                scheduler._record_kv_event_lora_name(req, lora_name=None)
        return original(scheduler, req, *args, **kwargs)

    def _forward(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        logits = getattr(output.logits_output, "next_token_logits", None)
        if logits is not None and not (logits.is_cuda and torch.cuda.is_current_stream_capturing()):
            self._flags = Download(logits[..., :1].isnan())
        return output

    def _run_batch(self, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._flags = None
        result = run(*args, **kwargs)
        result.kvferry_nan_flags = self._flags
        return result

    def _process_result(self, process: Callable[..., Any], /, batch: Any, result: Any, *args: Any, **kwargs: Any) -> Any:
        # SGLang is about to wait for the step's tokens, which reach the host after the flags.
        if (download := getattr(result, "kvferry_nan_flags", None)) is not None and (flags := download.wait()[0]).any():
            prefills = list_prefills(batch)
            # In a decode step, each draft token has a row.
            rows_per_request = 1 if prefills else max(1, len(flags) // max(1, len(batch.reqs)))
            for req, has_nan in zip(batch.reqs, flags[::rows_per_request], strict=False):
                if has_nan and req.kv.holds_kv and not hasattr(req, "kvferry_has_nans"):
                    self._contain(req, is_prefill=req in prefills)
        return process(batch, result, *args, **kwargs)

    def _contain(self, req: Any, *, is_prefill: bool) -> None:
        scheduler = self._scheduler
        req.kvferry_has_nans = True
        req.skip_radix_cache_insert = True
        num_shared = req.kv.cache_protected_len
        tokens = (pack_prompt(req.origin_input_ids) + pack_prompt(req.output_ids))[:num_shared]
        [first_bad] = reduce_to_min(scheduler, [self._find_first_bad(req, tokens)])
        shown = logs.shown(request=req.rid, bad_cached_tokens=len(tokens) - first_bad)
        log.warning("a request has computed NaN; its KV is not cached: %s", shown)
        if first_bad == len(tokens):
            return
        page = first_bad // scheduler.page_size
        self._bad_prefixes.add(req.extra_key, req.cache_salt, tokens[: (page + 1) * scheduler.page_size])
        if is_prefill and first_bad < req.cached_tokens:
            req.request_discard(FINISH_ABORT(BAD_PREFIX, HTTPStatus.INTERNAL_SERVER_ERROR))
            # The store's copy of a page that came from elsewhere may be good.
            if req.storage_hit_length and first_bad >= (req.storage_hit_start or 0):
                self._discard_stored(req, page)

    def _find_first_bad(self, req: Any, tokens: array[int]) -> int:
        """Return the position of the first of a request's ``tokens`` whose KV is bad on this rank, or else their number."""
        if not tokens:
            return 0
        row = req.kv.req_pool_idx
        slots = self._scheduler.req_to_token_pool.req_to_token[row, : len(tokens)].long()
        try:
            return self._count_finite(tokens, slots, row)
        except Exception:  # This must not end the engine, which may merely have no device memory left.
            log.exception("cannot search the KV cache for NaNs")
            return len(tokens)

    def _discard_stored(self, req: Any, page: int) -> None:
        tree = self._scheduler.tree_cache
        names = tree.get_prefix_hash_values(req.last_node) + tree.tree_core.get_hash_values(req.last_node)
        discard = getattr(tree.cache_controller.storage_backend, "discard_pages", None)  # Other backends lack it.
        if discard is not None and page < len(names):
            discard(names, page)
