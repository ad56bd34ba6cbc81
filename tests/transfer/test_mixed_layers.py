"""Layouts whose layers differ in size, and the fingerprints that allow resharding."""

from dataclasses import replace

import numpy as np
import pytest

from kvferry.common.protocol.formats import find_handoff_differences, suggest_fix
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.layout import FUSED, NHD, DType, Layout, differences

MIXED = Layout(3, 1, 1, 3, DType.UINT8, 1, 2, FUSED, layer_dims=(1, 3, 1), layer_order=(0, 2, 1))


def test_disk_slots_hold_layers_in_model_order():
    pool = np.arange(10, dtype=np.uint8)
    buffer = SlotBuffer(MIXED, 5, 2)
    buffer.fill(pool, (1, 0))
    assert buffer.memory.tolist() == [1, 7, 8, 9, 3, 0, 4, 5, 6, 2]
    buffer.empty(pool, (0, 1))
    assert pool.tolist() == [1, 0, 3, 2, 7, 8, 9, 4, 5, 6]


@pytest.mark.parametrize("wrong", [{"layer_order": (0, 1, 1)}, {"layer_dims": (0, 3, 1)}, {"head_dim": 1}, {"order": NHD}])
def test_invalid_layer_dims_are_rejected(wrong):
    with pytest.raises(ValueError, match="layout field layer_"):
        replace(MIXED, **wrong)


def test_layout_mismatch_names_the_layer_that_differs():
    [found] = differences(Layout.from_json(MIXED.to_json()), replace(MIXED, layer_dims=(1, 3, 2)))
    assert str(found) == "head_dim: 1 in layer 2 here, 2 in layer 2 there"


@pytest.mark.parametrize(
    ("packing", "extra", "fields"),
    [
        ("plain", "", []),
        ("amx", "", ["--block-size"]),
        ("plain", ", --attention-backend ROCM_ATTN", ["--block-size", "KV format"]),
    ],
)
def test_handoff_between_different_shardings_is_allowed_only_for_known_kv_page_formats(packing, extra, fields):
    placements = ("32 tokens a block", "64 tokens a block, heads 0 to 3 of 8, layers 0 to 1 of 4")
    ours, theirs = (Fingerprint("m", "1", f"float16, vLLM's, {packing}, {each}{extra}") for each in placements)
    assert [found.field for found in find_handoff_differences(ours, theirs)] == fields


@pytest.mark.parametrize(
    ("theirs", "why", "flag"),
    [
        ("bfloat16, vLLM's, amx", "--dtype: float32 here, bfloat16 there", "--dtype"),
        (
            "float32, vLLM's, vec, --kv-cache-dtype fp8",
            "KV format: the default here, --kv-cache-dtype fp8 there",
            "--kv-cache-dtype",
        ),
    ],
)
def test_fingerprint_mismatch_names_the_engine_flag_that_differs(theirs, why, flag):
    found = find_handoff_differences(Fingerprint("m", "1", "float32, vLLM's, vec"), Fingerprint("m", "1", theirs))
    assert ([*map(str, found)], suggest_fix(found, "")) == ([why], f"Use the same {flag} on both sides.")
