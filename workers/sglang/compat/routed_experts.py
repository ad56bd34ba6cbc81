"""Keeps the MoE expert IDs that SGLang returns as ``routed_experts`` correct when KV is loaded instead of computed.

SGLang records a token's experts when it computes the token, in a table with one row per KV slot, and reads a request's rows when
it finishes. Loading KV into a slot does not update the row, which then still describes the slot's previous token.

For HiCache loads, the patches therefore end a request's cache hit before the first token whose experts it needs and lacks, so
that SGLang recomputes from there. On a decode instance, they save a request's rows before a preemption (retraction), and put them
into its final result.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from sglang.srt.managers.req import Req
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_components.batch_result_processor import SchedulerBatchResultProcessor
from sglang.srt.state_capturer.routed_experts import get_global_experts_capturer

from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe


def install() -> None:
    """Install the patches that keep ``routed_experts`` correct, which apply from the next queued request on. Call it once."""

    def enqueue(original: Callable[..., Any], scheduler: Any, /, *args: Any, **kwargs: Any) -> Any:
        _patch(scheduler)
        return original(scheduler, *args, **kwargs)

    subscribe(Scheduler, "_add_request_to_queue", Subscriber.ROUTED_EXPERTS, enqueue)


@cache
def _patch(scheduler: Any) -> None:
    # On a decode instance, only preemptions need patches to keep routed_experts correct. Prefix cache hits do not, because a
    # decode instance returns no routed experts for prompt tokens.
    if scheduler.disaggregation_mode.value == "decode":
        subscribe(scheduler.request_retirer, "retract", Subscriber.ROUTED_EXPERTS, partial(_keep_rows, scheduler))
        intercept(SchedulerBatchResultProcessor, "_maybe_collect_routed_experts", _restore_rows)
    elif scheduler.enable_hierarchical_cache:
        slots = _CachedSlots(scheduler)
        intercept(scheduler.tree_cache, "init_load_back", slots.load)
        subscribe(scheduler.tree_cache, "checkpoint", Subscriber.ROUTED_EXPERTS, slots.insert)
        intercept(Req, "init_next_round_input", slots.match)
        intercept(Req, "_compute_max_prefix_len", _limit_hit)


def _keep_rows(scheduler: Any, retract: Callable[..., Any], /, req: Any, **kwargs: Any) -> Any:
    """Save the MoE expert IDs chosen for a request's tokens before SGLang retracts it and frees their storage."""
    if req.return_routed_experts and req.kv.holds_kv:
        scheduler.batch_result_processor._maybe_collect_routed_experts(req)
        req.kvferry_kept_experts = req.routed_experts
    return retract(req, **kwargs)


def _restore_rows(collect: Callable[..., None], processor: Any, /, req: Any) -> None:
    """Have SGLang collect the MoE expert IDs of a request's tokens, and correct them if the request was preempted.

    SGLang records the IDs by KV slot, so a preemption loses them. They are restored from the copy that was made before it.
    """
    collect(processor, req)
    if (kept := getattr(req, "kvferry_kept_experts", None)) is not None:
        req.routed_experts[: len(kept)] = kept[: len(req.routed_experts)]


def _limit_hit(compute: Callable[..., int], req: Any, /, input_len: int) -> int:
    """Lower SGLang's limit on a request's prefix cache hit to the request's ``kvferry_max_hit``, if that is set.

    SGLang then recomputes the later tokens, which records their routed experts. The limit applies to all HiCache tiers.
    """
    return int(min(compute(req, input_len), getattr(req, "kvferry_max_hit", math.inf)))


class _CachedSlots:
    """Tracks which KV slots of the radix cache have valid records of their tokens' routed experts.

    Only one rank stores those records, but all ranks track the slots, because they must agree on each cache hit.
    """

    def __init__(self, scheduler: Any) -> None:
        runner = scheduler.tp_worker.model_runner
        self._scheduler = scheduler
        self._tree = scheduler.tree_cache
        self._slots_by_request = scheduler.req_to_token_pool.req_to_token
        num_slots = runner.runner_ids.capture_token_capacity(runner.max_token_pool_size)
        # Marks the KV slots whose routed experts are recorded. It is on the same device as the slot indices, so that updating it
        # never waits for a copy to the host.
        self._has_row = torch.zeros(num_slots, dtype=torch.bool, device=self._slots_by_request.device)

    def load(self, init_load_back: Callable[..., Any], /, params: Any) -> Any:
        """Wrap SGLang's load of a HiCache hit from host to GPU memory, and mark the loaded tokens' MoE expert IDs as unknown.

        SGLang records a token's experts only when it computes the token.
        """
        num_resident = params.req.prefix_len
        if (loaded := init_load_back(params)) and loaded[0]:
            self._has_row.index_fill_(0, self._tree.path_device_indices(loaded[1])[num_resident:].long(), False)
        return loaded

    def match(self, prepare: Callable[..., None], req: Any, /, tree_cache: Any = None, *args: Any, **kwargs: Any) -> None:
        """Look up a request in the prefix cache, and shorten the hit if it lacks MoE expert IDs that the request asks for.

        KV that was loaded instead of computed has no expert IDs. The hit ends before the first token that needs them and has
        none, so SGLang recomputes from there.
        """
        if tree_cache is None or not req.return_routed_experts:
            prepare(req, tree_cache, *args, **kwargs)
            return
        req.kvferry_max_hit = math.inf
        prepare(req, tree_cache, *args, **kwargs)
        req.kvferry_max_hit = start = req.routed_experts_start_len
        if req.prefix_len > start:
            has_row = self._has_row[self._tree.path_device_indices(req.last_node)[start : req.prefix_len]]
            req.kvferry_max_hit += int(has_row.cumprod(0).sum())
        if req.kvferry_max_hit < req.prefix_len + req.host_hit_length:
            prepare(req, tree_cache, *args, **kwargs)

    def insert(self, checkpoint: Callable[..., None], /, req: Any, *, up_to: int, **kwargs: Any) -> None:
        """Insert a request's KV into SGLang's radix cache without losing the MoE expert IDs that were recorded for its tokens.

        SGLang records expert IDs by KV slot. If some tokens are already cached, it switches the request to the cached slots,
        which may have no expert IDs. This method copies the request's IDs to those slots.

        With the overlap scheduler, the step in flight has not recorded its expert IDs yet. A chunked prefill is therefore
        inserted only after its last chunk. That scheduler also runs one extra step after a request's last token, whose slot is
        treated as having no expert IDs.
        """
        if req.return_routed_experts and req is self._scheduler.chunked_req and not req.finished():
            return
        end = min(up_to, len(req.origin_input_ids) + len(req.output_ids) - 1) if req.finished() else up_to
        # `slots` is a live view of the request's row in SGLang's token-to-KV-slot table. The insertion below may switch that row
        # to slots that the radix cache already had, so `computed` keeps a copy of the original slots.
        slots = self._slots_by_request[req.kv.req_pool_idx, req.kv.cache_protected_len : end]
        computed = slots.to(torch.int64, copy=True)
        self._has_row.index_fill_(0, computed, True)
        checkpoint(req, up_to=up_to, **kwargs)
        if req.return_routed_experts:
            lacks_row = ~self._has_row[slots]
            if (capturer := get_global_experts_capturer()).has_host_cache:
                rows = capturer.host_cache.buffer
                rows[slots[lacks_row].cpu()] = rows[computed[lacks_row].cpu()]
            self._has_row.index_fill_(0, slots.long(), True)
