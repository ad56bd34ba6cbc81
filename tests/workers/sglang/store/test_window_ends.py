"""The search for stored windows."""

from hypothesis import given
from hypothesis import strategies as st

from kvferry.workers.sglang.store.window_ends import find_window_ends


@given(st.lists(st.booleans(), max_size=30), st.integers(1, 5))
def test_the_longest_restorable_prefixes_are_found(is_stored, window):
    def lookup(keys):
        return [*(is_stored[key] for key in keys), False].index(False)

    ends = [end for end in range(1, len(is_stored) + 1) if all(is_stored[max(0, end - window) : end])]
    assert sorted(find_window_ends(range(len(is_stored)), window, lookup)) == ends[-4:]
