"""Replays the least-recently-used order of an instance's prefix cache, to predict what a prompt would evict. Pure.

An engine reports what it caches, but not when that was last used. The replay counts the prefixes that prompts share once, and
ignores outputs.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from typing import NamedTuple

from kvferry.router.estimates.prefix_tree import Prefixes, PrefixTree


def find_continued(prefixes: Prefixes, last_keys: Container[int]) -> int | None:
    """Return the last hash of the longest earlier prompt that a prompt *continues*, which means that it has that hash too.

    Hashes are an eighth of a prompt apart, so conversations that differ only in their last ninth can count as one. An eviction
    costs those little.
    """
    return next((key for key, _ in reversed(prefixes) if key in last_keys), None)


class Eviction(NamedTuple):
    """The tokens that a cache must drop, and when the newest of them were last used, by the prompt with ``last_key``."""

    num_tokens: float
    used_at: float
    last_key: int


class _Prompt(NamedTuple):
    """``num_own_tokens`` were shared with no other prompt when it arrived. ``num_last_tokens`` follow its last hash."""

    num_own_tokens: int
    num_last_tokens: int
    used_at: float


class CacheReplay:
    """The prompts that one instance probably caches, each under its last hash. The oldest may have lost its end."""

    def __init__(self) -> None:
        self._prompts = OrderedDict[int, _Prompt]()
        self._tree = PrefixTree()
        self._num_tokens = 0

    def has_prompt(self, last_key: int) -> bool:
        return last_key in self._prompts

    def add(self, prefixes: Prefixes, num_tokens: int, max_tokens: float, now: float) -> int:
        """Add a prompt in place of the one that it continues, and return how many of its tokens no other prompt has."""
        continued = find_continued(prefixes, self._prompts)
        if continued is not None:
            self._remove(continued)
        last_key, last_end = prefixes[-1]
        num_last_tokens = round((1 - last_end) * num_tokens)
        num_own_tokens = num_last_tokens + self._tree.add(prefixes, num_tokens)
        self._prompts[last_key] = _Prompt(num_own_tokens, num_last_tokens, now)
        self._num_tokens += num_own_tokens
        while self._prompts and self._num_tokens - self._get_oldest().num_own_tokens >= max_tokens:
            self._remove(next(iter(self._prompts)))
        return num_own_tokens

    def forget(self, before: float) -> None:
        """Remove the prompts that were last used before a time."""
        while self._prompts and self._get_oldest().used_at < before:
            self._remove(next(iter(self._prompts)))

    def predict_eviction(self, num_new_tokens: float, max_tokens: float) -> Eviction | None:
        """Return what adding some tokens would evict, or None if they fit."""
        num_excess = self._num_tokens + num_new_tokens - max_tokens
        if num_excess <= 0 or not self._prompts:
            return None
        num_freed = 0
        for last_key in self._prompts:
            num_freed += self._prompts[last_key].num_own_tokens
            if num_freed >= num_excess:
                break
        return Eviction(min(num_excess, num_new_tokens), self._prompts[last_key].used_at, last_key)

    def measure_fill(self, max_tokens: float) -> float:
        """Return the part of the cache that is in use, from 0 to 1."""
        return min(1.0, self._num_tokens / max_tokens)

    def match(self, prefixes: Prefixes, max_tokens: float) -> float:
        """Return the fraction of a prompt that is still cached, rounded down to one of its hashes."""
        oldest_key = next(iter(self._prompts), None)
        num_lost = 0.0
        for key, end in reversed(prefixes):
            if key == oldest_key:
                num_lost = self._num_tokens - max_tokens - self._get_oldest().num_last_tokens
            if segment := self._tree.segments.get(key):
                if num_lost <= 0 or segment.num_users > 1:
                    return end
                num_lost -= segment.num_tokens
        return 0.0

    def _get_oldest(self) -> _Prompt:
        return next(iter(self._prompts.values()))

    def _remove(self, last_key: int) -> None:
        self._num_tokens -= self._prompts.pop(last_key).num_last_tokens
        self._num_tokens -= self._tree.remove(last_key)
