"""How a read from the store is split, and when its request may start."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.layout import FUSED, DType, Layout
from kvferry.workers.vllm.store.pieces import fits_in_step, split_read


def describe(num_layers, num_heads):
    return Layout(
        layers=num_layers, tensors=1, heads=num_heads, head_dim=256, dtype=DType.BFLOAT16, block_tokens=16, blocks=1, order=FUSED
    )


@given(st.integers(1, 126), st.integers(1, 8), st.integers(0, 7000), st.booleans())
def test_pieces_copy_each_page_once_and_report_only_complete_layers(num_layers, num_heads, num_blocks, is_layerwise):
    counts = np.zeros((num_layers, num_blocks), int)
    for piece in split_read(describe(num_layers, num_heads), num_blocks, is_layerwise=is_layerwise):
        counts[piece.layers.start : piece.layers.stop, piece.blocks] += 1
        assert counts[: piece.num_complete].all()
    assert (counts == 1).all()
    assert piece.num_complete == num_layers


@pytest.mark.parametrize(("num_layers", "num_heads"), [(32, 8), (80, 1)], ids=["8B", "70B at TP8"])
@pytest.mark.parametrize("step_seconds", [0.02, 0.1, 0.22, 1.0])
def test_step_that_starts_at_the_report_never_waits_for_a_layer(num_layers, num_heads, step_seconds):
    pieces = split_read(describe(num_layers, num_heads), 6250, is_layerwise=True)
    ends = np.linspace(0, 0.26, len(pieces) + 1)[1:]
    start = next(end for done, end in enumerate(ends, 1) if fits_in_step(pieces, done, end, step_seconds))
    for layer in range(num_layers):
        arrival = next(end for piece, end in zip(pieces, ends, strict=True) if piece.num_complete > layer)
        assert arrival <= start + step_seconds * layer / num_layers + 1e-9
    assert start + step_seconds < max(0.26, step_seconds) + 0.3 * min(0.26, step_seconds)


def test_read_without_a_step_to_overlap_copies_whole_blocks():
    pieces = split_read(describe(32, 8), 6250, is_layerwise=False)
    assert {piece.layers for piece in pieces} == {range(32)}
    assert not any(fits_in_step(pieces, done, 0.001 * done, 0.0) for done in range(1, len(pieces)))
