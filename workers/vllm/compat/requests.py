"""Inspects vLLM's requests and steps, including the parts that are private or that differ between releases."""

from __future__ import annotations

import re
from array import array

from kvferry.common.prefixes.prompt_keys import pack_tokens
from kvferry.workers.audit.orders import read_order
from kvferry.workers.vllm.compat.types import BlockPool, Request, Step
from kvferry.workers.vllm.messages.store import Adapter


def has_succeeded(request: Request) -> bool:
    return request.status.name in ("FINISHED_STOPPED", "FINISHED_LENGTH_CAPPED")


def has_failed(request: Request) -> bool:
    return bool(request.status.name == "FINISHED_ERROR")


def get_first_sample_id(request: Request) -> str:
    return get_sample_id(request, 0)


def get_sample_id(request: Request, index: int) -> str:
    """Return the request ID of sample ``index`` of the same prompt.

    With ``n`` above 1, vLLM's API server creates one request per sample, with the ID ``{index}_{parent ID}``.
    """
    return re.sub(r"^[0-9]+_", f"{index}_", request.request_id)


def is_loading(request: Request) -> bool:
    """Return whether the request waits for KV from a connector."""
    return bool(request.status.name == "WAITING_FOR_REMOTE_KVS")


def may_reuse_kv(request: Request) -> bool:
    """Return False if the request needs output for its prompt tokens, such as log probabilities or their embeddings."""
    if hasattr(request, "skip_reading_external_kv"):
        return not request.skip_reading_external_kv
    return not request.skip_reading_prefix_cache


def copy_tokens(request: Request, num_tokens: int) -> array[int]:
    """Return the first tokens of a request's prompt and output. Slicing vLLM's public view would create an object per token."""
    return pack_tokens(getattr(request, "_all_token_ids", request.all_token_ids))[:num_tokens]


def truncate_prompt(request: Request, tokens: int) -> None:
    """Truncate a request's prompt to ``tokens`` tokens. vLLM has no API for this."""
    del request._all_token_ids[tokens:]
    request.prompt_token_ids = request.prompt_token_ids[:tokens]
    request.num_prompt_tokens = tokens
    rehash_blocks(request)


def rehash_blocks(request: Request) -> None:
    """Recompute the hashes under which vLLM's prefix cache knows the request's blocks."""
    request.block_hashes.clear()
    request.update_block_hashes()


def disable_cascade_attention(step: Step) -> None:
    """Turn off cascade attention for a step.

    vLLM derives the batch's common prefix from the blocks' reference counts. The connector's extra references on blocks would
    make that prefix wrong.
    """
    # The start-up check requires this field of every release that has cascade attention.
    if hasattr(step, "num_common_prefix_blocks"):
        step.num_common_prefix_blocks = [0] * len(step.num_common_prefix_blocks)


def may_load_in_step(step: Step, *, has_siblings: bool) -> bool:
    """Return whether any connector may load KV synchronously during a step.

    If this vLLM release does not report that, the result is True whenever the engine has other connectors.
    """
    return bool(getattr(step, "has_sync_kv_loads", has_siblings))


def may_chain_block_copies(pool: BlockPool) -> bool:
    """Return whether this vLLM release can schedule chained copy-on-write block copies, A to B and B to C, in one step."""
    return not hasattr(pool, "is_block_unmaterialized")


def unchain_block_copies(step: Step) -> None:
    """Rewrite a step's chained copy-on-write block copies, A to B and B to C, so that both read from A.

    vLLM copies a cached block for a request that hits only part of it, and a second request of the same step can hit on that
    copy. All copies run at once, so C could be read from B before B is filled. The connector would then store and hand off that
    wrong KV.
    """
    origins: dict[int, int] = {}
    for index, copy in enumerate(getattr(step, "kv_cache_block_copies", None) or ()):
        origin = origins[copy.dst_block_id] = origins.get(copy.src_block_id, copy.src_block_id)
        step.kv_cache_block_copies[index] = copy._replace(src_block_id=origin)


def get_adapter(request: Request) -> Adapter | None:
    lora = request.lora_request
    return None if lora is None else Adapter(lora.lora_int_id, lora.lora_path)


def has_plain_prompt(request: Request) -> bool:
    """Return whether the prompt's KV depends only on its token IDs."""
    extra_args = request.sampling_params and request.sampling_params.extra_args
    return (
        request.prompt_token_ids is not None
        and request.prompt_embeds is None
        and not request.mm_features
        and request.lora_request is None
        # A prefix LM attends in both directions within its prefix, so its KV also depends on the prefix's length.
        and "prefix_lm_len" not in (extra_args or ())
    )


def can_store(request: Request) -> bool:
    """Return whether a request may use the KV store.

    It may not if a prefix's KV depends on later tokens, if its LoRA adapter's weights were passed in memory, or if a router sent
    it to recompute KV for an audit.
    """
    if (order := read_order(request.kv_transfer_params)) and order.action.is_background:
        return False
    extra_args = request.sampling_params and request.sampling_params.extra_args
    lora = request.lora_request
    return "prefix_lm_len" not in (extra_args or ()) and (lora is None or type(lora).__name__ == "LoRARequest")


def mark_junction(request: Request, num_tokens: int) -> None:
    """Have vLLM save the request's recurrent state after ``num_tokens`` tokens.

    vLLM saves a state where a prompt diverges from a cached prefix, and keeps that position in ``shared_prefix_boundary``. This
    advances that field to ``num_tokens``, and does nothing in releases that lack it.
    """
    if hasattr(request, "shared_prefix_boundary"):
        request.shared_prefix_boundary = max(request.shared_prefix_boundary, num_tokens)


def mark_checkpoint(request: Request, num_tokens: int, num_computed: int) -> None:
    """Have vLLM save the request's recurrent state after ``num_tokens`` tokens, unless another save is still pending.

    vLLM keeps only one such position per request. It is pending while it lies beyond the ``num_computed`` tokens computed so far.
    """
    if getattr(request, "shared_prefix_boundary", 0) <= num_computed < num_tokens:
        mark_junction(request, num_tokens)


def can_hold_back(request: Request, num_tokens: int) -> bool:
    """Return whether the prefill instance can leave the prompt's last ``num_tokens`` tokens to the decode instance.

    They are then cut from the prefill's prompt, which is possible only for text, and not for media or embeddings.
    """
    if not num_tokens:
        return True
    end = request.num_prompt_tokens - num_tokens
    media_ends = (feature.mm_position.offset + feature.mm_position.length for feature in request.mm_features or ())
    return request.prompt_embeds is None and may_reuse_kv(request) and bool(max(media_ends, default=1) <= end)
