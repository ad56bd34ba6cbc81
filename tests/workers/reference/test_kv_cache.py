"""The cache's tensors against numpy's view of the same bytes."""

import numpy as np
import torch
from hypothesis import given
from hypothesis import strategies as st

from kvferry.workers.reference.kv_cache import KvCache

_SHAPES = st.tuples(st.integers(1, 3), st.integers(1, 3), st.integers(1, 5), st.integers(2, 6))


@given(_SHAPES, st.sampled_from(["float32", "float16"]), st.randoms(use_true_random=False))
def test_tokens_are_stored_where_the_block_table_says(shape, dtype, rng):
    layers, heads, block_tokens, num_blocks = shape
    plain = np.zeros((layers, 2, num_blocks, block_tokens, heads, 4), dtype)
    cache = KvCache(torch.from_numpy(plain))
    table = rng.sample(range(num_blocks), rng.randint(1, num_blocks))
    first = rng.randrange(len(table) * block_tokens)
    num_tokens = rng.randint(1, len(table) * block_tokens - first)
    layer = rng.randrange(layers)
    key, value = (torch.randint(-99, 99, (num_tokens, heads, 4)).to(getattr(torch, dtype)) for _ in range(2))

    cache.write(layer, cache.slots(table, first, num_tokens), key, value)

    expected = np.zeros_like(plain)
    for index in range(num_tokens):
        block, offset = divmod(first + index, block_tokens)
        expected[layer, :, table[block], offset] = key[index].numpy(), value[index].numpy()
    np.testing.assert_array_equal(plain, expected)
    read_key, read_value = cache.read(layer, torch.tensor(table), first + num_tokens)
    assert torch.equal(read_key[first:], key)
    assert torch.equal(read_value[first:], value)
