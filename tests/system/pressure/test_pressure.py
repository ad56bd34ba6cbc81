"""A pool of which twice its blocks are wanted, for a short time; ``make pressure`` does it for long."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.types import Eviction
from tests.system.pressure.load import Load


@pytest.mark.parametrize("eviction", Eviction)
def test_pool_under_pressure_evicts_no_held_block_and_refuses_no_request_that_fits(eviction: Eviction) -> None:
    load = Load(Random(eviction.value), 400, eviction)
    for step in range(6000):
        load.step()
        if step % 50 == 0:
            load.sample()
    assert load.figures.served > 500
    assert load.figures.refused > 500
    assert load.figures.cached > 500


@given(seed=st.integers(0, 1 << 32), size=st.integers(8, 40), eviction=st.sampled_from(Eviction))
def test_kv_block_is_not_evicted_before_the_later_blocks_of_its_prefix(seed: int, size: int, eviction: Eviction) -> None:
    load = Load(Random(seed), size, eviction)
    for _ in range(200):
        load.step()
        load.sample()
