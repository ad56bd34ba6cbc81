"""Parses and hashes a prompt's token IDs as an array.

With the C++ extension, parsing and hashing each take one pass over the prompt. Pure (no I/O).
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from kvferry.common.prefixes.prompt_keys import hash_prompt
from kvferry.keys import BlockKey, Fingerprint, Namespace
from kvferry.router import native

Tokens: TypeAlias = npt.NDArray[np.uint32]


def to_tokens(value: object) -> Tokens | None:
    """Return a parsed JSON value as token IDs, or None if it is anything else or empty."""
    if not isinstance(value, list):
        return None
    return np.frombuffer(packed, np.uint32) if (packed := native.prompts.pack_tokens(value)) else None


def parse_tokens(text: bytes | memoryview) -> Tokens | None:
    """Parse the text of a JSON array into token IDs, or return None if it is empty or is not an array of token IDs."""
    return np.frombuffer(packed, np.uint32) if (packed := native.prompts.parse_tokens(text)) else None


def hash_keys(
    namespace: Namespace, fingerprint: Fingerprint, block_tokens: int, tokens: Tokens, extra_keys: Sequence[bytes] = ()
) -> list[BlockKey]:
    """Return the block keys of a prompt whose token IDs are a NumPy array.

    They equal those of :func:`kvferry.keys.block_keys`.
    """
    return hash_prompt(namespace, fingerprint, block_tokens, array("I", tokens.tobytes()), extra_keys)
