"""Moves the prompts that start with a prefix whose cached KV is bad to another cache key. Pure (no I/O).

SGLang cannot drop one prefix from its radix cache or its host pool. Under the new key, such prompts miss both and the store, and
the bad pages age out. Every instance derives the same key, so they share the prefix again once it has been computed.
"""

from __future__ import annotations

from array import array
from typing import NamedTuple

import xxhash

_SUFFIX = "<kvferry>!"  # The labeling of requests escapes this in a client's own key.
# A prefix that is forgotten and still cached is found bad once more.
_MAX_PREFIXES = 1024


class _Prefix(NamedTuple):
    num_tokens: int
    digest: bytes


class BadPrefixes:
    """The latest bad prefixes. A prefix ends with its first bad page, so prompts that share less of it keep their key."""

    def __init__(self) -> None:
        self._prefixes: dict[tuple[str | None, str | None, _Prefix], None] = {}

    def __bool__(self) -> bool:
        return bool(self._prefixes)

    def add(self, extra_key: str | None, cache_salt: str | None, tokens: array[int]) -> None:
        self._prefixes[extra_key or None, cache_salt or None, _Prefix(len(tokens), xxhash.xxh3_128_digest(tokens))] = None
        if len(self._prefixes) > _MAX_PREFIXES:
            del self._prefixes[next(iter(self._prefixes))]

    def choose_key(self, extra_key: str | None, cache_salt: str | None, tokens: array[int]) -> str | None:
        """Return the ``extra_key`` under which a prompt has no bad prefix."""
        while self._has_bad_prefix(extra_key or None, cache_salt or None, tokens):
            extra_key = (extra_key or "") + _SUFFIX
        return extra_key

    def _has_bad_prefix(self, extra_key: str | None, cache_salt: str | None, tokens: array[int]) -> bool:
        candidates = sorted(prefix for key, salt, prefix in self._prefixes if key == extra_key and salt == cache_salt)
        state = xxhash.xxh3_128()
        num_hashed = 0
        for prefix in candidates:
            state.update(tokens[num_hashed : prefix.num_tokens])
            num_hashed = prefix.num_tokens
            if state.digest() == prefix.digest:
                return True
        return False
