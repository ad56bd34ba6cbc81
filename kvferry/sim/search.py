"""Searches for the smallest cluster that reaches a goodput. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from functools import cache

_GROWTH = 1.5
_MAX_TRADE = 2


def find_smallest(
    simulate: Callable[[int, int], float],
    target: float,
    prefills: range,
    decodes: range,
    guess: int,
    sizes: tuple[int, int] = (1, 1),
) -> tuple[int, int] | None:
    """Return the numbers of prefill and decode instances with the fewest GPUs found, or None if even the largest fail.

    It grows both pools from ``guess`` until they pass, and bisects each. Then it trades instances between the pools for as long
    as that saves GPUs, because either pool can relieve the other. ``simulate`` returns the goodput, and is called once per
    cluster. ``sizes`` are the GPUs of a prefill and of a decode instance.
    """
    goodput = cache(simulate)
    while goodput(num_prefills := _clamp(guess, prefills), num_decodes := _clamp(guess, decodes)) < target:
        if guess >= max(prefills[-1], decodes[-1]):
            return None
        guess = math.ceil(_GROWTH * guess)
    num_decodes = decodes[bisect_left(range(decodes[0], num_decodes), target, key=lambda each: goodput(num_prefills, each))]
    num_prefills = prefills[bisect_left(range(prefills[0], num_prefills), target, key=lambda each: goodput(each, num_decodes))]
    while True:
        smaller = _list_smaller(num_prefills, num_decodes, sizes)
        passing = [size for size in smaller if size[0] in prefills and size[1] in decodes and goodput(*size) >= target]
        if not passing:
            return num_prefills, num_decodes
        num_prefills, num_decodes = max(passing, key=lambda size: goodput(*size))


def _list_smaller(num_prefills: int, num_decodes: int, sizes: tuple[int, int]) -> list[tuple[int, int]]:
    """Return nearby clusters with just fewer GPUs. The pool of the larger instances changes by a few, and the other follows."""
    prefill_size, decode_size = sizes
    max_gpus = num_prefills * prefill_size + num_decodes * decode_size - 1
    trades = range(-_MAX_TRADE - 1, _MAX_TRADE + 1)
    if prefill_size >= decode_size:
        counts = [num_prefills + trade for trade in trades]
        return [(count, (max_gpus - count * prefill_size) // decode_size) for count in counts]
    counts = [num_decodes + trade for trade in trades]
    return [((max_gpus - count * decode_size) // prefill_size, count) for count in counts]


def _clamp(value: int, bounds: range) -> int:
    return max(bounds[0], min(value, bounds[-1]))
