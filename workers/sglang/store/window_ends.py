"""Finds the prefixes of a prompt at whose end a window or a recurrent state is stored. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

__all__ = ["find_window_ends"]

# Only this many prefixes are looked for, because each lookup costs a round trip. SGLang picks the longest prefix that all ranks
# and pools have, which is nearly always among them.
_MAX_WINDOW_ENDS = 4


def find_window_ends(keys: Sequence[str], window: int, lookup: Callable[[Sequence[str]], int]) -> set[int]:
    """Return the longest few prefixes of ``keys`` whose last ``window`` pages are stored. ``lookup`` counts leading hits."""
    ends = set[int]()
    end = len(keys)
    while end and len(ends) < _MAX_WINDOW_ENDS:
        first = max(0, end - window)
        if (first_missing := first + lookup(keys[first:end])) == end:
            ends.add(end)
        end = min(end - 1, first_missing)
    return ends
