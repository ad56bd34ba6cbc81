"""Patches SGLang so that the KV audit, which checks that a prompt's KV is correct, can read short-lived data.

The audit must read a hand-off's metadata and the stored recurrent states before SGLang overwrites them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from sglang.srt.runtime_context import get_schedule

from kvferry.types import Role
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.runtime import get_parallel
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

_LOGPROBS = ("output_token_logprobs_val", "output_token_logprobs_idx", "output_top_logprobs_val", "output_top_logprobs_idx")
_DRAFT_INPUTS = ("output_topk_p", "output_topk_index", "output_hidden_states", "output_dsa_topk_indices")


def observe_metadata(queue: Any, role: Role, callback: Callable[[Any, int], None]) -> None:
    """Call ``callback(request, index)`` when a hand-off's metadata is ready to be sent, or has arrived.

    The metadata, such as the first token and its log probabilities, is in row ``index`` of SGLang's metadata buffers.
    """

    def fill(original: Callable[..., None], /, req: Any, *args: Any, **kwargs: Any) -> None:
        original(req, *args, **kwargs)
        callback(req, req.metadata_buffer_index)

    def commit(original: Callable[..., None], /, decode_req: Any) -> None:
        # A request that already has output tokens is being resumed, so the audit skips the metadata of its hand-off (first token,
        # log probabilities). Such a request ignores that metadata, and gets none if its KV comes from another decode instance.
        is_resumed = bool(decode_req.req.output_ids)
        original(decode_req)
        if not is_resumed:
            callback(decode_req.req, decode_req.metadata_buffer_index)

    if role.prefills:
        intercept(queue.metadata_buffers, "set_buf", fill)
    else:
        intercept(queue.transfer_queue, "_commit_transfer_to_req", commit)


def read_metadata(queue: Any, request: Any, index: int) -> dict[str, bytes]:
    """Return the fields of a hand-off's metadata that the request uses, apart from its first token.

    The audit must not compare unused fields, because transfer backends other than kvferry may not send them.
    """
    buffers = queue.metadata_buffers
    rows = {"token counts": [buffers.cached_tokens[index]]}
    if request.return_logprob:
        rows["log probabilities"] = [getattr(buffers, name)[index] for name in _LOGPROBS]
    if request.return_sampling_mask:
        length = int(buffers.output_token_sampling_mask_len[index][0])
        num_logprobs = length if request.sampling_logprobs_mode == "support" else 1
        mask = buffers.output_token_sampling_mask_idx[index, :length]
        rows["sampling mask"] = [mask, buffers.output_token_sampling_logprobs[index, :num_logprobs]]
    if queue.scheduler.spec_algorithm.is_eagle():
        tensors = [getattr(buffers, name) for name in _DRAFT_INPUTS]
        rows["draft inputs"] = [each[index] for each in tensors if each is not None]
    fields = {name: b"".join(row.view(torch.uint8).numpy().tobytes() for row in each) for name, each in rows.items()}
    if custom := buffers.get_customized_info(index):
        fields["customized info"] = ascii(custom).encode()
    return fields


def observe_stored_states(
    scheduler: Any, is_wanted: Callable[[Any], bool], callback: Callable[[Any, int, torch.Tensor, bool], None]
) -> None:
    """Patch SGLang to report each recurrent (Mamba) state that a prefill caches or loads, so that it can be verified.

    The report is a call of ``callback(request, num_tokens, slot, is_arrival)``. ``slot`` is the state's index in SGLang's state
    pool, and ``is_arrival`` is true if the state was loaded from the KV store. The callback runs on the forward pass's device
    stream, after the work that writes the state.
    """
    from sglang.srt.mem_cache.kv.decl import STATE_PART
    from sglang.srt.mem_cache.unified_cache.component_type import ComponentType

    tree = scheduler.tree_cache
    runner = scheduler.tp_worker.model_runner
    is_quantized = scheduler.token_to_kv_pool_allocator.state.ckpt_pool is not None
    # Recurrent states cannot be observed if their checkpoints are quantized or the radix cache has no tree_core. The audit then
    # reports them as not compared.
    if is_quantized or not hasattr(tree, "tree_core"):
        return
    has_two_streams = scheduler.device != "cpu" and (get_schedule().launches_before_result or get_parallel().pp_size > 1)
    loading: list[Any] = []

    def checkpoint(original: Callable[..., None], /, req: Any, **options: Any) -> None:
        num_before = req.kv.cache_protected_len
        original(req, **options)
        if not is_wanted(req) or req.finished() or req.kv.cache_protected_len <= num_before:
            return
        slot = tree.tree_core.get_component_device_value(req.last_node, ComponentType.MAMBA)
        if slot is None:
            return
        if has_two_streams:
            scheduler.forward_stream.wait_stream(scheduler.schedule_stream)
        with scheduler.forward_stream_ctx if has_two_streams else nullcontext():
            callback(req, req.kv.cache_protected_len, slot, False)
        if has_two_streams:
            scheduler.schedule_stream.wait_stream(scheduler.forward_stream)

    def run_batch(original: Callable[..., Any], /, batch: Any, *args: Any, **kwargs: Any) -> Any:
        starts = zip(batch.reqs, batch.prefix_lens or (), strict=False)
        loading[:] = [req for req, start in starts if req.cached_tokens_storage and start == req.cached_tokens and is_wanted(req)]
        return original(batch, *args, **kwargs)

    def prepare_states(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        while loading:
            request = loading.pop()
            runner.token_to_kv_pool.layer_router.wait_for_part(STATE_PART)
            callback(request, request.cached_tokens, request.kv.mamba_pool_idx, True)

    subscribe(tree, "checkpoint", Subscriber.AUDITS, checkpoint)
    subscribe(scheduler, "run_batch", Subscriber.AUDITS, run_batch)
    intercept(runner, "_maybe_execute_deferred_mamba_cow_and_clear", prepare_states)
