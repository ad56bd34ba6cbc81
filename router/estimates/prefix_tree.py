"""Counts the tokens of a set of prompts, with each shared prefix once. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

Prefixes = Sequence[tuple[int, float]]
"""(hash, fraction of the prompt) for prefixes of increasing length."""


@dataclass(slots=True)
class Segment:
    """The part of a prompt between two hashes. Its users are the segments that follow it, and the prompts that end in it."""

    parent: int | None
    num_tokens: int
    num_users: int = 1


class PrefixTree:
    """The prompts up to their last hashes.

    Attributes:
        segments: Each under the hash at its end.
    """

    __slots__ = ("segments",)

    def __init__(self) -> None:
        self.segments: dict[int, Segment] = {}

    def add(self, prefixes: Prefixes, num_tokens: int) -> int:
        """Add a prompt, and return the tokens of the segments that were missing."""
        num_added = 0
        for index in reversed(range(len(prefixes))):
            key, end = prefixes[index]
            if known := self.segments.get(key):
                known.num_users += 1
                break
            parent, start = prefixes[index - 1] if index else (None, 0.0)
            segment = Segment(parent, round((end - start) * num_tokens))
            self.segments[key] = segment
            num_added += segment.num_tokens
        return num_added

    def remove(self, last_key: int) -> int:
        """Remove a prompt, and return the tokens of the segments that only it has used."""
        num_removed = 0
        key: int | None = last_key
        while key is not None:
            segment = self.segments[key]
            segment.num_users -= 1
            if segment.num_users:
                break
            del self.segments[key]
            num_removed += segment.num_tokens
            key = segment.parent
        return num_removed

    def match(self, prefixes: Prefixes) -> float:
        """Return the fraction of a prompt that the tree has, rounded down to one of its hashes."""
        fraction = 0.0
        for key, end in prefixes:
            if key not in self.segments:
                break
            fraction = end
        return fraction
