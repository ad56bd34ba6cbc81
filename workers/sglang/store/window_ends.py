"""Finds the prefix lengths at which the store has a prompt's sliding-window KV or recurrent state. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

# The search stops after finding this many usable prefix lengths, because each lookup costs a round trip. SGLang picks the longest
# prefix that all ranks and pools have, which is nearly always among them.
_MAX_WINDOW_ENDS = 4
# When searching for a stored sliding window or recurrent state, at most this many lookups may go to object storage. A miss there
# takes tens of milliseconds, and a search for a recurrent state can miss once for each page of the prompt.
_MAX_FULL_LOOKUPS = 4

_Lookup = Callable[[Sequence[str]], int]


def find_window_ends(keys: Sequence[str], window: int, lookup: _Lookup, quick_lookup: _Lookup | None = None) -> set[int]:
    """Return the lengths, in pages, of the longest few prefixes of ``keys`` whose last ``window`` pages are all stored.

    ``lookup`` returns how many leading keys of its argument are stored. ``quick_lookup`` does the same without the slow object
    store, and is used instead after a few misses, or once a prefix has been found.
    """
    ends = set[int]()
    end = len(keys)
    num_lookups = 0
    while end and len(ends) < _MAX_WINDOW_ENDS:
        if quick_lookup is not None and (ends or num_lookups >= _MAX_FULL_LOOKUPS):
            lookup = quick_lookup
        num_lookups += 1
        first = max(0, end - window)
        if (first_missing := first + lookup(keys[first:end])) == end:
            ends.add(end)
        end = min(end - 1, first_missing)
    return ends
