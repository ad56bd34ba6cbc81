"""Estimates cached prefixes from where earlier prompts were routed, without a tokenizer or reports from engines. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from itertools import accumulate, pairwise

from xxhash import xxh3_64_intdigest

__all__ = ["RoutingHistory", "hash_prefixes"]

_MIN_STEP_BYTES = 64
_MAX_INSTANCES_PER_PREFIX = 16
_MAX_COPIED_BYTES = 64 << 10  # Copying a short slice is faster than creating a view of it.

_Prefix = tuple[int, float]
_ENDS = list(accumulate(range(160), lambda end, _: end + max(_MIN_STEP_BYTES, end // 8)))
_STEPS = [(slice(start, end), end) for start, end in pairwise(_ENDS)]


def hash_prefixes(scope: Hashable, prompt: bytes) -> list[_Prefix]:
    """Return (hash, fraction of the prompt) for prefixes of increasing length. Different scopes give unrelated hashes.

    Each prefix is an eighth longer than the previous one, so their number is logarithmic in the prompt's length.
    """
    key, size = hash(scope) % (1 << 64), len(prompt)
    text = prompt if size <= _MAX_COPIED_BYTES else memoryview(prompt)
    return [(key := xxh3_64_intdigest(text[step], key), end / size) for step, end in _STEPS[: bisect_right(_ENDS, size) - 1]]


class RoutingHistory:
    """An LRU map from prefixes to the instances that last received them. A stale entry only costs a cache miss."""

    def __init__(self, max_prefixes: int = 200_000) -> None:
        self._max_prefixes = max_prefixes
        self._instances: OrderedDict[int, tuple[str, ...]] = OrderedDict()

    def match(self, prefixes: Sequence[_Prefix]) -> dict[str, float]:
        """Return the fraction of the prompt that each instance has received before."""
        hits: dict[str, float] = {}
        previous, find = None, self._instances.get
        for key, ratio in reversed(prefixes):
            if (names := find(key)) is not previous and names:  # Most prefixes share their instances with the next.
                previous = names
                for name in names:
                    hits.setdefault(name, ratio)
        return hits

    def record(self, prefixes: Sequence[_Prefix], names: tuple[str, ...]) -> None:
        instances, previous, merged = self._instances, names, names
        for key, _ in prefixes:
            if (known := instances.setdefault(key, names)) is not names:
                if known is not previous:
                    previous = known
                    is_same = known[: len(names)] == names
                    merged = known if is_same else tuple(dict.fromkeys(names + known))[:_MAX_INSTANCES_PER_PREFIX]
                if merged is not known:
                    instances[key] = merged
            instances.move_to_end(key)
        while len(self._instances) > self._max_prefixes:
            self._instances.popitem(last=False)
