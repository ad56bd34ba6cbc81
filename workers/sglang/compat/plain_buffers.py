"""Lists the KV and state buffers of a plain scheduler, which audits and the search for NaNs read."""

from __future__ import annotations

from typing import Any

from sglang.srt.disaggregation import utils
from sglang.srt.disaggregation.base.conn import KVArgs
from sglang.srt.mem_cache.static_kv_storage import kv_storage_of

from kvferry.workers.sglang.compat.plain import Pools


def list_buffers(pools: Pools) -> Any:
    """Return the ``KVArgs`` in which SGLang would list the KV and state buffers for a transfer backend."""
    scheduler = pools.scheduler
    draft = pools.draft_token_to_kv_pool
    num_layers = scheduler.model_config.num_hidden_layers
    storage = kv_storage_of(
        scheduler.req_to_token_pool,
        scheduler.token_to_kv_pool_allocator,
        draft_token_to_kv_pool=draft,
        num_hidden_layers=num_layers,
    )
    addresses, sizes, page_sizes = utils.get_kv_transfer_buf_infos(storage)
    draft_addresses, draft_sizes, draft_page_sizes = ([], [], []) if draft is None else draft.get_contiguous_buf_infos()

    args = KVArgs()
    args.page_size = pools.token_to_kv_pool.page_size
    args.kv_data_ptrs = [*addresses, *draft_addresses]
    args.kv_data_lens = [*sizes, *draft_sizes]
    args.kv_item_lens = [*page_sizes, *draft_page_sizes]
    args.num_draft_entries = len(draft_addresses)
    args.kv_layer_ids = utils.build_kv_layer_ids(
        token_to_kv_pool=pools.token_to_kv_pool,
        draft_token_to_kv_pool=draft,
        num_draft_entries=args.num_draft_entries,
        num_hidden_layers=num_layers,
        storage=storage,
    )
    utils.setup_state_kv_args(
        args,
        storage,
        draft,
        num_layers,
        window_tails=storage.retained_window_lengths(),
        draft_kv_ring=pools.draft_kv_ring,
        corrector_context=pools.corrector_context,
    )
    return args
