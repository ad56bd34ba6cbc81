"""Plans between pools of any two layouts against a reference that moves one element after the other."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvferry.errors import LayoutMismatchError, ProtocolError
from kvferry.handoff import PagesReady
from kvferry.layout import CROSS_LAYER, FUSED, HND, NHD, Axis, DType, Kind, Layout
from kvferry.transfer.plan import Plan, Plans, extents, plan, span_bytes
from kvferry.types import BlockId
from tests.transfer.layouts import AXES, Side, choose_sources, spans

Memory = npt.NDArray[np.int64]  # one number a byte of a pool


@dataclass(frozen=True)
class Model:
    """What all ranks of both sides serve."""

    layers: int
    heads: int
    kind: Kind
    head_dim: int
    dtype: DType
    windows: tuple[int, ...]


@st.composite
def models(draw: st.DrawFn) -> Model:
    layers = draw(st.integers(1, 4))
    kind = draw(st.sampled_from(Kind))
    windows = draw(st.just([]) | st.lists(st.integers(0, 6), min_size=layers, max_size=layers))
    heads = 1 if kind is Kind.LATENT else draw(st.sampled_from([1, 2, 3, 4, 6]))
    return Model(layers, heads, kind, draw(st.integers(1, 3)), draw(st.sampled_from(DType)), tuple(windows))


ORDERS = st.sampled_from([NHD, HND, FUSED, CROSS_LAYER]) | st.permutations(AXES).map(tuple)


@st.composite
def deployments(draw: st.DrawFn, model: Model) -> list[Layout]:
    """The layouts of all ranks of one side: every pipeline stage has every tensor-parallel rank."""
    parts = draw(st.sampled_from([n for n in range(1, model.heads + 1) if model.heads % n == 0]))
    # Only where each rank has one head are there more ranks than heads.
    copies = draw(st.integers(1, 3)) if parts == model.heads else 1
    cuts = sorted(draw(st.sets(st.integers(1, model.layers - 1), max_size=2))) if model.layers > 1 else []
    edges = [0, *cuts, model.layers]
    order = draw(ORDERS)
    block_tokens = draw(st.integers(1, 6))
    return [
        Layout(
            layers=end - first,
            tensors=1 if model.kind is Kind.LATENT else 2,
            heads=model.heads // parts,
            head_dim=model.head_dim,
            dtype=model.dtype,
            block_tokens=block_tokens,
            blocks=draw(st.integers(1, 7)),
            order=order,
            kind=model.kind,
            tp_rank=rank,
            tp_size=parts * copies,
            head_copies=copies,
            first_layer=first,
            layers_after=model.layers - end,
            windows=model.windows[first:end],
        )
        for first, end in itertools.pairwise(edges)
        for rank in range(parts * copies)
    ]


@st.composite
def tables(draw: st.DrawFn, layout: Layout) -> tuple[BlockId, ...]:
    table = draw(st.lists(st.integers(0, layout.blocks - 1), min_size=1, unique=True))
    return tuple(BlockId(block) for block in (sorted(table) if draw(st.booleans()) else table))


@st.composite
def hand_offs(draw: st.DrawFn) -> tuple[Side, Side, PagesReady, int | None]:
    """Two ranks of two deployments of one model, a span that both tables hold, and the sequence's length or None."""
    model = draw(models())
    src = draw(st.sampled_from(draw(deployments(model))))
    dst = draw(st.sampled_from(draw(deployments(model))))
    sides = (Side(src, draw(tables(src))), Side(dst, draw(tables(dst))))
    held = min(len(side.blocks) * side.layout.block_tokens for side in sides)
    span = draw(spans(model.layers, held))
    return *sides, span, draw(st.none() | st.integers(span.first_token + span.tokens, held))


def by_element(memory: Memory, layout: Layout) -> Memory:
    """A view of a pool's bytes as [layer, tensor, block, token, head, byte]; numpy works out where each lies."""
    shaped = memory.reshape([layout.size(axis) for axis in layout.order] + [layout.head_dim * layout.dtype.itemsize])
    return shaped.transpose([*(layout.order.index(axis) for axis in AXES), len(AXES)])


def moved_by_hand(src: Side, dst: Side, span: PagesReady, tokens: int | None, there: Memory, here: Memory) -> Memory:
    """``here`` after every element of ``span`` that both sides hold was fetched from ``there``, one by one."""
    after = here.copy()
    from_ = by_element(there, src.layout)
    to = by_element(after, dst.layout)
    end = span.first_token + span.tokens
    for layer, tensor, token, head in itertools.product(
        range(span.first_layer, span.first_layer + span.layers),
        range(src.layout.tensors),
        range(span.first_token, end),
        range(src.layout.total_heads),
    ):
        if not (holds(src.layout, layer, head) and holds(dst.layout, layer, head)):
            continue
        window = src.layout.windows[layer - src.layout.first_layer] if src.layout.windows else 0
        if window and token < (end if tokens is None else tokens) - window:
            continue
        to[place(dst, layer, tensor, token, head)] = from_[place(src, layer, tensor, token, head)]
    return after


def holds(layout: Layout, layer: int, head: int) -> bool:
    group = layout.tp_rank // layout.head_copies
    return layout.first_layer <= layer < layout.first_layer + layout.layers and head // layout.heads == group


def place(side: Side, layer: int, tensor: int, token: int, head: int) -> tuple[int, int, int, int, int]:
    layout = side.layout
    block = side.blocks[token // layout.block_tokens]
    return layer - layout.first_layer, tensor, block, token % layout.block_tokens, head % layout.heads


def carried_out(found: Plan, there: Memory, here: Memory) -> Memory:
    after = here.copy()
    for source, target, length in zip(found.src_offsets, found.dst_offsets, found.lengths, strict=True):
        after[target : target + length] = there[source : source + length]
    return after


def memories(src: Layout, dst: Layout) -> tuple[Memory, Memory]:
    return np.arange(1, src.pool_bytes + 1), -np.arange(1, dst.pool_bytes + 1)


def require_sound(found: Plan) -> None:
    """No two copies touch the same target byte; none is empty; none continues the one before it."""
    assert found.src_offsets.dtype == found.dst_offsets.dtype == found.lengths.dtype == np.int64
    assert (found.lengths > 0).all()
    order = np.argsort(found.dst_offsets)
    starts = found.dst_offsets[order]
    ends = (found.dst_offsets + found.lengths)[order]
    assert (ends[:-1] <= starts[1:]).all()
    follows_src = found.src_offsets[:-1] + found.lengths[:-1] == found.src_offsets[1:]
    follows_dst = found.dst_offsets[:-1] + found.lengths[:-1] == found.dst_offsets[1:]
    assert not (follows_src & follows_dst).any()


def of_blocks(block_tokens: int, order: tuple[Axis, ...], windows: tuple[int, ...] = ()) -> Side:
    layout = replace(BASE, block_tokens=block_tokens, order=order, windows=windows)
    return Side(layout, (BlockId(4), BlockId(1), BlockId(0), BlockId(5), BlockId(2)))


BASE = Layout(layers=4, tensors=2, heads=2, head_dim=4, dtype=DType.FLOAT16, block_tokens=4, blocks=6)


@given(hand_offs())
@example((of_blocks(3, HND), of_blocks(5, HND), PagesReady(0, 4, 0, 15), None))  # pieces of 3, 2, 1, 3, 1, 2, 3 tokens
@example((of_blocks(5, HND), of_blocks(3, NHD), PagesReady(1, 2, 1, 13), None))
@example((of_blocks(4, NHD, (0, 2, 9, 5)), of_blocks(4, HND, (0, 2, 9, 5)), PagesReady(0, 4, 3, 9), 18))  # before some windows
def test_plan_copies_every_kv_element_to_its_destination_and_changes_nothing_else(
    case: tuple[Side, Side, PagesReady, int | None],
) -> None:
    src, dst, span, tokens = case
    there, here = memories(src.layout, dst.layout)
    found = plan(src.layout, src.blocks, dst.layout, dst.blocks, span, tokens)
    require_sound(found)
    wanted = moved_by_hand(src, dst, span, tokens, there, here)
    np.testing.assert_array_equal(carried_out(found, there, here), wanted)
    moved = int((wanted != here).sum())
    assert (
        found.bytes
        == moved
        == span_bytes(src.layout, span, dst.layout, tokens)
        == span_bytes(dst.layout, span, src.layout, tokens)
    )


@given(hand_offs())
def test_extents_cover_exactly_the_pages_of_a_rank(case: tuple[Side, Side, PagesReady, int | None]) -> None:
    side, _, span, tokens = case
    there, here = memories(side.layout, side.layout)
    wanted = moved_by_hand(side, side, span, tokens, there, here) > 0
    found = extents(side.layout, side.blocks, span, tokens)
    marked = np.zeros(side.layout.pool_bytes, dtype=np.int64)
    for offset, length in zip(found.offsets, found.lengths, strict=True):
        marked[offset : offset + length] += 1
    np.testing.assert_array_equal(marked, wanted)
    assert (found.offsets[:-1] + found.lengths[:-1] != found.offsets[1:]).all()
    assert found.bytes == span_bytes(side.layout, span, tokens=tokens)


@given(hand_offs())
def test_copy_plan_defaults_to_all_layers_and_all_tokens_that_fit_both_block_tables(
    case: tuple[Side, Side, PagesReady, int | None],
) -> None:
    src, dst, _, _ = case
    held = min(len(side.blocks) * side.layout.block_tokens for side in (src, dst))
    whole = plan(src.layout, src.blocks, dst.layout, dst.blocks, PagesReady(0, src.layout.total_layers, 0, held))
    same(plan(src.layout, src.blocks, dst.layout, dst.blocks), whole)


@given(hand_offs(), st.data())
def test_reused_planner_of_a_handoff_gives_the_same_plans_as_planning_from_scratch(
    case: tuple[Side, Side, PagesReady, int | None], data: st.DataObject
) -> None:
    src, dst, first, _ = case
    held = min(len(side.blocks) * side.layout.block_tokens for side in (src, dst))
    tokens = data.draw(st.none() | st.just(held))
    plans = Plans(src.layout, src.blocks, dst.layout, dst.blocks, tokens)
    shapes = [first, *data.draw(st.lists(spans(src.layout.total_layers, held), max_size=12))]
    for shape in shapes:  # of many shapes, each in all the layers in which it fits, in any order
        layers = data.draw(st.permutations(range(src.layout.total_layers - shape.layers + 1)))
        for layer in layers:
            span = replace(shape, first_layer=layer)
            (src_offsets, dst_offsets), lengths = plans.of(span).one_by_one()
            same(Plan(src_offsets, dst_offsets, lengths), plan(src.layout, src.blocks, dst.layout, dst.blocks, span, tokens))


def same(one: Plan, other: Plan) -> None:
    assert one.src_offsets.tolist() == other.src_offsets.tolist()
    assert one.dst_offsets.tolist() == other.dst_offsets.tolist()
    assert one.lengths.tolist() == other.lengths.tolist()


@given(models().flatmap(lambda model: st.tuples(deployments(model), deployments(model))), st.data())
def test_sending_ranks_together_write_each_kv_byte_of_a_receiving_rank_exactly_once(
    both: tuple[list[Layout], list[Layout]], data: st.DataObject
) -> None:
    sources, targets = both
    target = data.draw(st.sampled_from(targets))
    target = replace(target, windows=())
    sources = [replace(source, windows=()) for source in sources]
    held = min(side.blocks * side.block_tokens for side in (target, *sources))
    table = tuple(BlockId(block) for block in range(target.blocks))
    written = np.zeros(target.pool_bytes, dtype=np.int64)
    for rank in choose_sources(target, sources):
        blocks = tuple(BlockId(block) for block in range(sources[rank].blocks))
        found = plan(sources[rank], blocks, target, table, PagesReady(0, target.total_layers, 0, held))
        assert found.bytes > 0
        for offset, length in zip(found.dst_offsets, found.lengths, strict=True):
            written[offset : offset + length] += 1
    filled = np.zeros_like(written)
    by_element(filled, target)[...] = (np.arange(target.blocks * target.block_tokens) < held).reshape(
        1, 1, target.blocks, target.block_tokens, 1, 1
    )
    np.testing.assert_array_equal(written, filled)


def ranks_of(layout: Layout, ranks: int, copies: int = 1) -> list[Layout]:
    return [replace(layout, tp_rank=rank, tp_size=ranks, head_copies=copies) for rank in range(ranks)]


def runs(src: Layout, dst: Layout, blocks: Sequence[int], span: PagesReady | None = None) -> int:
    table = tuple(BlockId(block) for block in blocks)
    return len(plan(src, table, dst, table, span).lengths)


ALL = range(6)
APART = (4, 2, 0)


@pytest.mark.parametrize(
    ("src", "dst", "blocks", "number"),
    [
        (NHD, NHD, ALL, 1),  # the whole pool
        (NHD, NHD, (1, 2, 3), 4 * 2),  # a run a plane
        (NHD, NHD, APART, 4 * 2 * 3),  # a run a page
        (HND, HND, APART, 4 * 2 * 3),
        (FUSED, FUSED, APART, 4 * 3),  # K and V together
        (CROSS_LAYER, CROSS_LAYER, APART, 3),
        (CROSS_LAYER, CROSS_LAYER, (1, 2, 3), 1),
        (NHD, CROSS_LAYER, APART, 4 * 2 * 3),
        (NHD, HND, APART, 4 * 2 * 3 * 4 * 2),  # a run a row
        (HND, FUSED, APART, 4 * 2 * 3 * 4 * 2),
    ],
)
def test_range_that_is_contiguous_on_both_sides_is_one_copy(
    src: tuple[Axis, ...], dst: tuple[Axis, ...], blocks: Sequence[int], number: int
) -> None:
    assert runs(replace(BASE, order=src), replace(BASE, order=dst), blocks) == number


def test_plan_between_different_shardings_merges_contiguous_bytes_into_the_fewest_copies() -> None:
    narrow = ranks_of(BASE, 2)[1]
    wide = replace(BASE, heads=4)
    assert runs(narrow, wide, APART) == 4 * 2 * 3 * 4  # a run a token
    head_major = [replace(layout, order=HND) for layout in (narrow, wide)]
    assert runs(head_major[0], head_major[1], APART) == 4 * 2 * 3  # a run a page: its heads are neighbours
    assert runs(BASE, replace(BASE, layers=1, first_layer=2, layers_after=1), APART) == 2 * 3
    assert runs(BASE, replace(BASE, block_tokens=2), APART, PagesReady(0, 4, 0, 6)) == 4 * 2 * 3
    # A window of 5 tokens ends 3 tokens into the second block.
    windowed = replace(BASE, windows=(0, 5, 5, 0))
    assert runs(windowed, windowed, APART, PagesReady(0, 4, 0, 12)) == 2 * (3 + 2 + 2 + 3)


def test_nothing_is_copied_between_ranks_with_disjoint_kv_heads_or_layers() -> None:
    left, right = ranks_of(BASE, 2)
    table = (BlockId(0),)
    for dst in (right, replace(left, layers=1, layers_after=3)):
        found = plan(left, table, dst, table, PagesReady(2, 2, 0, 4))
        assert (found.bytes, len(found.src_offsets)) == (0, 0)
        assert found.lengths.dtype == np.int64


@pytest.mark.parametrize("order", [NHD, HND, FUSED, CROSS_LAYER])
@pytest.mark.parametrize("block", [6, -1, 2**40, -(2**63)])
def test_blocks_outside_a_pool_are_refused_in_every_axis_order(order: tuple[Axis, ...], block: int) -> None:
    layout = replace(BASE, order=order)
    good = (0, 1)
    bad = (0, block)
    for src, dst in ((good, bad), (bad, good)):
        with pytest.raises(ProtocolError, match=f"block {block} is outside the pool of 6 blocks"):
            plan(layout, [BlockId(b) for b in src], layout, [BlockId(b) for b in dst])
    plan(layout, [BlockId(b) for b in good], layout, [BlockId(b) for b in bad], PagesReady(0, 4, 0, 4))  # not needed


def test_blocks_outside_a_sliding_window_are_not_validated() -> None:
    layout = replace(BASE, windows=(4, 3, 2, 1))
    gone = [BlockId(-1), BlockId(5)]
    assert plan(layout, gone, layout, gone).bytes == 2 * (4 + 3 + 2 + 1) * layout.token_bytes
    with pytest.raises(ProtocolError):
        plan(replace(layout, windows=(4, 5, 2, 1)), gone, replace(layout, windows=(4, 5, 2, 1)), gone)


def test_a_page_range_past_the_sequence_is_refused() -> None:
    table = [BlockId(0), BlockId(1)]
    plan(BASE, table, BASE, table, PagesReady(0, 1, 0, 7), tokens=7)
    with pytest.raises(ProtocolError):
        plan(BASE, table, BASE, table, PagesReady(0, 1, 0, 8), tokens=7)


@pytest.mark.parametrize(
    "other",
    [
        replace(BASE, dtype=DType.BFLOAT16),
        replace(BASE, head_dim=5),
        replace(BASE, heads=3),
        replace(BASE, tp_size=2),
        replace(BASE, tensors=1),
        replace(BASE, layers=5),
        replace(BASE, first_layer=1),
        replace(BASE, windows=(0, 0, 0, 8)),
        replace(BASE, tensors=1, heads=1, kind=Kind.LATENT),
    ],
)
def test_incompatible_layouts_are_refused_in_both_directions(other: Layout) -> None:
    table = (BlockId(0),)
    for src, dst in ((BASE, other), (other, BASE)):
        with pytest.raises(LayoutMismatchError):
            plan(src, table, dst, table)
        with pytest.raises(LayoutMismatchError):
            Plans(src, table, dst, table)
