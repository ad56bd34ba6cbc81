"""Estimates cached prefixes from where earlier prompts were routed, without a tokenizer or reports from engines. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Sequence
from itertools import accumulate, pairwise

from xxhash import xxh3_64_intdigest

from kvferry.router.scheduling.recent import RecentHashes

# The history compares prefixes in steps of an eighth, so it may report only this ratio for a prompt that is almost fully cached.
MIN_FULL_HIT_RATIO = 7 / 8
_MIN_STEP_BYTES = 64
_MAX_INSTANCES_PER_PREFIX = 16

_Prefix = tuple[int, float]
_ENDS = list(accumulate(range(160), lambda end, _: end + max(_MIN_STEP_BYTES, end // 8)))
_STEPS = [(slice(start, end), end) for start, end in pairwise(_ENDS)]


def seed_scope(scope: Hashable) -> int:
    """Hash a scope of strings, bytes and numbers to the same value in every process."""
    return xxh3_64_intdigest(repr(scope).encode())


def hash_prefixes(scope: Hashable, prompt: bytes | memoryview) -> list[_Prefix]:
    """Return (hash, fraction of the prompt) for prefixes of increasing length. Different scopes give unrelated hashes.

    Each prefix is an eighth longer than the previous one, so their number is logarithmic in the prompt's length.
    """
    key = seed_scope(scope)
    size = len(prompt)
    text = memoryview(prompt)
    return [(key := xxh3_64_intdigest(text[step], key), end / size) for step, end in _STEPS[: bisect_right(_ENDS, size) - 1]]


class RoutingHistory:
    """A map from recent prefixes to the instances that last received them. A stale entry only costs a cache miss."""

    def __init__(self, max_prefixes: int = 200_000) -> None:
        self._instances = RecentHashes[tuple[str, ...]](max_prefixes)

    @property
    def generation(self) -> int:
        """How often half of the table has filled up. A prefix is forgotten in the second generation after its last use."""
        return self._instances.generation

    def match(self, prefixes: Sequence[_Prefix]) -> dict[str, float]:
        """Return the fraction of the prompt that each instance has received before."""
        hits: dict[str, float] = {}
        previous = None
        find = self._instances.current.get
        find_older = self._instances.previous.get
        for key, ratio in reversed(prefixes):
            # Neighbouring prefixes usually share one set of instances, which is applied only once.
            if (names := find(key) or find_older(key)) is not previous and names:
                previous = names
                for name in names:
                    hits.setdefault(name, ratio)
        return hits

    def record(self, prefixes: Sequence[_Prefix], names: tuple[str, ...]) -> None:
        instances = self._instances.current
        find_older = self._instances.previous.get
        previous = merged = names
        for key, _ in prefixes:
            if (known := instances.get(key) or find_older(key, names)) is not previous:
                previous = known
                is_same = known[: len(names)] == names
                merged = known if is_same else tuple(dict.fromkeys(names + known))[:_MAX_INSTANCES_PER_PREFIX]
            instances[key] = merged
        self._instances.trim()
