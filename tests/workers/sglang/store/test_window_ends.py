"""The search for stored windows."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.workers.sglang.store.window_ends import find_window_ends


@given(st.lists(st.booleans(), max_size=30), st.integers(1, 5))
def test_search_finds_the_longest_prefixes_whose_sliding_window_is_fully_stored(is_stored, window):
    def lookup(keys):
        return [*(is_stored[key] for key in keys), False].index(False)

    ends = [end for end in range(1, len(is_stored) + 1) if all(is_stored[max(0, end - window) : end])]
    assert sorted(find_window_ends(range(len(is_stored)), window, lookup)) == ends[-4:]


@pytest.mark.parametrize(("stored", "asked_pages"), [(99, [99]), (98, [99, 98]), (10, [99, 98, 97, 96])])
def test_search_for_stored_recurrent_states_queries_the_object_store_only_for_the_last_few_pages(stored, asked_pages):
    asked = []

    def quick_lookup(keys):
        return int(keys[0] in (5, stored))

    def lookup(keys):
        asked.extend(keys)
        return quick_lookup(keys)

    assert find_window_ends(range(100), 1, lookup, quick_lookup) == {6, stored + 1}
    assert asked == asked_pages
