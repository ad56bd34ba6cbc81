"""Inspects vLLM's requests."""

from __future__ import annotations

from kvferry.workers.vllm.compat.requests import may_reuse_kv
from kvferry.workers.vllm.compat.types import Request
from kvferry.workers.vllm.metadata import Adapter

__all__ = ["can_hold_back", "get_adapter", "has_plain_prompt"]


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
        and "prefix_lm_len" not in (extra_args or ())  # Its prefix attends in both directions.
    )


def can_hold_back(request: Request, num_tokens: int) -> bool:
    """Return whether the last ``num_tokens`` tokens can be removed from the prompt, which requires them to be text."""
    if not num_tokens:
        return True
    end = request.num_prompt_tokens - num_tokens
    media_ends = (feature.mm_position.offset + feature.mm_position.length for feature in request.mm_features or ())
    return request.prompt_embeds is None and may_reuse_kv(request) and bool(max(media_ends, default=1) <= end)
