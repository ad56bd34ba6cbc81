"""Remembers the tokens of long prompts, so that only the new end of a conversation needs to be tokenized. Pure.

The engine tokenizes two excerpts that start shortly before the prompts differ, one of each prompt. The difference between their
tokens is then applied to the known prompt's. A chat template that rewrites messages before the excerpts, but none in them, makes
the result wrong. It is used only for placement and prefetching, so that costs at most a cache hit.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.router import native
from kvferry.router.request.tokens import Tokens
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.recent import RecentHashes

_MAX_BYTES = 128 << 20
# Memory for first turns, many of which are never continued. It is enough for the largest prompt and its tokens.
_MAX_FIRST_TURN_BYTES = 32 << 20
_MAX_SEEN_PROMPTS = 16384
# If no cache has confirmed more of its tokens for this long, a conversation is tokenized as a whole again, which ends any error.
_LIFETIME_SECONDS = 600.0
_RENEWAL_SECONDS = 60.0
_MAX_PER_PREFIX = 4
_CONTEXT_BYTES = 256
_NUM_CHECKED_TOKENS = 4
# What a template puts after the last message, and may replace when another follows, has at most this many tokens.
_MAX_CLOSING_TOKENS = 24
# A prompt that repeats this much of an earlier one replaces it. Clients move cache hints, so few repeat all of it.
_MIN_REPEATED_FRACTION = 0.9
# These mark the items that the model wrote and those that the client wrote. On the Responses API, tool calls have no role.
_OUTPUT_MARK = re.compile(rb'"(?:role":"assistant|type":"(?:reasoning|function_call|custom_tool_call))"')
_INPUT_MARK = re.compile(rb'"(?:role":"(?:user|tool)|type":"(?:function|custom_tool)_call_output)"')
_FIRST_SEARCH_BYTES = 16 << 10
_OPENING_MESSAGE = b'{"role":"user","content":"."},'  # Many templates refuse a chat that starts with the assistant.
_TEXT = re.compile(rb'(?P<name>[{,]"(?:content|text|output)":")(?P<text>[^"\\]*(?:\\.[^"\\]*)*)')
_MAX_ESCAPES = 100_000  # With more escapes in a text, matching the pattern would stall the event loop.
_CHARACTER_START = re.compile(rb"(?<=[^\\]{6})[^\x80-\xbf]")  # Neither inside an escape nor inside a UTF-8 sequence.


class Prompt:
    """The normalized JSON ``text`` of a prompt string or of messages. ``scope`` identifies its tenant, model and template."""

    def __init__(self, scope: bytes, text: bytes) -> None:
        self.scope = scope
        self.text = text
        self.prefixes = [key for key, _ in hash_prefixes(scope, text)]


@dataclass(frozen=True, slots=True, eq=False)
class KnownPrompt:
    prompt: Prompt
    tokens: Tokens
    expires: float
    num_confirmed: int = 0

    @property
    def num_bytes(self) -> int:
        return len(self.prompt.text) + self.tokens.nbytes + 256 * len(self.prompt.prefixes)

    def is_recently_confirmed(self, now: float) -> bool:
        """Return whether a cache has confirmed the tokens so recently that they need no renewal yet."""
        return self.num_confirmed > 0 and self.expires - now > _LIFETIME_SECONDS - _RENEWAL_SECONDS


class KnownPrompts:
    """The most recent prompts, up to ``max_bytes``. A lookup never uses those of another scope, so its time reveals none.

    First turns, which continue no earlier prompt, have a smaller limit. A hash of each prompt outlives it, so a conversation
    whose first turn was evicted is still recognized on its second.
    """

    def __init__(self, max_bytes: int = _MAX_BYTES) -> None:
        self._num_bytes_left = max_bytes
        self._known: dict[KnownPrompt, None] = {}  # Oldest first.
        self._by_prefix: dict[int, tuple[KnownPrompt, ...]] = {}
        self._by_tokens: dict[int, KnownPrompt] = {}  # By the identity of the array.
        self._first_turns: dict[KnownPrompt, None] = {}  # Oldest first.
        self._num_first_turn_bytes = 0
        self._seen = RecentHashes[bool](_MAX_SEEN_PROMPTS)

    @property
    def is_empty(self) -> bool:
        return not self._known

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
        if base in self._known:
            num_repeated = int(_MIN_REPEATED_FRACTION * len(base.prompt.text))
            if prompt.text.startswith(memoryview(base.prompt.text)[:num_repeated]):
                self._remove(base)
        if base is None:
            known = KnownPrompt(prompt, tokens, now + _LIFETIME_SECONDS)
        else:
            known = KnownPrompt(prompt, tokens, base.expires, base.num_confirmed)
        self._insert(known)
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

    def confirm(self, tokens: Tokens, num_cached: int, now: float) -> None:
        """Renew a prompt if a cache has more of its conversation than ever before. A hit cannot grow past a wrong token."""
        known = self._by_tokens.get(id(tokens))
        if known is not None and known not in self._first_turns and num_cached > known.num_confirmed:
            self._remove(known)
            self._insert(replace(known, expires=now + _LIFETIME_SECONDS, num_confirmed=num_cached))

    def clear(self) -> None:
        for known in list(self._known):
            self._remove(known)

    def _insert(self, known: KnownPrompt) -> None:
        self._known[known] = None
        self._by_tokens[id(known.tokens)] = known
        self._num_bytes_left -= known.num_bytes
        for key in known.prompt.prefixes:
            self._by_prefix[key] = (known, *self._by_prefix.get(key, ()))[:_MAX_PER_PREFIX]

    def _remove(self, known: KnownPrompt) -> None:
        del self._known[known]
        self._by_tokens.pop(id(known.tokens), None)
        self._num_bytes_left += known.num_bytes
        if known in self._first_turns:
            del self._first_turns[known]
            self._num_first_turn_bytes -= known.num_bytes
        for key in known.prompt.prefixes:
            if others := tuple(each for each in self._by_prefix.pop(key, ()) if each is not known):
                self._by_prefix[key] = others


def cut_excerpts(old: bytes, new: bytes, num_common: int, num_omitted_bytes: int = 0) -> tuple[bytes, bytes] | None:
    """Return both prompts without most of their first ``num_common`` bytes, or None if that would not halve the work.

    ``num_omitted_bytes`` is the size of the tools and the system prompt, as far as only a whole prompt needs them.
    """
    if new.startswith(b"["):
        reply = find_last_reply(new, num_common)
        position = reply if reply >= 0 else _find_last(_INPUT_MARK, new, num_common)
        start = native.prompts.find_item(new, max(position, 1))
        if new.count(b"\\", start, num_common) > _MAX_ESCAPES:
            return None
        head = b"[" + _OPENING_MESSAGE * (reply >= 0) + _shorten_texts(new[start:num_common])
    else:
        head = b'"' + _keep_end(new[1:num_common])
    if 2 * (2 * len(head) + len(old) + len(new) - 2 * num_common) > len(new) + num_omitted_bytes:
        return None
    return head + old[num_common:], head + new[num_common:]


def _shorten_texts(messages: bytes) -> bytes:
    """Keep only the end of each long text in JSON that starts with an item and may stop anywhere."""
    return _TEXT.sub(lambda found: found["name"] + _keep_end(found["text"]), messages)


def _keep_end(text: bytes) -> bytes:
    found = _CHARACTER_START.search(text, len(text) - _CONTEXT_BYTES) if len(text) > 2 * _CONTEXT_BYTES else None
    return text[found.start() :] if found else text


def find_first_reply(messages: bytes) -> int:
    """Return a position in the model's first reply, or -1."""
    # The pattern is much slower than a plain search, and a first turn has no reply at which it could stop.
    reply = messages.find(b'"role":"assistant"')
    typed = messages.find(b'"type":"', 0, reply if reply >= 0 else None)
    found = _OUTPUT_MARK.search(messages, typed) if typed >= 0 else None
    return found.start() if found else reply


def find_last_reply(messages: bytes, end: int) -> int:
    """Return a position in the first item of the model's last reply before ``end``, or -1.

    Excerpts start there, because templates refuse a tool's result without its call, and rewrite a reply if they rewrite anything.
    """
    last = _find_last(_OUTPUT_MARK, messages, end)
    if last < 0:
        return -1
    first = _OUTPUT_MARK.search(messages, _find_last(_INPUT_MARK, messages, last) + 1)
    return first.start() if first else last


def _find_last(mark: re.Pattern[bytes], text: bytes, end: int) -> int:
    """Return the start of the last match before ``end``, or -1. The time depends on its distance from there."""
    size = _FIRST_SEARCH_BYTES
    while True:
        starts = [each.start() for each in mark.finditer(text, max(end - size, 0), end)]
        if starts or size >= end:
            return max(starts, default=-1)
        size *= 4


def replace_end(tokens: Tokens, old: Tokens, new: Tokens, num_replaced_bytes: int | None = None) -> Tokens | None:
    """Change the end of ``tokens`` as ``old`` changed to ``new``. Return None unless ``tokens`` ends like ``old``.

    Also return None if more of ``old`` changed than the last ``num_replaced_bytes`` of its text explain. The template has then
    rewritten earlier messages, as those do that drop all reasoning before the user's last message.
    """
    num_common = _count_common(old, new)
    if num_replaced_bytes is not None and len(old) - num_common > num_replaced_bytes + _MAX_CLOSING_TOKENS:
        return None
    start = num_common - _NUM_CHECKED_TOKENS
    if start < 0 or not np.array_equal(tokens[start - len(old) :], old[start:]):
        return None
    return np.concatenate((tokens[: start - len(old)], new[start:]))


def _count_common(one: npt.NDArray[Any], other: npt.NDArray[Any]) -> int:
    size = min(len(one), len(other))
    differs = one[:size] != other[:size]
    return first if differs[first := int(differs.argmax())] else size
