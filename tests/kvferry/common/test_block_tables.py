"""Block masks agree with Python's sets."""

from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.block_tables import to_mask


@given(st.lists(st.integers(0, 299), max_size=40), st.sampled_from([-1, 300, 1 << 70, -1 << 70]))
def test_block_mask_sets_the_bits_of_the_given_ids_and_is_none_for_an_id_outside_the_pool(blocks, stranger):
    mask = to_mask(blocks, 300)
    assert {block for block in range(mask.bit_length()) if mask >> block & 1} == set(blocks)
    assert to_mask([*blocks, stranger], 300) is None
