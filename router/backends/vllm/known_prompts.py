"""Remembers the tokens of long prompts, so that only the new end of a conversation needs to be tokenized. Pure.

The engine tokenizes two excerpts that start shortly before the prompts differ, one of each prompt. The difference between their
tokens is then applied to the known prompt's. A chat template that rewrites earlier messages can make the result wrong. It is used
only for placement and prefetching, so that costs at most a cache hit.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.router.request.tokens import Tokens
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.recent import RecentHashes
from kvferry.transfer import native

__all__ = ["KnownPrompt", "KnownPrompts", "Prompt", "cut_excerpts", "replace_end"]

_MAX_BYTES = 128 << 20
# Many prompts are never continued. They get only this part of the memory, which holds the largest prompt and its tokens.
_MAX_FIRST_TURN_BYTES = 32 << 20
_MAX_SEEN_PROMPTS = 16384
# A conversation is tokenized as a whole again after this long, which ends any error.
_LIFETIME_SECONDS = 600.0
_MAX_PER_PREFIX = 4
_CONTEXT_BYTES = 256
_NUM_CHECKED_TOKENS = 4
_ROLES = (b'"role":"user"', b'"role":"assistant"')
_OPENING_MESSAGE = b'{"role":"user","content":"."},'  # Many templates refuse a chat that starts with the assistant.
_CHARACTER_START = re.compile(rb"(?<=[^\\]{6})[^\x80-\xbf]")  # Neither inside an escape nor inside a UTF-8 sequence.


class Prompt:
    """The normalized JSON ``text`` of a prompt string or of messages. ``scope`` identifies its tenant, model and template."""

    def __init__(self, scope: bytes, text: bytes) -> None:
        self.scope, self.text = scope, text
        self.prefixes = [key for key, _ in hash_prefixes(scope, text)]


@dataclass(frozen=True, slots=True, eq=False)
class KnownPrompt:
    prompt: Prompt
    tokens: Tokens
    expires: float

    @property
    def num_bytes(self) -> int:
        return len(self.prompt.text) + self.tokens.nbytes + 256 * len(self.prompt.prefixes)


class KnownPrompts:
    """The most recent prompts, up to ``max_bytes``. A lookup never uses those of another scope, so its time reveals none.

    First turns, which continue no earlier prompt, have a smaller limit. A hash of each prompt outlives it, so a conversation
    whose first turn was evicted is still recognized on its second.
    """

    def __init__(self, max_bytes: int = _MAX_BYTES) -> None:
        self._num_bytes_left = max_bytes
        self._known: dict[KnownPrompt, None] = {}  # Oldest first.
        self._by_prefix: dict[int, tuple[KnownPrompt, ...]] = {}
        self._first_turns: dict[KnownPrompt, None] = {}  # Oldest first.
        self._num_first_turn_bytes = 0
        self._seen = RecentHashes[bool](_MAX_SEEN_PROMPTS)

    def find(self, prompt: Prompt, now: float) -> tuple[KnownPrompt, int] | None:
        """Return a prompt that shares a long prefix with this one, and the size of that prefix."""
        while self._known and (oldest := next(iter(self._known))).expires <= now:
            self._remove(oldest)
        candidates = next(filter(None, map(self._by_prefix.get, reversed(prompt.prefixes))), ())
        text = np.frombuffer(prompt.text, np.uint8)
        found = [
            (each, _count_common(np.frombuffer(each.prompt.text, np.uint8), text))
            for each in candidates
            if each.prompt.scope == prompt.scope and each.expires > now
        ]
        return max(found, key=lambda each: each[1], default=None)

    def add(self, prompt: Prompt, tokens: Tokens, now: float, base: KnownPrompt | None = None) -> None:
        """Remember a prompt. If its tokens were derived from ``base``, it expires with that, and replaces it if it extends it."""
        if base in self._known and prompt.text.startswith(memoryview(base.prompt.text)[:-1]):
            self._remove(base)
        known = KnownPrompt(prompt, tokens, base.expires if base else now + _LIFETIME_SECONDS)
        self._known[known] = None
        self._num_bytes_left -= known.num_bytes
        for key in prompt.prefixes:
            self._by_prefix[key] = (known, *self._by_prefix.get(key, ()))[:_MAX_PER_PREFIX]
        if base is None and not any(map(self._seen.get, prompt.prefixes)):
            self._first_turns[known] = None
            self._num_first_turn_bytes += known.num_bytes
        # The last prefix may include the closing quote or bracket, which the next turn replaces.
        self._seen.current.update(dict.fromkeys(prompt.prefixes[-2:-1], True))
        self._seen.trim()
        while self._num_first_turn_bytes > _MAX_FIRST_TURN_BYTES:
            self._remove(next(iter(self._first_turns)))
        while self._num_bytes_left < 0:
            self._remove(next(iter(self._known)))

    def _remove(self, known: KnownPrompt) -> None:
        del self._known[known]
        self._num_bytes_left += known.num_bytes
        if known in self._first_turns:
            del self._first_turns[known]
            self._num_first_turn_bytes -= known.num_bytes
        for key in known.prompt.prefixes:
            if others := tuple(each for each in self._by_prefix.pop(key, ()) if each is not known):
                self._by_prefix[key] = others


def cut_excerpts(old: bytes, new: bytes, num_common: int) -> tuple[bytes, bytes] | None:
    """Return both prompts without most of their first ``num_common`` bytes, or None if that would not halve the work."""
    if not (found := _CHARACTER_START.search(new, max(num_common - _CONTEXT_BYTES, 0), num_common)):
        return None
    head, start = b'"', found.start()
    if new.startswith(b"["):
        user, assistant = (new.rfind(role, 0, num_common) for role in _ROLES)
        message = native.prompts.find_item(new, max(user, assistant, 1))
        head = b"[" + _OPENING_MESSAGE * (assistant > user)
        # Of a long text just before the difference, keep only the end.
        if message < (text := new.rfind(b'":"', message, start) + 3) < start - _CONTEXT_BYTES and text > 2:
            head += new[message:text]
        else:
            start = message
    if 2 * (2 * len(head) + len(old) + len(new) - 2 * start) > len(new):
        return None
    return head + old[start:], head + new[start:]


def replace_end(tokens: Tokens, old: Tokens, new: Tokens) -> Tokens | None:
    """Change the end of ``tokens`` as ``old`` changed to ``new``. Return None unless ``tokens`` ends like ``old``."""
    start = _count_common(old, new) - _NUM_CHECKED_TOKENS
    if start < 0 or not np.array_equal(tokens[start - len(old) :], old[start:]):
        return None
    return np.concatenate((tokens[: start - len(old)], new[start:]))


def _count_common(one: npt.NDArray[Any], other: npt.NDArray[Any]) -> int:
    size = min(len(one), len(other))
    differs = one[:size] != other[:size]
    return first if differs[first := int(differs.argmax())] else size
