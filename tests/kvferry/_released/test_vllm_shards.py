"""Which heads go where between engines of different numbers of ranks."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry._released.vllm.shards import HeadShards, assign_shards
from kvferry.errors import ConfigError, LayoutMismatchError
from kvferry.layout import Axis, DType, Kind, Layout
from kvferry.types import BlockId, RequestId

ORDER = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
HEADS = 8
RANKS = st.sampled_from((1, 2, 4, 8))


def pool(ranks: int, rank: int) -> tuple[Layout, np.ndarray]:
    """A rank's KV cache, in which each number says which layer, block and head of the model it belongs to."""
    shape = Layout(3, 2, HEADS // ranks, 1, DType.FLOAT32, 2, blocks=4, order=ORDER, tp_rank=rank, tp_size=ranks)
    layers = np.arange(3)
    blocks = np.arange(4)
    heads = np.arange(HEADS)[shape.held_heads.start : shape.held_heads.stop]
    marks = layers[:, None, None] * 1000 + blocks[:, None] * 100 + heads
    return shape, np.broadcast_to(marks[..., None, None, None], shape.pool_shape).copy()


def part(ranks: int, rank: int, most_ranks: int, number: int, blocks: tuple[BlockId, ...]) -> np.ndarray:
    """What a hand-off of one part moves of these blocks."""
    shape, cache = pool(ranks, rank)
    parts = assign_shards(rank, ranks, most_ranks)
    small = parts.layout(shape)
    return cache.reshape(small.pool_shape)[:, list(parts.blocks(blocks, number))]


@given(RANKS, RANKS, RANKS)
def test_kv_shards_are_fetched_from_the_ranks_that_hold_their_heads_across_tp_sizes(ours: int, theirs: int, others: int) -> None:
    most = max(ours, theirs, others)
    blocks = (BlockId(2), BlockId(0))
    taken = set()
    for rank in range(ours):
        parts = assign_shards(rank, ours, most)
        assert parts.fit(theirs)
        addresses = [str(number) for number in range(theirs)]
        for number, (address, wanted) in enumerate(parts.sources(addresses)):
            taken.add(wanted)
            other = wanted - assign_shards(int(address), theirs, most).first
            assert np.array_equal(part(ours, rank, most, number, blocks), part(theirs, int(address), most, other, blocks))
    assert taken == set(range(most)), "each is asked for once"


def test_kv_heads_of_a_rank_are_not_split_for_a_handoff_between_equal_tp_sizes() -> None:
    shape, _ = pool(4, 3)
    parts = assign_shards(3, 4, 0)
    assert parts == HeadShards(3, 4)
    assert parts.layout(shape) is shape
    assert parts.blocks((BlockId(5),), 0) == (5,)
    assert parts.names(RequestId("r")) == ("r",)
    assert parts.sources("abcd") == [("d", 0)]
    assert [ranks for ranks in range(9) if parts.fit(ranks)] == [4]


def test_heads_that_cannot_be_sharded_are_refused() -> None:
    with pytest.raises(ConfigError, match="cannot be 3 for an engine of 2 ranks"):
        assign_shards(0, 2, 3)
    shape, _ = pool(2, 0)
    latent = replace(shape, kind=Kind.LATENT, tensors=1, heads=1, head_copies=2)
    for wrong in (replace(shape, order=(Axis.BLOCK, Axis.LAYER, *ORDER[2:])), replace(shape, heads=3), latent):
        with pytest.raises(LayoutMismatchError, match="cannot be used"):
            assign_shards(0, 2, 4).layout(wrong)
