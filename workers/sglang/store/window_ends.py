"""Finds the prefixes of a prompt at whose end a window or a recurrent state is stored. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

__all__ = ["find_window_ends"]

# Only this many prefixes are looked for, because each lookup costs a round trip. SGLang picks the longest prefix that all ranks
# and pools have, which is nearly always among them.
_MAX_WINDOW_ENDS = 4
# A miss in the object store takes tens of milliseconds, and a search for a state can have one for each page.
_MAX_FULL_LOOKUPS = 4

_Lookup = Callable[[Sequence[str]], int]


def find_window_ends(keys: Sequence[str], window: int, lookup: _Lookup, quick_lookup: _Lookup | None = None) -> set[int]:
    """Return the longest few prefixes of ``keys`` whose last ``window`` pages are stored. ``lookup`` counts leading hits.

    ``quick_lookup`` leaves out the object store. It takes over after a few misses, or once a prefix has been found.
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
