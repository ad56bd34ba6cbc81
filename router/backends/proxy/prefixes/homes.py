"""Finds an instance for a conversation whose last turn this router knows nothing of. Pure.

All routers derive the same instance from its first turn, by rendezvous hashing. So even routers that share nothing move a
conversation only once, and a change of the fleet moves only the conversations of the instances concerned.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from kvferry.router.backends.proxy.prefixes.known_prompts import find_first_reply, find_last_reply
from kvferry.router.scheduling.history import seed_scope

# Recomputing a shorter conversation costs less than an uneven load.
_MIN_BYTES = 1024
# The routing history rounds a prefix down by up to a ninth.
_MIN_KNOWN_RATIO = 0.85


class Conversation(NamedTuple):
    """``key`` is equal in all its turns, and ``earlier_ratio`` is the part of this prompt that was the previous one."""

    key: int
    earlier_ratio: float

    def is_known(self, hits: Mapping[str, float]) -> bool:
        """Return whether the hit ratios show where the previous turn went."""
        return max(hits.values(), default=0.0) >= _MIN_KNOWN_RATIO * self.earlier_ratio

    def choose_home(self, names: Iterable[str]) -> str | None:
        return max(names, key=lambda name: xxh3_64_intdigest(name.encode(), self.key), default=None)


def identify_conversation(scope: Hashable, prompt: bytes) -> Conversation | None:
    """Return the conversation of a serialized prompt, or None for a first turn or a short one."""
    first = find_first_reply(prompt) if len(prompt) >= _MIN_BYTES else -1
    if first < 0:
        return None
    key = xxh3_64_intdigest(memoryview(prompt)[:first], seed_scope(scope))
    return Conversation(key, find_last_reply(prompt, len(prompt)) / len(prompt))
