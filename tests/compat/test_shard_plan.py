"""Joins the slots of single ranks into whole blocks, for every arrangement of a pool."""

from dataclasses import replace

import numpy as np
import pytest

from kvferry.errors import LayoutMismatchError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.tiers.shards.plan import group_replicas
from kvferry.kvstore.daemon.tiers.shards.ranks import Rank
from kvferry.layout import CROSS_LAYER, FUSED, HND, NHD, Axis, DType, Layout
from kvferry.node import ShardFormat

WHOLE = ShardFormat(Layout(3, 2, 4, 6, DType.UINT8, 5, blocks=2), Fingerprint("m", "r", "uint8"))


def make_shard(layout, rank, **changes):
    return replace(WHOLE, layout=replace(layout, **{"heads": 2, "tp_rank": rank, "tp_size": 2, **changes}))


def take_heads(layout, pool, heads):
    """Return the pool of a rank with these heads."""
    if not layout.layer_dims:
        return pool.reshape(layout.pool_shape).take(heads, layout.order.index(Axis.HEAD)).ravel()
    sizes = [layout.blocks * layout.page_bytes // 6 * 2 * layout.layer_dims[layer] for layer in layout.layer_order]
    layers = np.split(pool, np.cumsum(sizes)[:-1])
    return np.concatenate([layer.reshape(layout.blocks, layout.heads, -1)[:, heads].ravel() for layer in layers])


@pytest.mark.parametrize(
    "changes",
    [{"order": order} for order in (NHD, HND, FUSED, CROSS_LAYER)]
    + [{"order": FUSED, "layer_dims": (6, 2, 4), "layer_order": (2, 0, 1)}],
)
def test_disk_blocks_of_two_tp_ranks_are_merged_into_the_original_full_blocks(changes):
    layout = replace(WHOLE.layout, **changes)
    pool = np.random.default_rng(0).integers(1, 256, layout.pool_bytes, np.uint8)
    joined = SlotBuffer(layout, layout.block_bytes, 2)
    restored = np.zeros_like(pool)
    for rank in range(2):
        shard = make_shard(layout, rank)
        slots = SlotBuffer(shard.layout, 4096, 2)
        slots.fill(take_heads(layout, pool, [2 * rank, 2 * rank + 1]), [0, 1])
        Rank(shard, layout).place(slots.memory, 4096, joined.memory, 2)
    joined.empty(restored, [0, 1])
    assert np.array_equal(restored, pool)


def test_host_of_a_multi_host_engine_assembles_blocks_only_from_the_tp_shards_with_its_kv_heads():
    host = make_shard(WHOLE.layout, 1)
    shards = [make_shard(WHOLE.layout, rank, heads=1, tp_size=4) for rank in range(4)]
    assert group_replicas(host, shards) == [[shards[2]], [shards[3]]]
    joined = np.zeros(host.layout.block_bytes, np.uint8)
    for rank in (2, 3):
        size = shards[rank].layout.block_bytes
        Rank(shards[rank], host.layout).place(np.full(size, rank, np.uint8), size, joined, 1)
    assert (joined.reshape(-1, 2, 6) == [[2], [3]]).all()


def test_disk_blocks_that_already_have_the_pools_kv_layout_are_not_treated_as_tp_shards():
    assert group_replicas(WHOLE, [replace(WHOLE, layout=replace(WHOLE.layout, blocks=7))]) == []


@pytest.mark.parametrize(
    "changes", [{"tp_rank": 0, "heads": 4, "tp_size": 1, "order": HND}, {"block_tokens": 10}, {"head_dim": 3}, {"tp_rank": 0}]
)
def test_shards_that_do_not_add_up_to_whole_blocks_are_a_layout_mismatch(changes):
    with pytest.raises(LayoutMismatchError):
        group_replicas(WHOLE, [make_shard(WHOLE.layout, 0), make_shard(WHOLE.layout, 1, **changes)])
