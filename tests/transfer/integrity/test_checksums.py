"""Checksums of a hand-off: equal at both ends for equal content, whatever the layouts, and for nothing else."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import numpy.typing as npt
from hypothesis import given
from hypothesis import strategies as st

from kvferry.handoff import Grant, PagesReady
from kvferry.layout import DType, Layout
from kvferry.transfer.integrity.checksums import checked_blocks, checksummed, differing
from kvferry.transfer.native import checksums
from kvferry.transfer.plan import plan
from kvferry.types import BlockId, Epoch, GrantId, RequestId
from tests.transfer.layouts import AXES, Side, sides

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=12)


def sums(side: Side, target: Layout, given_grant: Grant, pool: npt.NDArray[np.uint8]) -> list[int]:
    return checksums(pool, *checksummed(side.layout, side.blocks, target, given_grant))


@st.composite
def ends(draw: st.DrawFn) -> tuple[Side, Side, Grant]:
    """A source, a target, and a grant of the target's blocks."""
    (source, target), _ = draw(sides(2))
    windows = tuple(draw(st.lists(st.integers(0, 9), min_size=source.layout.layers, max_size=source.layout.layers)))
    source, target = (
        Side(replace(side.layout, order=tuple(draw(st.permutations(AXES))), windows=windows), side.blocks)
        for side in (source, target)
    )
    tokens = draw(st.integers(1, min(len(side.blocks) * side.layout.block_tokens for side in (source, target))))
    blocks = target.blocks[: target.layout.blocks_for(tokens)]
    cached = draw(st.integers(0, tokens))
    every = draw(st.integers(0, 4))
    return source, target, Grant(GrantId(draw(st.integers(0, 9))), Epoch(1), RequestId("r"), blocks, tokens, cached, every)


@given(ends=ends(), data=st.data())
def test_sender_and_receiver_checksums_match_until_a_checked_byte_changes(
    ends: tuple[Side, Side, Grant], data: st.DataObject
) -> None:
    source, target, grant = ends
    random = np.random.default_rng(0)
    ours, theirs = (random.integers(0, 256, side.layout.pool_bytes, dtype=np.uint8) for side in (source, target))
    if grant.cached_tokens < grant.tokens:
        owed = PagesReady(0, target.layout.layers, grant.cached_tokens, grant.tokens - grant.cached_tokens)
        # What a hand-off moves at least, by the plan that it uses.
        moved = plan(source.layout, source.blocks, target.layout, grant.blocks, owed, grant.tokens)
        for here, there, length in zip(
            *(column.tolist() for column in (moved.src_offsets, moved.dst_offsets, moved.lengths)), strict=True
        ):
            theirs[there : there + length] = ours[here : here + length]
    sent = sums(source, target.layout, grant, ours)
    got = sums(target, target.layout, grant, theirs)
    assert sent == got
    checked = checked_blocks(target.layout, grant)
    assert len(sent) == len(checked)
    changed = data.draw(st.integers(0, target.layout.pool_bytes - 1))
    theirs[changed] ^= data.draw(st.integers(1, 255))
    places = [place for place, block in enumerate(checked) if changed in bytes_checked(target, grant, block)]
    assert differing(sent, sums(target, target.layout, grant, theirs)) == places


def bytes_checked(target: Side, grant: Grant, block: int) -> set[int]:
    """Every byte of the pool that the checksum of a block is over, one by one."""
    layout = target.layout
    found = set[int]()
    strides = layout.strides
    for layer in range(layout.layers):
        window = layout.window(layer)
        for token in range(block * layout.block_tokens, min(grant.tokens, (block + 1) * layout.block_tokens)):
            if token < grant.cached_tokens or (window and token < grant.tokens - window):
                continue
            for tensor in range(layout.tensors):
                for head in range(layout.heads):
                    index = (layer, tensor, grant.blocks[block], token % layout.block_tokens, head)
                    start = sum(strides[axis] * at for axis, at in zip(AXES, index, strict=True))
                    found.update(range(start, start + layout.row_bytes))
    return found


def test_sampling_checks_every_block_equally_often() -> None:
    grant = Grant(GrantId(0), Epoch(1), RequestId("r"), tuple(BlockId(block) for block in range(12)), 46, 9)
    for every in (1, 3, 5, 20):
        seen: list[int] = []
        for number in range(60):
            seen += checked_blocks(LAYOUT, replace(grant, grant=GrantId(number), checksum_every=every))
        assert {block: seen.count(block) for block in range(2, 12)} == dict.fromkeys(range(2, 12), 60 // every)
    assert not checked_blocks(LAYOUT, grant)
    assert not checked_blocks(LAYOUT, replace(grant, cached_tokens=46, checksum_every=1))
