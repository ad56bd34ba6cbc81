"""Layout arithmetic against numpy's own strides."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.layout import CROSS_LAYER, FUSED, HND, NHD, Axis, DType, Kind, Layout, differences
from kvferry.types import BlockId
from tests.transfer.layouts import AXES, any_layouts

LAYOUTS = st.builds(
    Layout,
    layers=st.integers(1, 4),
    tensors=st.integers(1, 2),
    heads=st.integers(1, 4),
    head_dim=st.integers(1, 8),
    dtype=st.sampled_from([DType.FLOAT64, DType.FLOAT32, DType.FLOAT16]),
    block_tokens=st.integers(1, 8),
    blocks=st.integers(1, 5),
)


@given(LAYOUTS, st.data())
def test_page_offsets_match_an_array_of_the_pool_shape(layout: Layout, data: st.DataObject) -> None:
    pool = np.zeros(layout.pool_shape, dtype=layout.dtype.value)
    layer = data.draw(st.integers(0, layout.layers - 1))
    tensor = data.draw(st.integers(0, layout.tensors - 1))
    block = data.draw(st.integers(0, layout.blocks - 1))
    page = pool[layer, tensor, block]
    offset = page.__array_interface__["data"][0] - pool.__array_interface__["data"][0]
    assert layout.page_offset(layer, tensor, BlockId(block)) == offset
    assert layout.page_bytes == page.nbytes
    assert layout.pool_bytes == pool.nbytes
    assert page.flags.c_contiguous


@given(any_layouts(), st.data())
def test_element_offsets_match_an_array_of_the_axis_order(layout: Layout, data: st.DataObject) -> None:
    pool = np.zeros((*layout.pool_shape, layout.dtype.itemsize), dtype=np.uint8)
    index = {axis: data.draw(st.integers(0, layout.size(axis) - 1)) for axis in Axis}
    row = pool[tuple(index[axis] for axis in layout.order)]
    offset = row.__array_interface__["data"][0] - pool.__array_interface__["data"][0]
    assert sum(layout.strides[axis] * index[axis] for axis in Axis) == offset
    assert layout.row_bytes == row.nbytes
    first = {**index, Axis.TOKEN: 0, Axis.HEAD: 0}
    page = layout.page_offset(first[Axis.LAYER], first[Axis.TENSOR], BlockId(first[Axis.BLOCK]))
    assert page == sum(layout.strides[axis] * first[axis] for axis in Axis)


def test_each_predefined_axis_order_gives_the_expected_kv_pool_shape() -> None:
    base = Layout(layers=3, tensors=2, heads=5, head_dim=7, dtype=DType.FLOAT32, block_tokens=11, blocks=13)
    assert base.order == NHD
    assert base.pool_shape == (3, 2, 13, 11, 5, 7)
    assert replace(base, order=HND).pool_shape == (3, 2, 13, 5, 11, 7)
    assert replace(base, order=FUSED).pool_shape == (3, 13, 5, 11, 2, 7)
    assert replace(base, order=CROSS_LAYER).pool_shape == (13, 3, 2, 11, 5, 7)


@pytest.mark.parametrize(("total", "ranks"), [(8, 1), (8, 2), (8, 8), (2, 8), (1, 4), (4, 8)])
def test_each_rank_holds_its_share_of_the_kv_heads(total: int, ranks: int) -> None:
    base = Layout(layers=1, tensors=2, heads=max(1, total // ranks), head_dim=1, dtype=DType.FLOAT16, block_tokens=1)
    base = replace(base, tp_size=ranks, head_copies=max(1, ranks // total))
    held = [list(replace(base, tp_rank=rank).held_heads) for rank in range(ranks)]
    # As engines give them out: rank r computes query heads [r/ranks, (r+1)/ranks), and holds the KV heads of those.
    queries = total * ranks  # enough to be divided by both
    wanted = [sorted({query * total // queries for query in range(rank * total, (rank + 1) * total)}) for rank in range(ranks)]
    assert held == wanted
    assert base.total_heads == total


def test_pipeline_rank_holds_its_share_of_the_layers() -> None:
    layout = Layout(2, 2, 1, 1, DType.FLOAT16, 1, first_layer=3, layers_after=4, windows=(0, 9))
    assert (list(layout.held_layers), layout.total_layers) == ([3, 4], 9)
    assert (layout.window(3), layout.window(4)) == (0, 9)
    assert replace(layout, windows=()).window(4) == 0


@given(any_layouts())
def test_layout_round_trips_through_json(layout: Layout) -> None:
    assert Layout.from_json(layout.to_json()) == layout


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("order", "layer"),
        ("order", ["layer", "tensor", "block", "token"]),
        ("order", ["layer", "tensor", "block", "token", "token"]),
        ("order", ["layer", "tensor", "block", "token", "dim"]),
        ("kind", "mla"),
        ("kind", "latent"),
        ("windows", 3),
        ("windows", [1]),
        ("windows", [1, -1]),
        ("windows", [1, True]),
        ("tp_rank", 1),
        ("tp_rank", -1),
        ("tp_size", 0),
        ("head_copies", 2),
        ("first_layer", -1),
        ("layers_after", 1.0),
        ("blocks", 1 << 31),
        ("blocks", "1"),
    ],
)
def test_layout_json_with_an_invalid_field_is_rejected(name: str, value: Any) -> None:
    good = Layout(2, 2, 1, 1, DType.FLOAT16, 1)
    with pytest.raises(ValueError, match=r"layout|valid"):
        Layout.from_json(json.dumps({**json.loads(good.to_json()), name: value}))


def test_pool_too_large_for_64_bit_offsets_is_refused() -> None:
    most = Layout(1, 1, 1, 1, DType.FLOAT64, 1, (1 << 60) - 1)
    assert most.pool_bytes < 1 << 63
    with pytest.raises(ValueError, match="blocks"):
        replace(most, blocks=1 << 60)
    with pytest.raises(ValueError, match="blocks"):
        Layout(1 << 31, 1, 1 << 31, 1, DType.FLOAT64, 1)


@pytest.mark.parametrize("text", ["{}", "[]", '{"layers": 1}', "nonsense"])
def test_json_that_is_not_a_layout_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"layout|Expecting value"):
        Layout.from_json(text)


@given(any_layouts(), st.permutations(AXES), st.integers(1, 9), st.integers(0, 9))
def test_layouts_that_differ_in_axis_order_and_block_size_are_compatible(
    layout: Layout, order: list[Axis], block_tokens: int, blocks: int
) -> None:
    assert differences(layout, replace(layout, order=tuple(order), block_tokens=block_tokens, blocks=blocks)) == []


@given(st.integers(1, 3), st.integers(1, 4), st.integers(1, 4), st.integers(1, 6), st.integers(1, 6), st.data())
def test_shards_of_one_model_are_compatible(
    heads: int, mine: int, copies: int, first: int, layers: int, data: st.DataObject
) -> None:
    total = heads * mine
    model = first + layers
    whole = Layout(model, 2, total, 3, DType.FLOAT16, 16, windows=tuple(range(model)))
    rank = data.draw(st.integers(0, mine * copies - 1))
    part = replace(whole, layers=layers, first_layer=first, windows=whole.windows[first:])
    part = replace(part, heads=heads, tp_size=mine * copies, tp_rank=rank, head_copies=copies)
    before = replace(whole, layers=first, layers_after=layers, windows=whole.windows[:first])
    assert differences(whole, part) == differences(part, whole) == differences(before, part) == []


WHOLE = Layout(4, 2, 8, 64, DType.BFLOAT16, 16, tp_size=2, windows=(0, 9, 0, 9))


@pytest.mark.parametrize(
    ("other", "said"),
    [
        (replace(WHOLE, dtype=DType.FLOAT16), "dtype: bfloat16 here, float16 there"),
        (replace(WHOLE, head_dim=65), "head_dim: 64 here, 65 there"),
        (replace(WHOLE, heads=4), "heads: 16 here, 8 there"),
        (replace(WHOLE, head_copies=2), "heads: 16 here, 8 there"),
        (replace(WHOLE, tp_size=4), "heads: 16 here, 32 there"),
        (replace(WHOLE, tensors=1), "tensors: 2 here, 1 there"),
        (replace(WHOLE, layers_after=1), "layers: 4 here, 5 there"),
        (replace(WHOLE, windows=()), "windows: 9 tokens in layer 1 here, all tokens in layer 1 there"),
        (replace(WHOLE, windows=(0, 9, 0, 8)), "windows: 9 tokens in layer 3 here, 8 tokens in layer 3 there"),
    ],
)
def test_each_incompatible_field_is_named(other: Layout, said: str) -> None:
    assert [str(difference) for difference in differences(WHOLE, other)] == [said]


def test_mla_latent_layout_is_incompatible_with_a_per_head_layout() -> None:
    heads = Layout(4, 1, 1, 64, DType.BFLOAT16, 16)
    latent = replace(heads, kind=Kind.LATENT)
    assert [str(difference) for difference in differences(heads, latent)] == ["kind: heads here, latent there"]
    assert differences(latent, replace(latent, tp_size=8, tp_rank=5, head_copies=8)) == []


def test_layout_mismatch_error_lists_all_differences_at_once() -> None:
    other = replace(WHOLE, heads=9, head_dim=1, dtype=DType.FLOAT32)
    assert [difference.field for difference in differences(WHOLE, other)] == ["heads", "head_dim", "dtype"]


@given(LAYOUTS, st.integers(0, 200))
def test_layout_sized_to_a_byte_budget_has_as_many_blocks_as_fit(layout: Layout, extra: int) -> None:
    pool_bytes = layout.pool_bytes + extra
    sized = layout.sized(pool_bytes)
    assert sized.pool_bytes <= pool_bytes < sized.pool_bytes + layout.block_bytes


def test_kv_layout_with_zero_heads_is_refused() -> None:
    with pytest.raises(ValueError, match="heads"):
        Layout(layers=1, tensors=2, heads=0, head_dim=1, dtype=DType.FLOAT32, block_tokens=16)
