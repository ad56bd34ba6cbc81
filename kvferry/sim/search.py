"""Searches for the smallest cluster that reaches a goodput. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from functools import cache

__all__ = ["find_smallest"]

_GROWTH = 1.5
_MAX_TRADE = 2


def find_smallest(
    simulate: Callable[[int, int], float], target: float, prefills: range, decodes: range, guess: int
) -> tuple[int, int] | None:
    """Return the numbers of prefill and decode instances with the lowest sum found, or None if even the largest fail.

    It grows both pools from ``guess`` until they pass, and bisects each. Then it trades instances between the pools for as long
    as that saves one, because either pool can relieve the other. ``simulate`` returns the goodput, and is called once per size.
    """
    goodput = cache(simulate)
    while goodput(num_prefills := _clamp(guess, prefills), num_decodes := _clamp(guess, decodes)) < target:
        if guess >= max(prefills[-1], decodes[-1]):
            return None
        guess = math.ceil(_GROWTH * guess)
    num_decodes = decodes[bisect_left(range(decodes[0], num_decodes), target, key=lambda each: goodput(num_prefills, each))]
    num_prefills = prefills[bisect_left(range(prefills[0], num_prefills), target, key=lambda each: goodput(each, num_decodes))]
    while True:
        smaller = [(num_prefills + trade, num_decodes - trade - 1) for trade in range(-_MAX_TRADE - 1, _MAX_TRADE + 1)]
        passing = [size for size in smaller if size[0] in prefills and size[1] in decodes and goodput(*size) >= target]
        if not passing:
            return num_prefills, num_decodes
        num_prefills, num_decodes = max(passing, key=lambda size: goodput(*size))


def _clamp(value: int, bounds: range) -> int:
    return max(bounds[0], min(value, bounds[-1]))
