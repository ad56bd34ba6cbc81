"""Plants wrong KV, a timeout or overload in an SGLang scheduler, as the JSON file that ``KVFERRY_TEST_FAULT`` names says."""

import json
import os
from itertools import chain
from pathlib import Path

import torch
from sglang.srt.environ import envs
from sglang.srt.plugins.hook_registry import HookRegistry, HookType

_BLOCK = 16
_METADATA = {"first token": "output_ids", "token counts": "cached_tokens", "draft inputs": "output_hidden_states"}
_ended = set()


def _read_fault(when):
    path = Path(os.environ["KVFERRY_TEST_FAULT"])
    fault = json.loads(path.read_text()) if path.exists() else {}
    return fault if fault.get("when") == when and fault["id"] not in _ended else None


@torch.inference_mode()
def _flip_bit(tensor):
    """Change the lowest bit of the first value."""
    tensor[(0,) * tensor.ndim][None].view(torch.uint8)[0] ^= 1


@torch.inference_mode()
def _damage(scheduler, request, fault):
    from sglang.srt.runtime_context import get_parallel

    start = fault["block"] * _BLOCK
    pool = scheduler.tp_worker.model_runner.token_to_kv_pool
    parallel = get_parallel()
    requests = scheduler.req_to_token_pool
    layer = fault["layer"]
    if parallel.pp_rank * parallel.attn_tp_size + parallel.attn_tp_rank != fault.get("rank", 0):
        return
    if len(request.origin_input_ids) < start + _BLOCK:
        return
    if fault["kind"] == "draft bit":
        slot = requests.req_to_token[request.kv.req_pool_idx, start]
        _flip_bit(scheduler.draft_worker.primary_draft_kv_pool.k_buffer[layer][int(slot)])
        return
    if fault["kind"] in ("zeroed", "state bit"):
        states = pool.mamba_pool.mamba_cache.temporal[pool.mamba_pool.mamba_layer_ids.index(layer)]
        state = states[int(requests.req_index_to_mamba_index_mapping[request.kv.req_pool_idx])]
        state.zero_() if fault["kind"] == "zeroed" else _flip_bit(state)
        return
    slots = requests.req_to_token[request.kv.req_pool_idx].long()
    if hasattr(pool, "layers_mapping"):
        layer, is_window = pool.layers_mapping[layer]
        slots, pool = (pool.translate_loc_from_full_to_swa(slots), pool.swa_kv_pool) if is_window else (slots, pool.full_kv_pool)
    else:
        pool = getattr(pool, "full_kv_pool", pool)
        layer = pool.model_layer_ids.index(layer)
    block = slots[start : start + _BLOCK]
    before = slots[start - _BLOCK : start]
    buffers = (pool.kv_buffer,) if hasattr(pool, "kv_lora_rank") else (pool.k_buffer, pool.v_buffer)
    if fault["kind"] == "bit":
        _flip_bit(buffers[-1][layer][int(block[3])])
        return
    if fault["kind"] == "scaled":
        for tensor in chain.from_iterable(buffers):
            tensor[slots[: len(request.origin_input_ids)]] *= 1.08
        return
    for tensor in (each[layer] for each in buffers):
        wrong = {
            "foreign": tensor[before],
            "heads": tensor[block].flip(1),
            "twice": tensor[slots[start - 1 : start + _BLOCK - 1]],
        }
        tensor[block] = wrong[fault["kind"]]


def _receive(commit, queue, decode_req):
    fault = _read_fault("received") or (decode_req.req.output_ids and _read_fault("resumed"))
    if fault and fault["kind"] in _METADATA:
        _flip_bit(getattr(queue.metadata_buffers, _METADATA[fault["kind"]])[decode_req.metadata_buffer_index])
    elif fault:
        _damage(queue.scheduler, decode_req.req, fault)
    commit(queue, decode_req)


def _before_storing(scheduler, batch, *_, **__):
    for request in batch.reqs if (fault := _read_fault("computed")) else ():
        _damage(scheduler, request, fault)


def _run_with_other_weights(run, scheduler, batch, *args, **kwargs):
    """A fault of the prefill instance ends with a hit in the store, so that only the store's KV differs from a recomputation."""
    if any(each.cached_tokens_storage for each in batch.reqs) and (fault := _read_fault("stale") or _read_fault("computed")):
        _ended.add(fault["id"])
    for request in batch.reqs if (fault := _read_fault("loaded")) else ():
        if request.cached_tokens_storage:
            _damage(scheduler, request, fault)
    named = scheduler.tp_worker.model_runner.model.named_parameters() if _read_fault("stale") else ()
    changed = [weight.data.neg_() for name, weight in named if "layers.1.input_layernorm" in name]
    try:
        return run(scheduler, batch, *args, **kwargs)
    finally:
        for weight in changed:
            weight.neg_()


def _run_with_nans(run, scheduler, *args, **kwargs):
    """The fault can be limited to one ``token``. It then ends with the first step that has it, if it ``is_passing``."""
    if not (fault := _read_fault(f"NaN on {scheduler.disaggregation_mode.value}")):
        return run(scheduler, *args, **kwargs)

    def spoil(_, inputs, output):
        if "token" not in fault:
            return output * torch.nan
        is_hit = inputs[0] == fault["token"]
        if is_hit.any() and fault.get("is_passing"):
            _ended.add(fault["id"])
        return output.masked_fill(is_hit[:, None], torch.nan)

    # A later pipeline stage never calls its placeholder for the embeddings.
    with scheduler.tp_worker.model_runner.model.model.embed_tokens.register_forward_hook(spoil):
        return run(scheduler, *args, **kwargs)


def _poll_with_timeout(poll, scheduler):
    """Let one of SGLang's timeouts expire, so that no test needs servers of its own that were started with it."""
    fault = _read_fault(f"timeout on {scheduler.disaggregation_mode.value}")
    if not fault or (fault.get("is_decoding") and not any(len(each.output_ids) > 4 for each in scheduler.running_reqs)):
        return poll(scheduler)
    with getattr(envs, fault["variable"]).override(1e-9):
        return poll(scheduler)


def _admit_or_shed(admit, scheduler, request):
    if not _read_fault("overloaded"):
        return admit(scheduler, request)
    scheduler._abort_unavailable(request, message="The request queue is full.")
    return False


def install():
    package = "sglang.srt.disaggregation"
    HookRegistry.register(f"{package}.decode.DecodeTransferQueue._commit_transfer_to_req", _receive, HookType.AROUND)
    target = f"{package}.prefill.SchedulerDisaggregationPrefillMixin.process_batch_result_disagg_prefill"
    HookRegistry.register(target, _before_storing, HookType.BEFORE)
    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler.run_batch", _run_with_other_weights, HookType.AROUND)
    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler._poll_timeout_aborts", _poll_with_timeout, HookType.AROUND)
    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler._set_or_validate_priority", _admit_or_shed, HookType.AROUND)
    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler.run_batch", _run_with_nans, HookType.AROUND)
    HookRegistry.apply_hooks()
    if os.environ.get("KVFERRY_TEST_STORES_NANS"):  # as for a KV format that the store cannot check
        from kvferry.workers.sglang.store.floats import FloatPages

        FloatPages.count_finite = lambda _, keys, host_indices: len(keys)
