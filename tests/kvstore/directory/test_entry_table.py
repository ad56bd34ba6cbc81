"""The native table of (key, tag) pairs against a plain set."""

import sys
from collections import Counter
from random import Random

import pytest

from kvferry.kvstore import native_pool
from kvferry.kvstore.directory.entry_table import NUM_TAGS, create_entry_table
from tests.kvstore.directory.holders import draw_keys

TAGS = (0, 1, 2, NUM_TAGS - 1)


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(create_entry_table, id="default"),
        pytest.param(lambda: native_pool.EntryTable(1), id="one bucket"),
    ],
)
def test_table_behaves_like_a_set_of_pairs(create):
    random = Random(0)
    # Some kinds of keys have constant bytes.
    keys = [*draw_keys("entries", 100), *(bytes(15) + bytes([last]) for last in range(50))]
    table = create()
    pairs = set()
    for _ in range(400):
        tag = random.choice(TAGS)
        chosen = random.sample(keys, random.randrange(40))
        tagged = [key for key in chosen if (key, tag) in pairs]
        step = random.random()
        if step < 0.5:
            assert table.add(chosen, tag) == [key for key in chosen if key not in tagged]
            pairs.update((key, tag) for key in chosen)
        elif step < 0.9:
            assert table.remove(chosen, tag) == tagged
            pairs.difference_update((key, tag) for key in chosen)
        else:
            swept = {pair for pair in pairs if pair[1] == tag}
            assert table.sweep([tag], 1 << 30) == ({tag: len(swept)} if swept else {})
            pairs -= swept
        found = table.find(chosen)
        assert found == [{each for each in TAGS if (key, each) in pairs} for key in chosen]
        assert len(set(map(id, found))) == len(set(found)), "equal sets are the same object"
        assert table.has_other_tag(chosen[:2], tag) == any(tags - {tag} for tags in found[:2])
        assert table.has_other_tag(chosen[:2], None) == any(found[:2])
        assert table.count_by_tag() == Counter(tag for _, tag in pairs)


def test_native_table_takes_10_bytes_for_an_entry_and_frees_them_in_bounded_steps():
    """The buckets are scaled down with the entries, so that their fixed cost has the share that it has with 3 million."""
    table = native_pool.EntryTable(256)
    table.add(draw_keys("entries", 50_000), 7)
    assert 8 * 50_000 < sys.getsizeof(table) < 10 * 50_000
    counts = [table.sweep([7], 10_000)[7] for _ in range(5)]
    assert max(counts) < 10_300, "a step ends with the bucket in which it reaches its limit"
    assert sum(counts) == 50_000
    assert sys.getsizeof(table) < 10_000
