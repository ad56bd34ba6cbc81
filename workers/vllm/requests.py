"""Inspects and truncates vLLM's requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvferry.workers.vllm.metadata import Adapter

if TYPE_CHECKING:
    from vllm.v1.request import Request

__all__ = ["can_hold_back", "get_adapter", "has_plain_prompt", "truncate_prompt"]


def get_adapter(request: Request) -> Adapter | None:
    lora = request.lora_request
    return None if lora is None else Adapter(lora.lora_int_id, lora.lora_path)


def truncate_prompt(request: Request, tokens: int) -> None:
    """Truncate a request's prompt to ``tokens`` tokens. vLLM has no API for this."""
    del request._all_token_ids[tokens:]
    request.prompt_token_ids = request.prompt_token_ids[:tokens]
    request.num_prompt_tokens = tokens
    request.block_hashes.clear()
    request.update_block_hashes()


def has_plain_prompt(request: Request) -> bool:
    """Return whether the prompt's KV depends only on its token IDs."""
    return (
        request.prompt_token_ids is not None
        and request.prompt_embeds is None
        and not request.mm_features
        and request.lora_request is None
    )


def can_hold_back(request: Request, num_tokens: int) -> bool:
    """Return whether the last ``num_tokens`` tokens can be removed from the prompt, which requires them to be text."""
    if not num_tokens:
        return True
    end = request.num_prompt_tokens - num_tokens
    media_ends = (feature.mm_position.offset + feature.mm_position.length for feature in request.mm_features or ())
    return request.prompt_embeds is None and not request.skip_reading_prefix_cache and bool(max(media_ends, default=1) <= end)
