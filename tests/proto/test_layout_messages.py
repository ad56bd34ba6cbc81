"""A layout on the wire: what a peer leaves out has its default, and what makes no pool is refused."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given

from kvferry.layout import DType, Layout
from kvferry.proto import types_pb2
from kvferry.proto.codec import shared
from tests.transfer.layouts import any_layouts

SHAPE: dict[str, Any] = {"layers": 1, "tensors": 2, "heads": 3, "head_dim": 4, "dtype": "float32", "block_tokens": 5, "blocks": 6}


@given(any_layouts())
def test_every_layout_field_survives_a_protobuf_round_trip(layout: Layout) -> None:
    assert shared.LAYOUT.read(types_pb2.Layout.FromString(shared.LAYOUT.write(layout).SerializeToString())) == layout


def test_unset_fields_have_their_defaults() -> None:
    assert shared.LAYOUT.read(types_pb2.Layout(**SHAPE)) == Layout(1, 2, 3, 4, DType.FLOAT32, 5, 6)


@pytest.mark.parametrize(
    "fields",
    [
        {"dtype": "int3"},
        {"order": [1, 2, 3, 4]},
        {"order": [1, 2, 3, 4, 4]},
        {"order": [1, 2, 3, 4, 99]},
        {"kind": 99},
        {"kind": 2},
        {"tp_rank": 1},
        {"tp_size": 3, "head_copies": 2},
        {"windows": [1, 2]},
    ],
)
def test_invalid_layout_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"layout|unknown|valid"):
        shared.LAYOUT.read(types_pb2.Layout(**{**SHAPE, **fields}))
