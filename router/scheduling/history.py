"""Estimates cached prefixes from where earlier prompts were routed, without a tokenizer or reports from engines. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from itertools import accumulate, pairwise, starmap
from operator import itemgetter

from xxhash import xxh3_64_intdigest

__all__ = ["RoutingHistory", "hash_prefixes"]

_MIN_STEP_BYTES = 64
_MAX_INSTANCES_PER_PREFIX = 16

_Prefix = tuple[int, float]
_STEPS = list(starmap(slice, pairwise(accumulate(range(160), lambda end, _: end + max(_MIN_STEP_BYTES, end // 8)))))


def hash_prefixes(scope: Hashable, prompt: bytes) -> list[_Prefix]:
    """Return (hash, fraction of the prompt) for prefixes of increasing length. Different scopes give unrelated hashes.

    Each prefix is an eighth longer than the previous one, so their number is logarithmic in the prompt's length.
    """
    prefixes, key, view, size = [], hash(scope) % (1 << 64), memoryview(prompt), len(prompt)
    for step in _STEPS:
        if step.stop > size:
            break
        key = xxh3_64_intdigest(view[step], key)
        prefixes.append((key, step.stop / size))
    return prefixes


class RoutingHistory:
    """An LRU map from prefixes to the instances that last received them. A stale entry only costs a cache miss."""

    def __init__(self, max_prefixes: int = 200_000) -> None:
        self._max_prefixes = max_prefixes
        self._instances: OrderedDict[int, tuple[str, ...]] = OrderedDict()

    def match(self, prefixes: Sequence[_Prefix]) -> dict[str, float]:
        """Return the fraction of the prompt that each instance has received before."""
        longest = {self._instances.get(key, ()): ratio for key, ratio in prefixes}  # Most prefixes share their instances.
        return {name: ratio for names, ratio in sorted(longest.items(), key=itemgetter(1)) for name in names}

    def record(self, prefixes: Sequence[_Prefix], names: tuple[str, ...]) -> None:
        merged = {names: names}
        for key, _ in prefixes:
            if (known := self._instances.pop(key, names)) not in merged:
                merged[known] = tuple(dict.fromkeys(names + known))[:_MAX_INSTANCES_PER_PREFIX]
            self._instances[key] = merged[known]
        while len(self._instances) > self._max_prefixes:
            self._instances.popitem(last=False)
