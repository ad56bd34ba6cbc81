"""The KV events of a hybrid model, with the fields of vLLM 0.35's ``BlockStored``."""

from itertools import permutations

import pytest

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.fleet.engine_cache import EngineCache


@pytest.mark.parametrize("kinds", list(permutations(["mamba", "sliding_window", "full_attention"])))
async def test_cache_mirror_tracks_only_the_full_attention_group_of_a_hybrid_model(kinds):
    mirror = CacheMirror("inproc://unused", EngineCache())
    hashes = hash_blocks((), [1, 2, 3, 4], 2)
    mirror.close()
    mirror._apply({"type": "AllBlocksCleared"})
    stored = {"type": "BlockStored", "block_size": 2, "medium": "GPU", "parent_block_hash": None, "token_ids": [1, 2, 3, 4]}
    for group, kind in enumerate(kinds):
        blocks = [7, 8] if kind == "full_attention" else [8]
        mirror._apply(stored | {"block_hashes": blocks, "group_idx": group, "kv_cache_spec_kind": kind})
    for kind, num_left in (("mamba", 2), ("full_attention", 1)):
        mirror._apply({"type": "BlockRemoved", "block_hashes": [8], "group_idx": kinds.index(kind)})
        assert (mirror.count_cached(hashes), mirror.is_complete) == (num_left, True)
