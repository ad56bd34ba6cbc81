"""The bulk steps of ``remove_all`` agree with a step for each key."""

from random import Random

import pytest

from kvferry.kvstore.value_heads import count_distinct, get_marker, mark_head, select_marked


@pytest.mark.parametrize("num_keys", [0, 40, 3000])
@pytest.mark.parametrize("num_kept", [0, 7])
def test_keys_of_several_tiers_are_counted_once_without_those_that_are_kept(num_keys, num_kept):
    random = Random(1)
    keys = [random.randbytes(16) for _ in range(num_keys)]
    kept = keys[:num_kept] * 2 + [random.randbytes(16) for _ in range(num_kept)]
    found = [bytearray(b"".join(keys)), bytearray(b"".join(keys[::3]))]
    assert count_distinct(found, kept) == len(set(keys) - set(kept))


@pytest.mark.parametrize("markers", [[], [b"ours"], [b"else"] * 3, [b"ours"] * 3, [b"ours", b"else", b"ours"]])
def test_only_keys_with_the_marker_are_selected(markers):
    random = Random(1)
    keys = [mark_head(random.randbytes(16), marker) for marker in markers]
    assert list(map(get_marker, select_marked(keys, b"ours"))) == [b"ours"] * markers.count(b"ours")
