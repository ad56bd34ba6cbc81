"""Compares the cache feed with vLLM's own block pool."""

from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from kvferry.common.prefixes.prefix_hashes import shorten_hash


def has_wrong_feed(core, pool):
    """Return whether the feed has a block that the pool lacks, or claims to be complete but lacks a whole block."""
    if not hasattr(core, "kvferry_request_cache_update"):  # The feature is off.
        return False
    follower = core.kvferry_request_cache_update.__self__
    follower._collect()
    reader = follower._log._reader
    reported = set()
    for segment in reader.tree._by_first.values():
        reported.update(segment.list_names())
    cached = {shorten_hash(get_block_hash(key)) for key in pool.cached_block_hash_to_block._cache}
    whole = set()
    for block in pool.blocks:
        is_followed = block.block_hash is not None and get_group_id(block.block_hash) == reader._group
        if is_followed and reader.is_complete and block.block_hash_num_tokens % reader.page_tokens == 0:
            whole.add(shorten_hash(get_block_hash(block.block_hash)))
    return follower._log._has_failed or not whole <= reported <= cached
