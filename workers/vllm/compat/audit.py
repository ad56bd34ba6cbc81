"""Accesses vLLM's internals for the KV audit, which compares a request's KV with its source or a recomputation."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from math import prod
from typing import Any

import torch

from kvferry.workers.audit.experts import describe_experts
from kvferry.workers.audit.projection import SCALED_LATENT_BYTES, decode_scaled_latent
from kvferry.workers.vllm.compat.caches import get_state_alignment
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.compat.types import BlockPool, Request, VllmConfig

_SETTINGS = {
    "model_config": "dtype quantization max_model_len enforce_eager",
    "cache_config": "block_size cache_dtype enable_prefix_caching",
    "parallel_config": "tensor_parallel_size pipeline_parallel_size data_parallel_size decode_context_parallel_size "
    "enable_expert_parallel",
    "scheduler_config": "max_num_batched_tokens async_scheduling",
    "speculative_config": "method num_speculative_tokens",
    "kv_transfer_config": "kv_role",
}
_CONNECTOR_SETTINGS = ("device_path", "gpudirect", "reshard", "staging_bytes")


def has_token_prompt(request: Request) -> bool:
    """Return whether the token IDs and the adapter are enough to compute the prompt again."""
    extra_args = request.sampling_params and request.sampling_params.extra_args
    has_other_inputs = request.prompt_embeds is not None or request.mm_features or "prefix_lm_len" in (extra_args or ())
    return request.prompt_token_ids is not None and not has_other_inputs


def lower_priority(request: Request) -> None:
    """Put a request that is not queued yet behind all others, if vLLM schedules by priority."""
    request.priority = sys.maxsize


def evict_prompt(pool: BlockPool, request: Request, num_groups: int) -> None:
    """Remove a prompt's blocks from the prefix cache. Requests that use them keep them."""
    for block_hash in request.block_hashes:
        for group in range(num_groups):
            evicted = None
            # vLLM's prefix cache can have several blocks with the same hash, and a lookup returns only one. Repeat until all are
            # evicted.
            while (found := pool.get_cached_block(block_hash, [group])) and found[0] is not evicted:
                evicted = found[0]
                pool.evict_blocks({evicted.block_id})


def count_draft_tokens(engine: VllmConfig) -> int:
    return int(engine.speculative_config.num_speculative_tokens) if engine.speculative_config else 0


def find_decoder(engine: VllmConfig, spec: Any, cache: torch.Tensor) -> Callable[[torch.Tensor], torch.Tensor] | None:
    """Return what converts the bytes of a cache's rows to float32, or None if their encoding is unknown."""
    setting = getattr(spec, "cache_dtype_str", None) or engine.cache_config.cache_dtype
    if setting == "fp8_ds_mla" and cache.shape[-1] * cache.itemsize == SCALED_LATENT_BYTES:
        return decode_scaled_latent
    if spec.state_content_bytes is not None or spec.num_head_slots is not None:
        return None
    dtype = cache.dtype
    if spec.kv_quant_mode.name == "FP8_PER_TENSOR" and "ds_mla" not in setting:
        dtype = torch.float8_e5m2 if "e5m2" in setting else dtype if dtype.is_floating_point else torch.float8_e4m3fn
    elif spec.kv_quant_mode.name != "NONE" or not dtype.is_floating_point:
        return None
    return lambda rows: rows.view(dtype).float()


def locate_states(spec: Any) -> list[range]:
    """Return the range of byte offsets that each recurrent state occupies in a page."""
    places = []
    offset = 0
    for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True):
        nbytes = prod(shape) * dtype.itemsize
        places.append(range(offset, offset + nbytes))
        offset += nbytes + -nbytes % get_state_alignment(spec)
    return places


def view_states(engine: VllmConfig, spec: Any, page: torch.Tensor) -> dict[int, torch.Tensor]:
    """Return the recurrent states in a page by index, limited to the values that depend only on the tokens so far.

    With vLLM's ReplaySSM the result is empty, because it defers its state updates. The last columns of a convolution's state are
    left out, because they are reserved for draft tokens and a prefill does not write them.
    """
    if getattr(engine.cache_config, "use_replayssm", False):
        return {}
    data = page.flatten().view(torch.uint8)
    num_drafts = count_draft_tokens(engine)
    states = {}
    for number, (shape, dtype, place) in enumerate(zip(spec.shapes, spec.dtypes, locate_states(spec), strict=True)):
        if not dtype.is_floating_point:
            continue
        state = data[place.start : place.stop].view(dtype).view(shape)
        if len(shape) == 2 and min(shape) > num_drafts:
            state = state.narrow(shape.index(min(shape)), 0, min(shape) - num_drafts)
        states[number] = state.flatten()
    return states


def is_draft_layer(engine: VllmConfig, name: str) -> bool:
    """Return whether a layer belongs to the draft model. If the model runner does not list those, the layer's name decides."""
    if engine.speculative_config is None:
        return False
    runner = getattr(find_on_stack("WorkerBase"), "model_runner", None)
    for drafter, member in (("speculator", "draft_attn_layer_names"), ("drafter", "_draft_attn_layer_names")):
        if names := getattr(getattr(runner, drafter, None), member, None):
            return name in names
    number = re.search(r"layers\.([0-9]+)", name)
    is_beyond_target = number is not None and int(number[1]) >= engine.model_config.get_total_num_hidden_layers()
    return is_beyond_target or name.startswith(("draft", "mtp"))


def is_replaying(request: Request) -> bool:
    """Return whether vLLM is recomputing the last tokens of a request's cache hit, to rebuild a sliding window."""
    return bool(getattr(request, "replay_start", 0))


def is_packed_for_cpu(layer: Any) -> bool:
    return bool(layer.get_attn_backend().get_name() == "CPU_ATTN")


def mask_cpu_page(layer: Any, block: torch.Tensor, tokens: Sequence[int]) -> torch.Tensor:
    """Return a mask of the elements that belong to ``tokens`` in a page shaped like ``block``.

    Only the CPU attention kernel knows its packing, so the kernel is made to write ones into an empty page.
    """
    page = torch.zeros(block.shape, dtype=block.dtype)
    ones = torch.ones(len(tokens), block.shape[1], block.shape[3] // 2, dtype=layer.dtype)
    layer.impl.do_kv_cache_update(layer, ones, ones, page, torch.tensor(tokens))
    return page[0].float() != 0


def order_cpu_page(layer: Any, block: torch.Tensor) -> torch.Tensor:
    """Return the indices that put one head's elements into token order, for a CPU attention page shaped like ``block``."""
    num_tokens = block.shape[2]
    owners = torch.zeros(block[0, 0].numel(), dtype=torch.int64)
    for bit in range((num_tokens - 1).bit_length()):
        tokens = [token for token in range(num_tokens) if token >> bit & 1]
        owners += mask_cpu_page(layer, block, tokens)[0].flatten() * (1 << bit)
    return owners.argsort(stable=True)


def describe_settings(engine: VllmConfig) -> dict[str, str]:
    """Return the engine settings that affect KV, for audit reports. They include no path, address or secret."""
    settings = {
        name: str(value)
        for section, names in _SETTINGS.items()
        for name in names.split()
        if (value := getattr(getattr(engine, section), name, None)) is not None
    }
    settings |= describe_experts(engine.model_config.hf_text_config)
    extra = engine.kv_transfer_config.kv_connector_extra_config
    architectures = {"architecture": ", ".join(engine.model_config.architectures)}
    return architectures | settings | {name: str(extra[name]) for name in _CONNECTOR_SETTINGS if name in extra}
