"""The default eviction policy on values, through a real client and sidecar."""

from itertools import takewhile
from random import Random

import pytest

from tests.sim.pool.workloads import draw_prompts

BLOCK = 4096


@pytest.mark.slow
@pytest.mark.extended
def test_repeated_prompts_stored_in_separate_chunks_still_hit_in_a_full_cache(connect, start_sidecar):
    client = connect(None, start_sidecar(store_bytes=20 * 6 * 4 * BLOCK), value_block_bytes=BLOCK)
    prompts = draw_prompts(Random(0), "once", 40, 400)
    num_hits = 0
    for prompt in prompts:
        keys = [f"{prompt}/{chunk}" for chunk in range(6)]
        found = client.get_values(keys)
        num_hits += len(list(takewhile(bool, found)))
        if missing := [key for key, value in zip(keys, found, strict=True) if value is None]:
            client.put_values(missing, [bytes(3 * BLOCK)] * len(missing))
    num_returns = len(prompts) - len(set(prompts))
    assert num_hits / (6 * num_returns) > 0.4  # LRU has less than 0.3.
