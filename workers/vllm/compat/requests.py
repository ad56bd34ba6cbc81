"""The parts of vLLM's requests and steps that are private, or that differ between releases."""

from __future__ import annotations

from kvferry.workers.vllm.compat.types import Request, Step

__all__ = ["disable_cascade_attention", "has_succeeded", "is_loading", "may_reuse_kv", "rehash_blocks", "truncate_prompt"]


def has_succeeded(request: Request) -> bool:
    return request.status.name in ("FINISHED_STOPPED", "FINISHED_LENGTH_CAPPED")


def is_loading(request: Request) -> bool:
    """Return whether the request waits for KV from a connector."""
    return bool(request.status.name == "WAITING_FOR_REMOTE_KVS")


def may_reuse_kv(request: Request) -> bool:
    """Return False if the request needs output for its prompt tokens, such as log probabilities or their embeddings."""
    if hasattr(request, "skip_reading_external_kv"):
        return not request.skip_reading_external_kv
    return not request.skip_reading_prefix_cache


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
    """Hide the common prefix from a step. Cascade attention derives it from reference counts, which holds inflate."""
    if hasattr(step, "num_common_prefix_blocks"):
        step.num_common_prefix_blocks = [0] * len(step.num_common_prefix_blocks)
