"""Parses and hashes a prompt's token IDs as an array.

With the C++ extension, parsing and hashing each take one pass over the prompt. Pure (no I/O).
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from kvferry.common.prefixes.prompt_keys import hash_prompt
from kvferry.keys import BlockKey, Fingerprint, Namespace
from kvferry.router import native

__all__ = ["HAS_CORE", "Tokens", "hash_keys", "parse_tokens", "to_tokens"]

Tokens: TypeAlias = npt.NDArray[np.uint32]

HAS_CORE = native.prompts is not None


def to_tokens(value: object) -> Tokens | None:
    """Return a parsed JSON value as token IDs, or None if it is anything else or empty."""
    if HAS_CORE and isinstance(value, list):
        return np.frombuffer(packed, np.uint32) if (packed := native.prompts.pack_tokens(value)) else None
    is_valid = isinstance(value, list) and set(map(type, value)) == {int} and min(value) >= 0 and max(value) < 1 << 32
    return np.array(value, np.uint32) if is_valid else None


def parse_tokens(text: bytes | memoryview) -> Tokens | None:
    """Parse the text of a JSON array into token IDs, or return None if it is empty or is not an array of token IDs."""
    if HAS_CORE:
        return np.frombuffer(packed, np.uint32) if (packed := native.prompts.parse_tokens(text)) else None
    try:
        return to_tokens(msgspec.json.decode(text))
    except (msgspec.DecodeError, RecursionError, ValueError):
        return None


def hash_keys(
    namespace: Namespace, fingerprint: Fingerprint, block_tokens: int, tokens: Tokens, extra_keys: Sequence[bytes] = ()
) -> list[BlockKey]:
    """Return the block keys of a prompt whose token IDs are a NumPy array.

    They equal those of :func:`kvferry.keys.block_keys`.
    """
    return hash_prompt(namespace, fingerprint, block_tokens, array("I", tokens.tobytes()), extra_keys)
