"""Runs of blocks: which ones a pool owes an object store, and that nothing else is taken for one that is read."""

from __future__ import annotations

from dataclasses import replace

import hypothesis.strategies as st
import numpy as np
from hypothesis import given

from kvferry.keys import BlockKey
from kvferry.kvstore.objects.runs import RUN_BLOCKS, build_trailer, folder_of, is_intact
from kvferry.kvstore.pool.journal import Stored
from kvferry.layout import DType
from tests.kvstore.objects.chains import CHAINS, LAYOUT, MODEL


def a_run() -> tuple[bytes, list[BlockKey]]:
    """An object, and the keys of its blocks."""
    keys = CHAINS[0][:RUN_BLOCKS]
    run = tuple(Stored(key, keys[place - 1] if place else None) for place, key in enumerate(keys))
    memory = np.random.default_rng(1).integers(0, 256, RUN_BLOCKS * LAYOUT.block_bytes, dtype=np.uint8)
    return memory.tobytes() + build_trailer(run, memory), keys


@given(data=st.data())
def test_object_fails_verification_after_any_change(data: st.DataObject) -> None:
    written, keys = a_run()
    assert is_intact(np.frombuffer(written, np.uint8), keys, LAYOUT.block_bytes)
    changed = bytearray(written)
    changed[data.draw(st.integers(0, len(written) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert not is_intact(np.frombuffer(changed, np.uint8), keys, LAYOUT.block_bytes)
    cut = written[: data.draw(st.integers(0, len(written) - 1))]
    assert not is_intact(np.frombuffer(cut, np.uint8), keys, LAYOUT.block_bytes)
    assert not is_intact(np.frombuffer(written, np.uint8), CHAINS[1][:RUN_BLOCKS], LAYOUT.block_bytes)


def test_other_models_and_formats_use_other_object_names() -> None:
    folder = folder_of(LAYOUT, MODEL)
    assert folder_of(replace(LAYOUT, blocks=7), MODEL) == folder
    others = [replace(LAYOUT, tp_size=2), replace(LAYOUT, dtype=DType.FLOAT16), replace(LAYOUT, first_layer=1)]
    assert folder not in {folder_of(other, MODEL) for other in others}
    assert folder_of(LAYOUT, replace(MODEL, revision="r2")) != folder
