"""Plants wrong KV in an SGLang scheduler, as the JSON file that ``KVFERRY_TEST_FAULT`` names says."""

import json
import os
from pathlib import Path

import torch
from sglang.srt.plugins.hook_registry import HookRegistry, HookType

_BLOCK = 16
_ended = set()


def _read_fault(when):
    path = Path(os.environ["KVFERRY_TEST_FAULT"])
    fault = json.loads(path.read_text()) if path.exists() else {}
    return fault if fault.get("when") == when and fault["id"] not in _ended else None


@torch.inference_mode()
def _damage(scheduler, request, fault):
    from sglang.srt.runtime_context import get_parallel

    start, pool = fault["block"] * _BLOCK, scheduler.tp_worker.model_runner.token_to_kv_pool
    parallel, requests, layer = get_parallel(), scheduler.req_to_token_pool, fault["layer"]
    if parallel.pp_rank * parallel.attn_tp_size + parallel.attn_tp_rank != fault.get("rank", 0):
        return
    if len(request.origin_input_ids) < start + _BLOCK:
        return
    if fault["kind"] == "zeroed":
        states = pool.mamba_pool.mamba_cache.temporal[pool.mamba_pool.mamba_layer_ids.index(layer)]
        states[requests.req_index_to_mamba_index_mapping[request.kv.req_pool_idx]] = 0
        return
    slots = requests.req_to_token[request.kv.req_pool_idx].long()
    if hasattr(pool, "layers_mapping"):
        layer, is_window = pool.layers_mapping[layer]
        slots, pool = (pool.translate_loc_from_full_to_swa(slots), pool.swa_kv_pool) if is_window else (slots, pool.full_kv_pool)
    else:
        pool = getattr(pool, "full_kv_pool", pool)
        layer = pool.model_layer_ids.index(layer)
    block, before = slots[start : start + _BLOCK], slots[start - _BLOCK : start]
    buffers = (pool.kv_buffer,) if hasattr(pool, "kv_lora_rank") else (pool.k_buffer, pool.v_buffer)
    for tensor in (each[layer] for each in buffers):
        wrong = {
            "foreign": tensor[before],
            "heads": tensor[block].flip(1),
            "twice": tensor[slots[start - 1 : start + _BLOCK - 1]],
        }
        tensor[block] = wrong[fault["kind"]]


def _after_handoff(_, queue, decode_req):
    if fault := _read_fault("received"):
        _damage(queue.scheduler, decode_req.req, fault)


def _before_storing(scheduler, batch, *_, **__):
    for request in batch.reqs if (fault := _read_fault("computed")) else ():
        _damage(scheduler, request, fault)


def _run_with_other_weights(run, scheduler, batch, *args, **kwargs):
    """A fault of the prefill instance ends with a hit in the store, so that only the store's KV differs from a recomputation."""
    if any(each.cached_tokens_storage for each in batch.reqs) and (fault := _read_fault("stale") or _read_fault("computed")):
        _ended.add(fault["id"])
    named = scheduler.tp_worker.model_runner.model.named_parameters() if _read_fault("stale") else ()
    changed = [weight.data.neg_() for name, weight in named if "layers.1.input_layernorm" in name]
    try:
        return run(scheduler, batch, *args, **kwargs)
    finally:
        for weight in changed:
            weight.neg_()


def install():
    package = "sglang.srt.disaggregation"
    HookRegistry.register(f"{package}.decode.DecodeTransferQueue._commit_transfer_to_req", _after_handoff, HookType.AFTER)
    target = f"{package}.prefill.SchedulerDisaggregationPrefillMixin.process_batch_result_disagg_prefill"
    HookRegistry.register(target, _before_storing, HookType.BEFORE)
    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler.run_batch", _run_with_other_weights, HookType.AROUND)
    HookRegistry.apply_hooks()
