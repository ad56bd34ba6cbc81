"""Converts changes of the KV store into the KV events that vLLM publishes for cache-aware routers."""

from __future__ import annotations

from typing import Any

from kvferry.workers.vllm.compat import api
from kvferry.workers.vllm.messages.block_events import Change, EvictedBlock

_MEDIUM = "CPU"


def to_kv_event(change: Change, block_tokens: int, kind: str) -> Any:
    """Convert a store change into a vLLM KV event with the medium CPU. ``kind`` is the attention type."""
    name = api.maybe_convert_block_hash(change.name)
    if isinstance(change, EvictedBlock):
        return api.BlockRemoved(block_hashes=[name], medium=_MEDIUM, group_idx=0)
    parent = None if change.parent is None else api.maybe_convert_block_hash(change.parent)
    is_salted = parent is None and change.namespace
    event = api.BlockStored(
        block_hashes=[name],
        parent_block_hash=parent,
        token_ids=list(change.token_ids),
        block_size=block_tokens,
        lora_id=None,
        medium=_MEDIUM,
        lora_name=None,
        extra_keys=[(change.namespace,) if is_salted else None],
        group_idx=0,
        kv_cache_spec_kind=kind,
    )
    if change.next_tokens and hasattr(event, "lookahead_token_ids"):
        event.lookahead_token_ids = [list(change.next_tokens)]
    return event
